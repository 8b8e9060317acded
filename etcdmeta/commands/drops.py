"""Keeps a dropped name unused until no write can reach its old shards ("Drops" in schemas/README.md)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain, islice
from typing import ClassVar, Final

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    require_readable_range,
    unchanged,
)
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.errors import DropNotSeen
from etcdmeta.model.drop_records import Drop
from etcdmeta.model.drops import choose_all_gates, choose_owners, find_seen_drops, list_awaited, list_drops
from etcdmeta.model.names import format_policy, name_nodes, quote_name
from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record

_FIRST_SCHEMA_WITH_DROPS: Final = 2
_MAX_DELETED_AT_ONCE: Final = 20
_MAX_CONFLICTS: Final = 2
"""After so many, a drop awaits all gates instead of the owners. A backfill or a plan could hold it up for ever."""


def record_drop(
    builder: TransactionBuilder, context: CommandContext, database: DatabaseView, policy: PolicyView | None = None
) -> None:
    """Adds the record of a drop to its transaction, if a node must see it. Without ``policy``, it is the database's."""
    snapshot = context.snapshot
    if snapshot.cluster is None or snapshot.cluster.schema_version < _FIRST_SCHEMA_WITH_DROPS:
        return
    policies = list(database.policies()) if policy is None else [policy]
    owners = choose_all_gates(snapshot)
    if snapshot.unreadable:
        pass  # Such a record may hide any owner, and a compare that covers it would refuse the drop.
    elif owners and context.conflicts < _MAX_CONFLICTS:
        dropped = keys.policies_range(database.id) if policy is None else keys.policy_range(database.id, policy.id)
        builder.require_unchanged_range(*dropped, snapshot.revision)
        owners = choose_owners(snapshot, policies)
    else:
        builder.require_unchanged_range(*keys.NODES_RANGE, snapshot.revision)
    if owners and policies:
        name, was_default = ("", False) if policy is None else (policy.name, policy.is_default)
        drop = Drop(id=policies[0].id, database=database.name, policy=name, was_default=was_default, owners=owners)
        builder.put(keys.drop(drop.id), encode_record(drop))


def claim_database_name(builder: TransactionBuilder, snapshot: Snapshot, name: str, *, force: bool) -> list[str]:
    """Raises `DropNotSeen`. Returns the notices of ``force``."""
    return _claim(builder, snapshot, lambda drop: drop.database == name, force=force)


def claim_policy_name(
    builder: TransactionBuilder, database: DatabaseView, name: str | None, *, default: bool, force: bool
) -> list[str]:
    """Like `claim_database_name`. A policy that becomes the ``default`` gets the writes that name none."""

    def has_name(drop: Drop) -> bool:
        return drop.database == database.name and (drop.policy == name or (default and drop.was_default))

    return _claim(builder, database.snapshot, has_name, force=force)


def _claim(
    builder: TransactionBuilder, snapshot: Snapshot, has_name: Callable[[Drop], bool], *, force: bool
) -> list[str]:
    if not force:
        require_readable_range(snapshot, *keys.DROPS_RANGE, "cannot check whether the name was dropped")
        builder.require_no_new_key(*keys.DROPS_RANGE, snapshot.revision)
    drops = filter(has_name, list_drops(snapshot))
    unseen = ((drop, awaited) for drop in drops if (awaited := list_awaited(snapshot, drop)))
    notices = []
    for drop, awaited in islice(unseen, _MAX_DELETED_AT_ONCE):
        if not force:
            raise _explain(snapshot, drop, awaited)
        builder.delete(keys.drop(drop.id))
        notices.append(f"{_describe(drop, awaited)}, and can still acknowledge points that are lost")
    return notices


def warn_of_unconfirmed_drops(snapshot: Snapshot, node_id: int) -> list[str]:
    """For the removal of a node, after which no name waits for it."""
    for drop in list_drops(snapshot):
        if any(node_id in owners for owners in list_awaited(snapshot, drop)):
            return [f"{_describe(drop, [[node_id]])}: if it runs, stop it first, or it can acknowledge lost points"]
    return []


def _describe(drop: Drop, awaited: Sequence[Sequence[int]]) -> str:
    node_ids = set(chain.from_iterable(awaited))
    what = f"database {quote_name(drop.database)}"
    if drop.policy:
        what = f"{'default ' * drop.was_default}policy {format_policy(drop.database, drop.policy)}"
    return f"{name_nodes(node_ids)} {'have' if len(node_ids) > 1 else 'has'} not confirmed the drop of {what}"


def _explain(snapshot: Snapshot, drop: Drop, awaited: Sequence[Sequence[int]]) -> DropNotSeen:
    is_committed = drop.create_revision <= snapshot.revision
    remedy = (
        f"try again when the node reaches etcd; if it is gone for good, `etcdmeta node remove {awaited[0][0]}`; if you "
        "are sure that it takes no writes, the commands db and rp have --force, and their methods have force=True"
    )
    error = DropNotSeen(
        _describe(drop, awaited),
        value=drop.policy or drop.database,
        rule="until one owner of each old shard has seen a drop, nothing may take its place: a node that is cut off "
        "could acknowledge points that no read finds",
        remedy=remedy if is_committed else "commit the drop separately, before this command",
    )
    error.is_passing = is_committed and all(any(snapshot.is_live(i) is not False for i in each) for each in awaited)
    return error


class ConfirmDrops(Command):
    """Records that a node's gate refuses the shards of these drops, also after a restart. A gate does this itself.

    Compares: ``mod(seen/N)``. So the nodes do not conflict with each other.
    Writes: ``seen/N``; deletes some ``drop/P`` that wait for no other node.
    Result: ``node_id``.
    Errors: `NodeNotFound`.
    """

    NAME: ClassVar[str] = "confirm drops"

    node_id: int
    drop_ids: tuple[int, ...]

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        node = get_unremoved_node(snapshot, self.node_id)
        record = find_seen_drops(snapshot, node.id)
        seen = {*record.drop_ids, *self.drop_ids}.intersection(snapshot.tables.drops)
        summary, result = f"node {node.id} has seen that a database or policy was dropped", {"node_id": node.id}
        if seen.issubset(record.drop_ids):
            return unchanged(summary, result)

        def is_over(drop: Drop) -> bool:
            return all(drop.id in seen and node.id in owners for owners in list_awaited(snapshot, drop))

        builder = TransactionBuilder().update(keys.seen_drops(node.id), record, drop_ids=tuple(sorted(seen)))
        for drop in islice(filter(is_over, list_drops(snapshot)), _MAX_DELETED_AT_ONCE):
            builder.delete(keys.drop(drop.id))
        return builder.build(summary, result)
