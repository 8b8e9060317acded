"""``etcdmeta db``: databases."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import typer

from etcdmeta.cli.display.output import Listing
from etcdmeta.cli.display.table import Column, format_fields
from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.model.names import pluralize, quote_name
from etcdmeta.model.snapshot import DatabaseView
from etcdmeta.model.states import Privilege
from etcdmeta.report.items import Id, Item


class DatabaseItem(Item, kind="DatabaseList", plural="databases"):
    """``defaultPolicy`` is null if there is none; points written without a policy are then rejected."""

    id: Id
    name: str
    default_policy: str | None
    policies: list[str]
    shard_groups: int
    continuous_queries: int
    granted_users: int


app = command_group("db")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the database.")]


@subcommand(app, "list")
def list_(session: CliSession) -> None:
    """List the databases in order of creation."""
    snapshot, info = session.read_snapshot()
    session.output.print_listing(make_listing(snapshot.databases()), info)


@subcommand(app, "show")
def show(
    session: CliSession, names: Annotated[list[str], typer.Argument(metavar="NAME", help="Names of databases.")]
) -> None:
    """Show databases with their policies, queries and users."""
    snapshot, info = session.read_snapshot()
    views = [snapshot.database(name) for name in names]
    print_screens(session, map(format_details, views), make_listing(views), info)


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
    replicas: Annotated[
        int | None, typer.Option(metavar="N", help="Number of copies of each shard.  [default: 1]")
    ] = None,
    shard_duration: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Time range of a shard group.  [default: derived from --duration]"),
    ] = None,
) -> None:
    """Create a database with a default retention policy named autogen."""
    command = CreateDatabase(name=name, duration=duration, replicas=replicas, group_duration=shard_duration)
    execute(session, command, show=lambda snap: make_listing([snap.database(name)]))


@subcommand(app, "drop", YES, DRY_RUN)
def drop(session: CliSession, name: Name) -> None:
    """Drop a database and everything in it. Asks for confirmation."""
    snapshot, _ = session.read_snapshot()
    dropped = make_listing([snapshot.database(name)])
    (item,) = dropped.items
    parts = (
        pluralize(len(item.policies), "policy", "policies"),
        pluralize(item.shard_groups, "shard group"),
        pluralize(item.continuous_queries, "query", "queries"),
    )
    affected = f"; {pluralize(item.granted_users, 'user')} would lose privileges" if item.granted_users else ""
    question = f"this drops database {item.name!r} with {', '.join(parts)}{affected}"
    execute(session, DropDatabase(name=name), show=dropped, question=question)


def make_listing(views: Iterable[DatabaseView]) -> Listing[DatabaseItem]:
    return Listing(
        DatabaseItem,
        [make_item(view) for view in views],
        columns=(
            Column("NAME", lambda item: item.name),
            Column("DEFAULT POLICY", lambda item: item.default_policy),
            Column("POLICIES", lambda item: len(item.policies), right=True),
            Column("GROUPS", lambda item: item.shard_groups, right=True),
            Column("QUERIES", lambda item: item.continuous_queries, right=True),
            Column("USERS", lambda item: item.granted_users, right=True),
            Column("ID", lambda item: item.id, wide=True, right=True),
            Column("ALL POLICIES", lambda item: ",".join(map(quote_name, item.policies)), wide=True),
        ),
    )


def make_item(view: DatabaseView) -> DatabaseItem:
    default, policies = view.default_policy, view.policies()
    return DatabaseItem.of(
        view,
        default_policy=default.name if default else None,
        policies=[policy.name for policy in policies],
        shard_groups=sum(policy.group_count() for policy in policies),
        continuous_queries=len(view.queries()),
        granted_users=sum(grant.privilege != Privilege.NONE for grant in view.grants()),
    )


def format_details(view: DatabaseView) -> list[str]:
    """Return the lines of ``etcdmeta db show``."""
    item, snapshot = make_item(view), view.snapshot
    users = {user.id: user.name for user in snapshot.users()}
    pairs: list[tuple[str, str | int]] = [
        ("Name", item.name),
        ("Id", item.id),
        ("Default policy", item.default_policy or "none"),
        ("Shard groups", item.shard_groups),
    ]
    for policy in view.policies():
        kept = "forever" if policy.duration == 0 else policy.duration.influxql()
        copies = pluralize(policy.replicas, "copy", "copies")
        groups = f"shard groups of {policy.group_duration.influxql()}"
        pairs.append(("Policy", f"{quote_name(policy.name)}  keeps {kept}, {copies}, {groups}"))
    pairs.extend(("Query", f"{query.name}  {query.query}") for query in view.queries())
    pairs.extend(("User", f"{users.get(grant.user_id, '?')}  {grant.privilege}") for grant in view.grants())
    return format_fields(pairs)
