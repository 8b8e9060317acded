"""``etcdmeta group``: shard groups."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Annotated

import typer

from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute, note_remaining_data
from etcdmeta.cli.runtime.exit_codes import PARTLY_DONE
from etcdmeta.cli.runtime.parse import select_policies
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.commands.base import Command
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import (
    ExpireShardGroups,
    PrecreateShardGroups,
    TruncateShardGroups,
    UntruncateShardGroups,
)
from etcdmeta.commands.max_size import ExpireBySize, expire_shown_groups
from etcdmeta.commands.max_size_notices import explain_waiting
from etcdmeta.errors import InvalidInput
from etcdmeta.model.durations import parse_typed_duration
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.health import CATCHING_UP, DAMAGED
from etcdmeta.model.max_size import measure_usage
from etcdmeta.model.names import format_policy, list_some, pluralize
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.successors import list_predecessors
from etcdmeta.model.times import format_time
from etcdmeta.quoting import quote_arguments
from etcdmeta.report.groups import GroupItem, GroupOwnerItem, format_group_state, make_group_listing
from etcdmeta.report.leftover_notices import describe_deleted_files
from etcdmeta.report.listing import Listing
from etcdmeta.report.max_size import describe_excess
from etcdmeta.report.parse import parse_id, parse_policy, parse_time_argument

app = command_group("group")

_parse_group_id = partial(parse_id, what="shard group")
_AT_OPTION = typer.Option(
    "--at",
    metavar="TIME",
    parser=parse_time_argument,
    help="Time: RFC 3339, now, now-2h, or nanoseconds since 1970.",
)


@subcommand(app, "list")
def list_(
    session: CliSession,
    policies: Annotated[
        list[str] | None, typer.Argument(metavar="DB[.POLICY]", help="Only groups of these databases or policies.")
    ] = None,
    deleted: Annotated[bool, typer.Option("--all", help="Include deleted groups, which are kept for a day.")] = False,
) -> None:
    """List shard groups by policy, in order of time."""
    snapshot, info = session.read_snapshot()
    groups = (
        group
        for policy in select_policies(snapshot, policies or ())
        for group in policy.groups(include_deleted=deleted)
    )
    session.output.print_listing(make_group_listing(snapshot, groups), info)


@subcommand(app, "show")
def show(
    session: CliSession,
    ids: Annotated[list[int], typer.Argument(metavar="ID", parser=_parse_group_id, help="Ids of shard groups.")],
) -> None:
    """Show shard groups with their shards and owners."""
    snapshot, info = session.read_snapshot()
    shown = make_group_listing(snapshot, map(snapshot.group, ids))
    print_screens(session, map(format_details, shown.items), shown, info)


@subcommand(app, "create", DRY_RUN)
def create(
    session: CliSession,
    policy: Annotated[
        str, typer.Argument(metavar="DB[.POLICY]", help="Policy; without POLICY the default one of the database.")
    ],
    at: Annotated[int, _AT_OPTION],
) -> None:
    """Create the shard group for a point in time. If it exists, nothing changes."""
    database, name = parse_policy(policy)

    def show(snapshot: Snapshot) -> Listing[GroupItem]:
        group = snapshot.policy(database, name).group_at(at)
        return make_group_listing(snapshot, [] if group is None else [group])

    execute(session, CreateShardGroup(database=database, policy=name, at=at), show=show)


@subcommand(
    app,
    "delete",
    YES,
    DRY_RUN,
    epilog="Expired groups are deleted automatically. After a policy was shortened or a clock has jumped, these are "
    "at most 10 groups or 5 % (whichever is more) every 30 minutes. "
    "--expired deletes the rest at once. If the clock of this machine is ahead, the clocks of the nodes "
    "count. The record of a deleted group is removed after one to two days. Nodes that use Copying delete "
    "its files after their grace period from then on; cluster delete-files frees the space at once. "
    "--expired also deletes the groups that exceed the max size of their policy; above twice that size, only if "
    "the disks confirm the sizes, or you name the policy as DB.POLICY. Their files have no grace period.",
)
def delete(
    session: CliSession,
    ids: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ID",
            help="Ids of shard groups; with --expired: databases or policies (DB[.POLICY]), or nothing for all.",
        ),
    ] = None,
    expired: Annotated[
        bool,
        typer.Option(
            "--expired", help="Delete all groups that are older than their policy keeps data, or exceed its max size."
        ),
    ] = False,
) -> int:
    """Delete shard groups. Asks for confirmation.

    The data of a deleted group is no longer served.
    """
    if expired:
        return _delete_expired(session, ids or ())
    if not ids:
        raise InvalidInput("no shard groups given", remedy="give their ids, or --expired")
    numbers = list(map(_parse_group_id, ids))
    snapshot, _ = session.read_snapshot()
    question = _describe_deletion(make_group_listing(snapshot, map(snapshot.group, numbers)).items)
    if cut := {group.id for number in numbers for group in list_predecessors(snapshot, number)} - set(numbers):
        question += f", nor are the points of that time in the truncated shard group {list_some(sorted(cut))}"
    _change_groups(session, [DeleteShardGroup(group_id=number) for number in numbers], numbers, question)
    note_remaining_data(session, describe_deleted_files(snapshot, numbers))
    return 0


@subcommand(app, "precreate", DRY_RUN)
def precreate(
    session: CliSession,
    database: Annotated[str | None, typer.Argument(metavar="DB", help="Only groups of this database.")] = None,
    ahead: Annotated[
        str, typer.Option(metavar="DURATION", help="Prepare for groups that end within this time.")
    ] = "30m",
) -> None:
    """Create shard groups ahead of time.

    Each policy whose newest shard group ends soon gets the next one.
    """
    command = PrecreateShardGroups(
        until=time.time_ns() + parse_typed_duration(ahead, allow_forever=False), database=database
    )
    before = {group.id for group in session.read_snapshot()[0].groups()}
    execute(
        session,
        command,
        show=lambda snap: make_group_listing(snap, (group for group in snap.groups() if group.id not in before)),
    )


@subcommand(app, "truncate", YES, DRY_RUN)
def truncate(
    session: CliSession,
    at: Annotated[int | None, _AT_OPTION] = None,
    policy: Annotated[
        str | None, typer.Argument(metavar="DB[.POLICY]", help="Only groups of this database or policy.")
    ] = None,
    undo: Annotated[bool, typer.Option("--undo", help="Undo an earlier truncation.")] = False,
    group: Annotated[
        list[int] | None,
        typer.Option("--group", metavar="ID", parser=_parse_group_id, help="With --undo: only these groups."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Truncate even if nodes may return an entry twice.")] = False,
) -> None:
    """End shard groups early: later points go to new groups. Asks for confirmation.

    Groups that already end by then, and deleted groups, do not change. --undo works until a new group is created
    in the time that was cut off. A truncated group expires no sooner than before. Needs --force
    unless all nodes are reference nodes or come from a storage class: others return an entry twice that is written
    before and after.
    """
    database, name = parse_policy(policy) if policy else (None, None)
    if undo:
        if at is not None or (policy is None) == (not group):
            raise InvalidInput(
                "--undo needs the truncated groups",
                rule="give either DB[.POLICY] or --group ID, and not --at",
                remedy="`etcdmeta group list` shows which groups are truncated",
            )
        restoring = UntruncateShardGroups(group_ids=tuple(group or ()), database=database, policy=name or None)
        affected = [group.id for group in restoring.find_truncated(session.read_snapshot()[0])]
        question = f"this restores the original end of {pluralize(len(affected), 'shard group')}"
        _change_groups(session, [restoring], affected, question)
        return
    if at is None or group:
        raise InvalidInput("truncate needs --at TIME; --group is for --undo", remedy="add --at now, or --undo")
    affected = [
        group.id
        for view in select_policies(session.read_snapshot()[0], [policy] if policy else ())
        for group in view.groups()
        if group.end > at and group.truncated_at is None
    ]
    question = f"this truncates {pluralize(len(affected), 'shard group')} at {format_time(at)}"
    command = TruncateShardGroups(at=at, database=database, policy=name or None, force=force)
    _change_groups(session, [command], affected, question)


def _change_groups(session: CliSession, commands: Sequence[Command], ids: Collection[int], question: str) -> None:
    """Ask, execute the commands, and print the groups with these ids. Without groups there is nothing to ask."""
    execute(
        session,
        *commands,
        show=lambda snap: make_group_listing(snap, map(snap.group, ids)),
        question=question if ids else "",
    )


def format_details(item: GroupItem) -> list[str]:
    """Return the lines of ``etcdmeta group show``."""
    pairs: list[tuple[str, str | int]] = [
        ("Group", item.id),
        ("Policy", format_policy(item.database, item.policy)),
        ("Start", format_time(item.start)),
        ("End", format_time(item.end)),
        ("State", format_group_state(item)),
        ("Expires", "never" if item.expires is None else format_time(item.expires)),
    ]
    for shard in item.shards:
        owners = "  ".join(_format_owner(owner) for owner in shard.owners) or "no owners"
        pairs.append(("Shard", f"{shard.id}  {owners}"))
    return format_fields(pairs)


def _format_owner(owner: GroupOwnerItem) -> str:
    if owner.damage:
        return f"n{owner.node_id}:{DAMAGED} ({owner.damage})"
    reason = f" ({owner.reason})" if owner.reason else ""
    return f"n{owner.node_id}:{CATCHING_UP if owner.catching_up else owner.status}{reason}"


def _describe_deletion(items: Sequence[GroupItem]) -> str:
    parts = [
        f"{item.id} ({format_policy(item.database, item.policy)}, {format_time(item.start)}, "
        f"{pluralize(len(item.shards), 'shard')})"
        for item in items
    ]
    noun = "shard group" if len(items) == 1 else "shard groups"
    return f"this deletes {noun} {', '.join(parts)}; the data is no longer served"


# --- ``etcdmeta group delete --expired``: deletes the expired groups that exceed the limit of the service
# ``retention``.

MAX_POLICIES_NAMED = 5


def _delete_expired(session: CliSession, policies: Sequence[str]) -> int:
    """Delete all groups that have expired by now, of the given policies or of all. Asks for confirmation.

    Like the service, this does not trust the clock of this machine alone; see `etcdmeta.services.clock.agreed_time`.
    Raises `TooStale` if no other clock confirms it, and what `ExpireShardGroups` raises.
    """
    from etcdmeta.services.clock import agreed_time

    named: list[tuple[str | None, str | None]] = [parse_policy(text) for text in policies]
    snapshot, _ = session.read_snapshot()
    now = agreed_time(session.store(), time.time_ns(), 0)
    due: dict[int, tuple[PolicyView, ShardGroup]] = {}
    commands: list[Command] = []
    for database, policy in dict.fromkeys(named or [(None, None)]):
        command = ExpireShardGroups(now=now, most=2**31, database=database, policy=policy or None)
        found = {group.id: (view, group) for view, group in command.find_expired(snapshot) if group.id not in due}
        due |= found
        commands.append(command.model_copy(update={"most": max(1, len(found))}))
    questions = [_describe_expiry(list(due.values()))] if due else []
    excess = list(_prepare_excess(session, snapshot, policies, now, due))
    by_size = list(filter(None, excess))
    if by_size and not due:
        commands = []  # They would only say that no group has expired.
    commands += [command for command, _ in by_size]
    question = "; ".join([*questions, *(sentence for _, sentence in by_size)])
    if question and session.dry_run:
        session.note(f"without --dry-run {question}")
    group_ids = [*due, *(group_id for command, _ in by_size for group_id in command.group_ids)]
    _change_groups(session, commands, group_ids, question)
    note_remaining_data(session, describe_deleted_files(snapshot, due))
    return PARTLY_DONE if None in excess and not session.dry_run else 0


def _prepare_excess(
    session: CliSession, snapshot: Snapshot, texts: Sequence[str], now: int, expired: Collection[int]
) -> Iterator[tuple[ExpireBySize, str] | None]:
    """Yield a command and its extent for each policy that exceeds its max size even without the ``expired`` groups.

    A policy with implausible sizes must be named, because the operator may have come for the groups of another one.
    Otherwise this yields None for it.
    """
    named = set(map(parse_policy, texts))
    for policy in {policy.id: policy for policy in select_policies(snapshot, texts) if policy.max_size}.values():
        usage, database = measure_usage(policy, now).without(expired), policy.database.name
        command = expire_shown_groups(database, policy.name, usage, now)
        if command is None:
            for reason in explain_waiting(policy, usage):
                session.note(reason, level="warning")
            continue
        if usage.is_implausible and (database, policy.name) not in named:
            policy_argument = quote_arguments(format_policy(database, policy.name))
            session.note(
                f"nothing is deleted for the max size of {format_policy(database, policy.name)}, because it has more "
                "than twice that size, which the disks do not confirm; if that is right, name it: "
                f"`etcdmeta group delete --expired {policy_argument}`",
                level="warning",
            )
            yield None
        else:
            yield command, describe_excess(policy, usage)


def _describe_expiry(due: Sequence[tuple[PolicyView, ShardGroup]]) -> str:
    by_policy = Counter(format_policy(policy.database.name, policy.name) for policy, _ in due)
    parts = [f"{count} of {name}" for name, count in by_policy.most_common(MAX_POLICIES_NAMED)]
    more = len(by_policy) - len(parts)
    counts = ", ".join(parts) + (f" and those of {pluralize(more, 'other policy', 'other policies')}" if more else "")
    return f"this deletes {pluralize(len(due), 'expired shard group')} ({counts}); the data is no longer served"
