"""``etcdmeta cq``: continuous queries."""

from __future__ import annotations

from typing import Annotated

import typer

from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.query import ONLY_STORED_NOTICE, CreateContinuousQuery, DropContinuousQuery
from etcdmeta.quoting import quote_text
from etcdmeta.report.databases import make_query_listing

app = command_group("cq")

Database = Annotated[str, typer.Argument(metavar="DB", help="Database of the continuous query.")]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the continuous query.")]


@subcommand(app, "list")
def list_(
    session: CliSession,
    databases: Annotated[
        list[str] | None, typer.Argument(metavar="DB", help="Only queries of these databases.")
    ] = None,
) -> None:
    """List continuous queries in order of creation."""
    snapshot, info = session.read_snapshot()
    views = [snapshot.database(name) for name in databases] if databases else snapshot.databases()
    listing = make_query_listing(snapshot, (query for view in views for query in view.queries()))
    if listing.items:
        session.note(ONLY_STORED_NOTICE, level="warning")
    session.output.print_listing(listing, info)


@subcommand(
    app,
    "create",
    DRY_RUN,
    epilog="If a query with the same text exists (ignoring upper and lower case), nothing changes. If its text "
    "differs, the exit code is 4.",
)
def create(
    session: CliSession,
    database: Database,
    name: Name,
    query: Annotated[str, typer.Argument(metavar="QUERY", help="The query in InfluxQL. It is not checked.")],
) -> None:
    """Store a continuous query. etcdmeta does not run it.

    Running it is the database's job. A cluster of reference nodes refuses it, because they would not run it. To add
    regular work to a node, see `etcdmeta help jobs`.
    """
    command = CreateContinuousQuery(database=database, name=name, query=query)
    execute(session, command, show=lambda snap: make_query_listing(snap, [snap.database(database).query(name)]))


@subcommand(app, "drop", YES, DRY_RUN)
def drop(session: CliSession, database: Database, name: Name) -> None:
    """Drop a continuous query. Asks for confirmation."""
    snapshot, _ = session.read_snapshot()
    query = snapshot.database(database).query(name)
    question = f"this drops continuous query {name!r} of database {database!r}: {quote_text(query.query)}"
    command = DropContinuousQuery(database=database, name=name)
    execute(session, command, show=make_query_listing(snapshot, [query]), question=question)
