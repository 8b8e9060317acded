"""The commands that put a deletion of points into the history (schemas/README.md, "Deletions").

They change no record, because the owners keep the tombstones. They have no field for the selection, because the values
of its tags may be what must be deleted.
"""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, check_unsigned
from etcdmeta.commands.hold import require_not_held
from etcdmeta.model.names import check_name, format_policy, pluralize, quote_name


class BeginDeletion(Command):
    """Records that a node is about to delete points, and how many it has counted. An empty ``policy`` stands for all.

    Compares and writes nothing but what each commit does.
    Result: the fields.
    Errors: `ClusterHeld`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "begin deletion"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    database: str
    policy: str
    series: int
    values: int
    shards: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        require_not_held(context.snapshot, "delete points")
        return _make_entry("deleting", self)


class FinishDeletion(Command):
    """Records that the owners of all shards have the tombstones of a deletion. The fields are as in `BeginDeletion`.

    The points are gone by now, so this also works if the cluster is held, or the database was dropped meanwhile.

    Compares and writes nothing but what each commit does.
    Result: the fields.
    Errors: `InvalidInput`.
    """

    NAME: ClassVar[str] = "finish deletion"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    database: str
    policy: str
    series: int
    values: int
    shards: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:  # noqa: ARG002 - no state forbids the entry
        return _make_entry("deleted", self)


def _make_entry(verb: str, deletion: BeginDeletion | FinishDeletion) -> PreparedTransaction:
    # No record is looked up, so only these checks keep the entry within the ledger's limit of size.
    check_unsigned((deletion.series, deletion.values, deletion.shards), "count")
    database = check_name(deletion.database)
    place = format_policy(database, check_name(deletion.policy, "policy")) if deletion.policy else quote_name(database)
    values = pluralize(deletion.values, "value")
    shards = pluralize(deletion.shards, "shard")
    summary = f"{verb} {values} from {place}: {deletion.series:,} series, {shards}"
    return TransactionBuilder().build(summary, deletion.public_fields())
