"""``etcdmeta watch``: prints changes to the metadata as they happen, one line for each change."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from etcdmeta.cache.changes import INDEX_KINDS, Change, Lagged
from etcdmeta.cache.state import FollowerState
from etcdmeta.cli.display.output import Output, check_streaming_format, print_streamed_item
from etcdmeta.cli.display.pipes import has_reader
from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.errors import InvalidInput, Unavailable, WaitTimedOut
from etcdmeta.model.entities import CopyProgress, Liveness
from etcdmeta.records.keys import RecordKind
from etcdmeta.report.changes import ChangeItem, describe_change
from etcdmeta.report.listing import SnapshotInfo
from etcdmeta.report.text import format_time_to_second
from etcdmeta.store import MetaStore

app = single_command()


def _to_word(kind: str) -> str:
    """The value of ``--kind`` for a kind. It is one word, because a shell completes it without quotes."""
    return "record" if kind == RecordKind.CUSTOM.value else kind


WATCHED_KINDS = tuple(_to_word(kind.value) for kind in RecordKind if kind not in INDEX_KINDS)


@subcommand(
    app,
    "watch",
    epilog="With -o jsonl it prints one object for each change. It warns when it is cut off from etcd, keeps trying, "
    "and then prints what it has missed.\n\nIt runs until Ctrl-C (exit code 130) or --timeout. It then waits up to 5 "
    "more seconds for one last answer of etcd: the exit code is 0 with it, and 5 without.",
)
def watch(
    session: CliSession,
    kind: Annotated[
        list[str] | None,
        typer.Option(
            "--kind",
            metavar="KIND",
            help=f"Only this kind; repeatable: {', '.join(WATCHED_KINDS)}.",
            autocompletion=lambda: WATCHED_KINDS,
        ),
    ] = None,
) -> None:
    """Print changes to the metadata as they happen.

    The regular reports of live nodes and the progress of copies are printed only with --kind liveness or progress.
    """
    output = session.output
    for name in kind or ():
        if _to_word(name) not in WATCHED_KINDS:
            raise InvalidInput(f"unknown kind {name!r}", value=name, rule=f"one of: {', '.join(WATCHED_KINDS)}")
    check_streaming_format(output)
    kinds = frozenset(map(_to_word, kind or ()))
    store = session.store()
    snapshot = store.snapshot()  # not `read_snapshot`: the cluster may still have to be created
    changes = session.watch_changes(snapshot)
    session.note(f"watching cluster {store.cluster_name!r} from generation {snapshot.generation}; press Ctrl-C to stop")
    for change in changes:
        if isinstance(change, Lagged):
            skipped = f"changes before generation {change.snapshot.generation} were skipped"
            session.note(f"output is too slow: {skipped}", level="warning")
        elif change is not None and _is_shown(change, kinds):
            _print_change(output, change, store.freshness().age)
    if has_reader(session.stdout):
        _check_nothing_was_missed(store)


def _check_nothing_was_missed(store: MetaStore) -> None:
    """Raise `Unavailable` if the store does not follow etcd."""
    freshness = store.freshness()
    problem = freshness.problem
    if freshness.state is FollowerState.LIVE:
        try:
            store.read_consistent(CONNECT_SECONDS)  # a frozen etcd looks like a quiet one for some seconds
        except (Unavailable, WaitTimedOut) as error:
            problem = error
        else:
            return
    raise Unavailable(
        f"the watch ended while it was cut off from etcd, so changes after generation {freshness.generation} may be "
        "missing" + (f": {problem.message}" if problem else ""),
        value=freshness.generation,
        remedy="`etcdmeta health` shows what is wrong; when etcd is back, `etcdmeta history` lists the changes",
    )


def _is_shown(change: Change, kinds: frozenset[str]) -> bool:
    if change.is_hidden:
        return False
    if kinds:
        return _to_word(change.kind) in kinds
    if change.kind == "liveness" and isinstance(change.before, Liveness) and isinstance(change.after, Liveness):
        return not change.before.has_same_problems(change.after)
    if isinstance(change.after, CopyProgress):
        has_waited = isinstance(change.before, CopyProgress) and change.before.missing_bytes > 0
        return has_waited != (change.after.missing_bytes > 0)
    return change.kind != "progress"


def _print_change(output: Output, change: Change, age: float) -> None:
    info = SnapshotInfo.of(change.snapshot, age)._replace(generation=change.generation, revision=change.revision)
    now = time.time_ns()
    item = ChangeItem.of(change, seen_at=now, name=change.where, message=describe_change(change))
    joined = "  (seen late; may combine several changes)" if change.joined else ""
    line = f"{format_time_to_second(now)}  {change.generation}  {item.message}{joined}"
    print_streamed_item(output, item, info, line)
