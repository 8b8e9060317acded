"""``etcdmeta rp``: retention policies."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute, note_remaining_data
from etcdmeta.cli.runtime.parse import parse_full_policy, parse_nodes_option, parse_shards_per_group
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.commands.max_size import ExpireBySize, expire_shown_groups
from etcdmeta.commands.max_size_notices import explain_excess
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy, SetDefaultPolicy
from etcdmeta.errors import InvalidInput
from etcdmeta.model.byte_sizes import to_size_setting
from etcdmeta.model.durations import Duration
from etcdmeta.model.max_size import measure_usage
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.report.databases import PolicyItem, make_policy_listing
from etcdmeta.report.leftover_notices import (
    describe_dropped_files,
    describe_expiring_files,
    describe_surplus_copies,
    find_expiring_groups,
)
from etcdmeta.report.max_size import describe_new_max_size, needs_consent
from etcdmeta.report.text import format_period
from etcdmeta.store.arguments import to_move_after, to_optional_duration

app = command_group("rp")

Policy = Annotated[
    str, typer.Argument(metavar="DB.POLICY", help="Retention policy. A name that contains a dot needs double quotes.")
]
ShardDuration = Annotated[
    str | None,
    typer.Option(
        "--shard-duration", metavar="DURATION", help="Time range of a shard group.  [default: derived from --duration]"
    ),
]
ShardsPerGroup = Annotated[
    str | None,
    typer.Option(
        metavar="N|auto",
        help="Number of shards in each new group. A new policy has auto: as many as the nodes and their weights need.",
    ),
]
Replicas = Annotated[
    int | None,
    typer.Option(metavar="N", help="Number of copies of each shard.  [default: follows the nodes, up to 3]"),
]
ShardSize = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE|off",
        help="Make new groups short enough that their shards stay below this size, such as 1GiB. A new policy has off.",
    ),
]
MaxSize = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE|off",
        help="Delete the oldest shard groups while one copy of the data is larger than this, such as 500GiB. A new "
        "policy has off.",
    ),
]
Nodes = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KEY=VALUE|off",
        help="Prefer the nodes that have all these labels, such as disk=ssd; can be repeated. A new policy has off.",
    ),
]
MoveAfter = Annotated[
    str | None,
    typer.Option(
        metavar="DURATION|off",
        help="Move the shard groups that ended this long ago, such as 7d, to the nodes of --move-to. A new policy has "
        "off.",
    ),
]
MoveTo = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KEY=VALUE|off",
        help="The labels of the nodes for old shard groups, such as disk=hdd; can be repeated. Needs --move-after.",
    ),
]
ForceName = Annotated[
    bool,
    typer.Option("--force", help="Do not wait until the old owners have seen a drop; can lose points."),
]
Default = Annotated[bool, typer.Option("--default", help="Make it the default policy of the database.")]


@subcommand(app, "list")
def list_(
    session: CliSession,
    databases: Annotated[
        list[str] | None, typer.Argument(metavar="DB", help="Only policies of these databases.")
    ] = None,
) -> None:
    """List retention policies in order of creation."""
    snapshot, info = session.read_snapshot()
    views = [snapshot.database(name) for name in databases] if databases else snapshot.databases()
    session.output.print_listing(make_policy_listing(policy for view in views for policy in view.policies()), info)


@subcommand(
    app,
    "create",
    DRY_RUN,
    epilog="If the same policy exists, nothing changes. If it has other settings, the exit code is 4.",
)
def create(
    session: CliSession,
    policy: Policy,
    duration: Annotated[str, typer.Option(metavar="DURATION", help="How long data is kept, such as 30d, 1w or INF.")],
    replicas: Replicas = None,
    shard_duration: ShardDuration = None,
    shards_per_group: ShardsPerGroup = None,
    shard_size: ShardSize = None,
    max_size: MaxSize = None,
    nodes: Nodes = None,
    move_after: MoveAfter = None,
    move_to: MoveTo = None,
    default: Default = False,
    force: ForceName = False,
) -> None:
    """Create a retention policy."""
    database, name = parse_full_policy(policy)
    command = CreatePolicy(
        database=database,
        name=name,
        duration=to_optional_duration(duration),
        replicas=replicas,
        group_duration=to_optional_duration(shard_duration),
        default=default,
        shards_per_group=parse_shards_per_group(shards_per_group),
        shard_size=to_size_setting(shard_size),
        max_size=to_size_setting(max_size),
        node_selector=parse_nodes_option(nodes),
        move_after=to_move_after(move_after),
        move_to=parse_nodes_option(move_to),
        force=force,
    )
    execute(session, command, show=lambda snap: make_policy_listing([snap.policy(database, name)]))


@subcommand(app, "alter", YES, DRY_RUN)
def alter(
    session: CliSession,
    policy: Policy,
    new_name: Annotated[str | None, typer.Option("--name", metavar="NEW", help="New name.")] = None,
    duration: Annotated[
        str | None, typer.Option(metavar="DURATION", help="How long data is kept, such as 30d, 1w or INF.")
    ] = None,
    replicas: Annotated[
        int | None, typer.Option(metavar="N", help="Number of copies of new shards; it does not follow the nodes.")
    ] = None,
    shard_duration: Annotated[
        str | None, typer.Option("--shard-duration", metavar="DURATION", help="Time range of new shard groups.")
    ] = None,
    shards_per_group: ShardsPerGroup = None,
    shard_size: ShardSize = None,
    max_size: MaxSize = None,
    nodes: Nodes = None,
    move_after: MoveAfter = None,
    move_to: MoveTo = None,
    default: Default = False,
    force: ForceName = False,
) -> None:
    """Change a retention policy. Existing shard groups keep their times.

    Asks for confirmation if a shorter duration lets shard groups expire. A shorter --shard-duration or a lower
    --shard-size takes effect when the existing groups end; the command says when that is. A new or lower --max-size
    shows the groups that exceed it, asks for confirmation, and deletes them at once: see `etcdmeta help lifecycle`.
    --nodes replaces the old labels, and says how many copies are on other nodes; `plan rebalance` moves those. With
    --move-after and --move-to, old shards move by themselves; the command says how many bytes will move, and whether
    they fit.
    """
    database, name = parse_full_policy(policy)
    of_groups = duration, replicas, shard_duration, shards_per_group, shard_size, max_size
    if all(setting is None for setting in (new_name, *of_groups, nodes, move_after, move_to)) and not default:
        raise InvalidInput(
            "there is nothing to change",
            remedy="add --name, --duration, --replicas, --shard-duration, --shards-per-group, --shard-size, "
            "--max-size, --nodes, --move-after, --move-to or --default",
        )
    command = AlterPolicy(
        database=database,
        name=name,
        new_name=new_name,
        duration=to_optional_duration(duration),
        replicas=replicas,
        group_duration=to_optional_duration(shard_duration),
        default=default,
        shards_per_group=parse_shards_per_group(shards_per_group),
        shard_size=to_size_setting(shard_size),
        max_size=to_size_setting(max_size),
        node_selector=parse_nodes_option(nodes),
        move_after=to_move_after(move_after),
        move_to=parse_nodes_option(move_to),
        force=force,
    )
    before = session.read_snapshot()[0].policy(database, name)
    of_size, deletion = _prepare_max_size(session, before, command)
    question = "; ".join(filter(None, [_describe_expiry(before, command.duration), of_size]))
    if question:
        # Only the first command can be checked before the question, because the deletion depends on its result.
        session.store().plan(command)
        if session.dry_run:
            session.note(f"without --dry-run {question}")
        confirm(session, question)
    commands = [command] if deletion is None or session.dry_run else [command, deletion]
    execute(session, *commands, show=lambda snap: make_policy_listing([snap.policy(database, new_name or name)]))
    if command.max_size and not session.dry_run:
        for warning in explain_excess(session.store().latest().policy(database, new_name or name), time.time_ns()):
            session.note(warning, level="warning")
    deleted = () if deletion is None else deletion.group_ids
    note_remaining_data(session, describe_expiring_files(before, command.duration, new_name, without=deleted))
    note_remaining_data(session, describe_surplus_copies(before, replicas, new_name))


def _prepare_max_size(session: CliSession, policy: PolicyView, change: AlterPolicy) -> tuple[str, ExpireBySize | None]:
    """Return a sentence for `confirm` if the max size needs consent, and the command that deletes what it shows."""
    if change.max_size is None or not needs_consent(policy, change.max_size, time.time_ns()):
        return "", None
    from etcdmeta.services.clock import agreed_time

    now = agreed_time(session.store(), time.time_ns(), 0)
    usage = measure_usage(policy, now, change.max_size)
    question = describe_new_max_size(policy, usage)
    if policy.snapshot.is_held:
        return question, None
    return question, expire_shown_groups(change.database, change.new_name or change.name, usage, now)


def _describe_expiry(policy: PolicyView, duration: Duration | None) -> str:
    """Return a sentence for `confirm` if the new duration lets more shard groups expire; otherwise ""."""
    groups = find_expiring_groups(policy, duration)
    if duration is None or not groups:
        return ""
    return (
        f"with a duration of {duration.influxql()}, retention deletes {pluralize(len(groups), 'shard group')} of "
        f"{format_policy(policy.database.name, policy.name)} ({format_period(groups[0].start, groups[-1].end)})"
    )


@subcommand(app, "drop", YES, DRY_RUN)
def drop(session: CliSession, policy: Policy) -> None:
    """Drop a retention policy and everything in it. Asks for confirmation."""
    database, name = parse_full_policy(policy)
    snapshot, _ = session.read_snapshot()
    dropped = make_policy_listing([snapshot.policy(database, name)])
    command = DropPolicy(database=database, name=name)
    execute(session, command, show=dropped, question=_describe_drop(dropped.items[0]))
    note_remaining_data(session, describe_dropped_files(snapshot, [snapshot.policy(database, name)]))


@subcommand(app, "set-default", DRY_RUN)
def set_default(session: CliSession, policy: Policy, force: ForceName = False) -> None:
    """Make a policy the default of its database.

    Reads and writes that name no policy use the default. The points of the old default stay in that policy.
    """
    database, name = parse_full_policy(policy)
    command = SetDefaultPolicy(database=database, name=name, force=force)
    execute(session, command, show=lambda snap: make_policy_listing([snap.policy(database, name)]))


def _describe_drop(item: PolicyItem) -> str:
    parts = f"{pluralize(item.shard_groups, 'shard group')}, {pluralize(item.subscriptions, 'subscription')}"
    default = "; it is the default policy, so points written without a policy would be rejected" if item.default else ""
    return f"this drops policy {format_policy(item.database, item.name)} with {parts}{default}"
