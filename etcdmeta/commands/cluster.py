"""The cluster record: it is created once, and changed to accept a restore, to block writes and to prune the ledger."""

from __future__ import annotations

from collections.abc import Mapping, Sized
from typing import ClassVar

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.errors import InvalidInput, NotInitialised, OldAgentsRunning, PrefixNotEmpty, Refused
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.model.epochs import ID_MARGIN, KnownHistory, begin_epoch, unaccepted_restore
from etcdmeta.model.job_nodes import list_liveness
from etcdmeta.model.other_etcd import find_etcd_split, find_move_away
from etcdmeta.model.releases import name_agents
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, encode_id_counter, encode_record


class InitCluster(Command):
    """Creates the cluster, without a node, and with this program's schema version. If it exists, nothing changes.

    ``cluster_id`` and ``epoch`` are candidates: random numbers that are used only if there is no cluster yet. Every
    client may propose its own. The cluster gets those of the first transaction that etcd commits. InfluxDB does the
    same in each of its create-node commands.

    Compares: ``create(cluster)=0``, and that there are no other keys below ``state/``. A cluster record that was
    deleted by hand must not be created again over the old records.
    Writes: ``cluster``.
    Result: ``cluster_id``.
    Errors: `PrefixNotEmpty`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "init cluster"
    INITIALISES_CLUSTER: ClassVar[bool] = True

    cluster_id: int
    epoch: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster = context.snapshot.cluster
        if cluster is not None:
            return unchanged(f"cluster {cluster.cluster_id} already exists", {"cluster_id": cluster.cluster_id})
        builder = TransactionBuilder()
        init_cluster(builder, context.snapshot, self.cluster_id, self.epoch)
        return builder.build(f"initialised cluster {self.cluster_id}", {"cluster_id": self.cluster_id})


def init_cluster(builder: TransactionBuilder, snapshot: Snapshot, cluster_id: int, epoch: int) -> None:
    """Creates the cluster record as part of a transaction, see `InitCluster`.

    Raises `InvalidInput`, and `PrefixNotEmpty` if there are other records.
    """
    for value, what in ((cluster_id, "cluster id"), (epoch, "epoch")):
        if not 0 < value < 2**64:
            raise InvalidInput(f"invalid {what}: {value}", value=value, rule="a random 64-bit number other than 0")
    if snapshot.tables.generation is not None or any(table for table in _all_tables(snapshot)):
        raise PrefixNotEmpty(
            "there are records under this prefix, but there is no cluster record",
            rule="a new cluster needs an empty prefix; a deleted cluster record is not created again",
            remedy="its agents still have the metadata: keep them running, and follow `etcdmeta help recovery`"
            if snapshot.tables.liveness
            else "restore the cluster record from a backup, or choose another --cluster",
        )
    builder.require_absent(keys.CLUSTER)
    builder.require_empty_range(keys.STATE_PREFIX, keys.prefix_end(keys.STATE_PREFIX))
    record = ClusterRecord(
        cluster_id=cluster_id, epoch=epoch, oldest_reader=SCHEMA_VERSION, oldest_writer=SCHEMA_VERSION
    )
    builder.put(keys.CLUSTER, encode_record(record))


def _all_tables(snapshot: Snapshot) -> tuple[Sized, ...]:
    t = snapshot.tables
    names = (t.database_names, t.user_names, t.host_names, t.identity_names)
    plans = (t.plans, t.plan_moves, t.imports)
    contents = (t.databases, t.groups, t.custom)
    return (*names, *plans, *contents, t.nodes, t.users, t.liveness, t.progress, t.others, t.unreadable)


class AcceptRestore(Command):
    """Accepts that etcd was restored from a backup, and allows writes again.

    After a restore, etcd lacks the last commits before it. Stores notice that and refuse writes until an operator runs
    this command (failure mode F9, schemas/README.md).

    - ``epoch``: the new epoch, a random number. It tells all caches to load the restored data, and fails every
      transaction that was prepared on the lost data.
    - ``generation``: the highest generation that anybody saw before the restore. The generation continues above it.
    - ``highest``: for each kind, the highest id that was in use. The counters are raised to it, so that ids from the
      lost commits are not used again for something else.
    - ``counters``: for each kind, the mod revision of the counter when it was read; 0 if it did not exist.

    What agents have announced counts, too. The cluster is held afterwards: see `begin_epoch`.

    Compares: ``mod(ids/<kind>)`` for each kind. As for every command, also ``mod(cluster)``.
    Writes: ``cluster``, ``ids/<kind>``.
    Result: ``epoch``, ``highest``.
    Errors: `NotInitialised`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "accept restore"
    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = True

    epoch: int
    generation: int
    highest: Mapping[str, int]
    counters: Mapping[str, int]

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster = _require_cluster(context)
        snapshot = context.snapshot
        known = KnownHistory.of(snapshot)
        # An agent may have announced higher ids than the caller knew.
        highest = {
            kind: value if value >= known.highest_id(kind) else known.highest_id(kind) + ID_MARGIN
            for kind, value in self.highest.items()
        }
        changed = begin_epoch(
            cluster,
            epoch=self.epoch,
            generation=snapshot.generation,
            known=known | KnownHistory(generation=self.generation, highest_ids=highest),
            now=context.now,
            id_margin=0,
            commits=snapshot.generation - cluster.generation_base,
        )
        builder = TransactionBuilder().put(keys.CLUSTER, encode_record(changed))
        put_id_counters(builder, highest, self.counters)
        return builder.build(
            "accepted the restored etcd: started a new epoch, and raised the id counters above the ids in use before",
            {"epoch": str(self.epoch), "highest": {kind: str(value) for kind, value in highest.items()}},
        )


