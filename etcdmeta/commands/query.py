"""Commands for continuous queries. The text of a query is stored without interpreting it."""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.errors import InvalidInput, QueryExists, Refused
from etcdmeta.model.entities import ContinuousQuery
from etcdmeta.model.names import check_printable_name
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys

ONLY_STORED_NOTICE = (
    "continuous queries are only stored: running them is the database's job, and the reference node does not run them; "
    "see `etcdmeta help jobs`"
)
"""A user who relies on a query that never runs is left without data when the raw points expire."""


def no_node_runs_queries(snapshot: Snapshot) -> bool:
    """Whether there are nodes, and each has `Node.runs_no_queries`."""
    return bool(snapshot.nodes()) and all(node.runs_no_queries for node in snapshot.nodes())


class CreateContinuousQuery(Command):
    """Stores a continuous query in a database. etcdmeta never runs it.

    If a query with this name and the same text exists, nothing changes. Upper and lower case do not matter.

    Compares: ``create(db/D/cq/E)=0``, ``create(db/D/info)``.
    Writes: ``db/D/cq/E``.
    Result: ``database_id``. A notice says that the query is only stored.
    Errors: `DatabaseNotFound`, `QueryExists`, `InvalidName`, `InvalidInput` (an empty text), `RecordTooLarge`,
    `RecordUnreadable`, `Refused` (no node would run it).
    Source: InfluxDB 1.x, CREATE CONTINUOUS QUERY.
    """

    NAME: ClassVar[str] = "create continuous query"

    database: str
    name: str
    query: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_printable_name(self.name, "continuous query")
        _check_text(self.query)
        database = context.snapshot.database(self.database)
        if no_node_runs_queries(context.snapshot):
            raise Refused(
                f"no node of this cluster would run the continuous query {self.name!r}",
                value=self.name,
                rule="reference nodes run no continuous queries",
                remedy="compute the roll-up in a job: `etcdmeta help jobs`",
            )
        result = {"database_id": database.id}
        existing = database.find_query(self.name)
        if existing is not None:
            if existing.query.lower() == self.query.lower():
                return unchanged(f"continuous query {self.name!r} already exists", result, [ONLY_STORED_NOTICE])
            raise QueryExists(
                f"continuous query {self.name!r} already exists in database {self.database!r}, with another text",
                value=self.name,
                rule="creating a query again changes nothing, so the text must match the existing one",
                remedy="drop it first, or choose another name",
            )
        record = ContinuousQuery(database_id=database.id, name=self.name, query=self.query)
        builder = TransactionBuilder().create(record)
        builder.require_create_revision(keys.database_info(database.id), database.create_revision)
        summary = f"created continuous query {self.name!r} in database {self.database!r}"
        return builder.build(summary, result, notices=[ONLY_STORED_NOTICE])


class DropContinuousQuery(Command):
    """Drops a continuous query.

    Compares: ``mod(db/D/cq/E)``.
    Writes: deletes ``db/D/cq/E``.
    Result: ``database_id``.
    Errors: `DatabaseNotFound`, `QueryNotFound`.
    Source: InfluxDB 1.x, DROP CONTINUOUS QUERY. Unlike there, a missing query is an error.
    """

    NAME: ClassVar[str] = "drop continuous query"

    database: str
    name: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        database = context.snapshot.database(self.database)
        key = keys.query(database.id, self.name)
        query = database.query(self.name)
        builder = TransactionBuilder().require_mod_revision(key, query.mod_revision).delete(key)
        return builder.build(
            f"dropped continuous query {self.name!r} of database {self.database!r}",
            {"database_id": database.id},
        )


def _check_text(text: str) -> None:
    """Raises `InvalidInput`."""
    if not text.strip():
        raise InvalidInput("the continuous query is empty", value=text, rule="a continuous query needs a text")
    try:
        text.encode()
    except UnicodeEncodeError:
        # Do not chain the cause: it holds the text, which may be large.
        raise InvalidInput("the continuous query is not valid text", rule="a query is UTF-8") from None
