"""``etcdmeta watch``: prints changes to the metadata as they happen, one line for each change."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from etcdmeta.cache.changes import INDEX_KINDS, Change, Lagged
from etcdmeta.cli.display.output import Output, check_streaming_format, print_streamed_item
from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import InvalidInput
from etcdmeta.model.entities import Liveness
from etcdmeta.records.keys import RecordKind
from etcdmeta.report.changes import ChangeItem, describe_change
from etcdmeta.report.listing import SnapshotInfo
from etcdmeta.report.text import format_time_to_second

app = single_command()

WATCHED_KINDS = tuple(kind.value for kind in RecordKind if kind not in INDEX_KINDS)


@subcommand(
    app,
    "watch",
    epilog="Runs until Ctrl-C (exit code 130) or --timeout (exit code 0). With -o jsonl it prints one object for each "
    "change.",
)
def watch(
    session: CliSession,
    kind: Annotated[
        list[str] | None,
        typer.Option("--kind", metavar="KIND", help=f"Only this kind; repeatable: {', '.join(WATCHED_KINDS)}."),
    ] = None,
) -> None:
    """Print changes to the metadata as they happen.

    The regular reports of live nodes and the progress of copies are printed only with --kind liveness or progress.
    """
    output = session.output
    for name in kind or ():
        if name not in WATCHED_KINDS:
            raise InvalidInput(f"unknown kind {name!r}", value=name, rule=f"one of: {', '.join(WATCHED_KINDS)}")
    check_streaming_format(output)
    kinds = frozenset(kind or ())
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


def _is_shown(change: Change, kinds: frozenset[str]) -> bool:
    if change.is_hidden:
        return False
    if kinds:
        return change.kind in kinds
    if change.kind == "liveness" and isinstance(change.before, Liveness) and isinstance(change.after, Liveness):
        return not change.before.has_same_problems(change.after)
    return change.kind != "progress"


def _print_change(output: Output, change: Change, age: float) -> None:
    info = SnapshotInfo.of(change.snapshot, age)._replace(generation=change.generation, revision=change.revision)
    now = time.time_ns()
    item = ChangeItem.of(change, seen_at=now, name=change.where, message=describe_change(change))
    joined = "  (seen late; may combine several changes)" if change.joined else ""
    line = f"{format_time_to_second(now)}  {change.generation}  {item.message}{joined}"
    print_streamed_item(output, item, info, line)