def put_id_counters(builder: TransactionBuilder, highest: Mapping[str, int], revisions: Mapping[str, int]) -> None:
    """Sets id counters, provided that they still have the mod revisions at which they were read."""
    for kind, value in highest.items():
        builder.require_mod_revision(keys.id_counter(kind), revisions.get(kind, 0))
        builder.put(keys.id_counter(kind), encode_id_counter(value))


class SetReadOnly(Command):
    """Blocks all writes for maintenance, or allows them again.

    Every commit of a command compares the cluster record, so this also stops commands that are already prepared.

    Writes: ``cluster``.
    Result: ``read_only``.
    Errors: `NotInitialised`; `ClusterRestored` for allowing writes before a restore is accepted; `Refused` for
    allowing them in an etcd that the cluster is leaving. Liveness is only a guard, and is not compared (I3).
    """

    NAME: ClassVar[str] = "set read-only"
    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = True

    read_only: bool

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster = _require_cluster(context)
        summary = "the cluster is read-only" if self.read_only else "the cluster accepts writes"
        result = {"read_only": self.read_only}
        notice = cluster.restore_notice
        if context.snapshot.has_unaccepted_restore and not self.read_only:
            raise unaccepted_restore(notice.lost_generation if notice else 0)
        if cluster.read_only == cluster.is_read_only_by_operator == self.read_only:
            return unchanged(summary, result)
        if not self.read_only and (move := find_move_away(context.snapshot)) is not None:
            raise Refused(
                move.problem,
                value=move.elsewhere,
                rule="the old etcd must stay read-only, because a cluster that two etcds can change loses points",
                remedy=f"{move.how_to_follow}; to go back instead, stop the new etcd for good, "
                "restart the moved nodes with the old endpoints, and follow `etcdmeta help recovery`",
            )
        split = None if self.read_only else find_etcd_split(context.snapshot)
        warnings = [] if split is None else [split.warning]
        notice = notice and notice.model_copy(update={"was_read_only": self.read_only})
        changed = cluster.model_copy(update={"read_only": self.read_only, "restore_notice": notice})
        return TransactionBuilder().put(keys.CLUSTER, encode_record(changed)).build(summary, result, notices=warnings)


class UpgradeSchema(Command):
    """Raises the lowest schema version that may read and write the cluster, which locks out older releases.

    Whatever the previous release cannot bear waits for this, by looking at `ClusterRecord.schema_version`.

    ``version``: the schema version of the program that requests the upgrade.

    Compares: no liveness key was created after the snapshot, so no agent has started since.
    Writes: ``cluster``.
    Result: ``version``.
    Errors: `NotInitialised`, `OldAgentsRunning`.
    """

    NAME: ClassVar[str] = "upgrade schema"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    version: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster, snapshot = _require_cluster(context), context.snapshot
        if old := [agent for agent in list_liveness(snapshot) if agent.schema_version < self.version]:
            raise OldAgentsRunning(
                f"agents are running that do not support schema version {self.version}: {name_agents(old)}",
                value=len(old),
                rule="after the upgrade, older programs can neither read nor change the metadata",
                remedy="install this version of etcdmeta on these machines, restart their agents, and try again",
            )
        if (current := cluster.schema_version) >= self.version:
            return unchanged(f"the cluster already requires schema version {current}", {"version": current})
        builder = TransactionBuilder().require_no_new_key(*keys.LIVENESS_RANGE, snapshot.revision)
        changed = cluster.model_copy(update={"oldest_reader": self.version, "oldest_writer": self.version})
        builder.put(keys.CLUSTER, encode_record(changed))
        return builder.build(f"the cluster now requires schema version {self.version}", {"version": self.version})


class RaiseLedgerFloor(Command):
    """Announces that ledger entries older than revision ``floor`` may be missing.

    Pruning the ledger does this before it deletes entries. So no reader takes a pruned entry for a sign that etcd was
    restored.

    Writes: ``cluster``.
    Result: ``ledger_floor``.
    Errors: `NotInitialised`.
    """

    NAME: ClassVar[str] = "raise ledger floor"

    floor: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster = _require_cluster(context)
        result = {"ledger_floor": max(self.floor, cluster.ledger_floor)}
        if cluster.ledger_floor >= self.floor:
            return unchanged(f"the ledger floor is already at revision {cluster.ledger_floor}", result)
        changed = cluster.model_copy(update={"ledger_floor": self.floor})
        builder = TransactionBuilder().put(keys.CLUSTER, encode_record(changed))
        return builder.build(f"raised the ledger floor to revision {self.floor}", result)


def _require_cluster(context: CommandContext) -> ClusterRecord:
    cluster = context.snapshot.cluster
    if cluster is None:
        raise NotInitialised("there is no cluster", remedy="run `etcdmeta cluster init`")
    return cluster
