"""``etcdmeta db``: databases."""

from __future__ import annotations

import time
from typing import Annotated, Literal

import typer

from etcdmeta.cli.commands.rp import ForceName, MaxSize, MoveAfter, MoveTo, Nodes, Replicas, ShardSize, ShardsPerGroup
from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute, note_remaining_data
from etcdmeta.cli.runtime.parse import parse_nodes_option, parse_shards_per_group
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.model.byte_sizes import to_size_setting
from etcdmeta.model.labels import show_node_selector
from etcdmeta.model.names import format_size, pluralize, quote_name
from etcdmeta.model.snapshot import DatabaseView, PolicyView
from etcdmeta.report.databases import make_database_item, make_database_listing
from etcdmeta.report.leftover_notices import describe_dropped_files
from etcdmeta.report.max_size import describe_usage
from etcdmeta.report.size_text import describe_total, format_data_size, rank_by_size
from etcdmeta.store.arguments import to_move_after, to_optional_duration

app = command_group("db")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the database.")]


@subcommand(app, "list")
def list_(
    session: CliSession,
    sort: Annotated[Literal["created", "size"], typer.Option(help="The oldest first, or the largest.")] = "created",
) -> None:
    """List the databases, with their sizes if nodes report them.

    SIZE counts one copy of each shard. ALL COPIES is what the database takes on the disks of all owners.
    """
    snapshot, info = session.read_snapshot()
    views = list(snapshot.databases())
    if sort == "size":
        views.sort(key=lambda view: rank_by_size(snapshot.database_size(view.name).one_copy))
    session.output.print_listing(make_database_listing(views), info)


@subcommand(app, "show")
def show(
    session: CliSession, names: Annotated[list[str], typer.Argument(metavar="NAME", help="Names of databases.")]
) -> None:
    """Show databases with their policies, queries and users."""
    snapshot, info = session.read_snapshot()
    views = [snapshot.database(name) for name in names]
    print_screens(session, map(format_details, views), make_database_listing(views), info)


@subcommand(
    app,
    "create",
    DRY_RUN,
    epilog="If the same database exists, nothing changes. If it has other settings, the exit code is 4.",
)
def create(
    session: CliSession,
    name: Name,
    duration: Annotated[
        str | None, typer.Option(metavar="DURATION", help="How long data is kept, such as 30d or 1w.  [default: INF]")
    ] = None,
    replicas: Replicas = None,
    shard_duration: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Time range of a shard group.  [default: derived from --duration]"),
    ] = None,
    shards_per_group: ShardsPerGroup = None,
    shard_size: ShardSize = None,
    max_size: MaxSize = None,
    nodes: Nodes = None,
    move_after: MoveAfter = None,
    move_to: MoveTo = None,
    force: ForceName = False,
) -> None:
    """Create a database with a default retention policy named autogen."""
    command = CreateDatabase(
        name=name,
        duration=to_optional_duration(duration),
        replicas=replicas,
        group_duration=to_optional_duration(shard_duration),
        shards_per_group=parse_shards_per_group(shards_per_group),
        shard_size=to_size_setting(shard_size),
        max_size=to_size_setting(max_size),
        node_selector=parse_nodes_option(nodes),
        move_after=to_move_after(move_after),
        move_to=parse_nodes_option(move_to),
        force=force,
    )
    execute(session, command, show=lambda snap: make_database_listing([snap.database(name)]))


@subcommand(app, "drop", YES, DRY_RUN)
def drop(session: CliSession, name: Name) -> None:
    """Drop a database and everything in it. Asks for confirmation."""
    snapshot, _ = session.read_snapshot()
    dropped = make_database_listing([snapshot.database(name)])
    (item,) = dropped.items
    parts = [
        pluralize(len(item.policies), "policy", "policies"),
        pluralize(item.shard_groups, "shard group"),
        pluralize(item.continuous_queries, "query", "queries"),
    ]
    if item.custom_records:
        parts.append(pluralize(item.custom_records, "custom record"))
    affected = f"; {pluralize(item.granted_users, 'user')} would lose privileges" if item.granted_users else ""
    question = f"this drops database {item.name!r} with {', '.join(parts)}{affected}"
    execute(session, DropDatabase(name=name), show=dropped, question=question)
    note_remaining_data(session, describe_dropped_files(snapshot, snapshot.database(name).policies()))


def format_details(view: DatabaseView) -> list[str]:
    """Return the lines of ``etcdmeta db show``."""
    item, snapshot = make_database_item(view), view.snapshot
    users = {user.id: user.name for user in snapshot.users()}
    size = snapshot.database_size(view.name)
    pairs: list[tuple[str, str | int]] = [
        ("Name", item.name),
        ("Id", item.id),
        ("Default policy", item.default_policy or "none"),
        ("Shard groups", item.shard_groups),
        ("Size", describe_total(size.one_copy, "shard", "shards")),
        ("All copies", describe_total(size.all_copies, "copy", "copies")),
    ]
    if item.custom_records:
        pairs.append(("Custom records", item.custom_records))
    for policy in view.policies():
        kept = _describe_kept(policy)
        copies = pluralize(policy.replicas, "copy", "copies") + " (auto)" * policy.record.has_auto_replicas
        groups = (
            f"shard groups of {'up to ' if policy.record.has_short_groups else ''}{policy.group_duration.influxql()}"
        )
        if policy.shards_per_group:
            groups += f" with {pluralize(policy.shards_per_group, 'shard')}"
        if policy.shard_size:
            groups += f", shard size {format_size(policy.shard_size)}"
        pairs.append(("Policy", f"{quote_name(policy.name)}  keeps {kept}, {copies}, {groups}"))
        if policy.node_selector:
            pairs.append(("", f"prefers the nodes with {show_node_selector(policy.node_selector)}"))
        if policy.record.has_tiering:
            nodes = f"the nodes with {show_node_selector(policy.move_to)}"
            pairs.append(("", f"moves its groups after {policy.move_after.influxql()} to {nodes}"))
        if policy.max_size:
            pairs.append(("", describe_usage(policy, time.time_ns())))
        of_policy = snapshot.policy_size(view.name, policy.name)
        if len(item.policies) > 1 and of_policy.one_copy.min_bytes:
            pairs.append(("", format_data_size(of_policy)))
    pairs.extend(("Query", f"{query.name}  {query.query}") for query in view.queries())
    pairs.extend(("User", f"{users.get(grant.user_id, '?')}  {grant.privilege}") for grant in view.grants())
    return format_fields(pairs)


def _describe_kept(policy: PolicyView) -> str:
    if not policy.max_size:
        return policy.duration.influxql() if policy.duration else "forever"
    return f"up to {policy.duration.influxql()}" if policy.duration else "what fits"
