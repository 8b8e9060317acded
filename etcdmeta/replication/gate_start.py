"""The start of a gate: from its file, for the first time, or after the file was lost."""

from __future__ import annotations

import logging
from typing import Literal

from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.base import require_readable_groups
from etcdmeta.commands.replication import Mark, SetGateUse
from etcdmeta.errors import (
    ConfigurationInvalid,
    EtcdMetaError,
    GateFileLost,
    InvalidInput,
    NodeIdentityRefused,
    StoreClosed,
    TooStale,
    WrongCluster,
)
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import find_start_count
from etcdmeta.replication.gate_file import Floor, GateFile, GateTimes
from etcdmeta.replication.marks import commit_marks
from etcdmeta.replication.tickets import require_trusted
from etcdmeta.store import MetaStore

log = logging.getLogger("etcdmeta.replication")

ShardFiles = Literal["intact", "lost"]
_LOST_REASON = "its files were lost"


def load_floor(store: MetaStore, node_id: int, file: GateFile, shard_files: ShardFiles | None) -> Floor:
    """The floor with which a gate starts. See `Gate` for the rules and errors."""
    if shard_files not in (None, "intact", "lost"):
        raise InvalidInput(f"invalid shard_files: {shard_files!r}", value=shard_files, rule='"intact" or "lost"')
    floor = file.read()
    if floor is not None:
        check_identity(floor, store.latest(), node_id, str(file.path))
        if shard_files == "lost":
            raise ConfigurationInvalid(
                f'shard_files="lost" was given, but {file.path} is intact',
                value=str(file.path),
                rule="a node gives up its shards only at a start without the file of its gate",
                remedy="if shards are lost or outdated, delete that file and start again; otherwise omit the option",
            )
        return floor
    floor = create_floor(store, node_id, str(file.path), shard_files, is_damaged=file.path.exists())
    # The node or an operator has just answered for the shards, so the new file must not look like an older image.
    snapshot = store.latest()
    has_points = any(owner.serves for _, _, owner in snapshot.shards_of(node_id))
    times = GateTimes(noted_from=store.internal.clock.now() if has_points else 0)
    file.write(floor, find_start_count(snapshot, node_id), times)
    announce_gate(store, node_id)
    return floor


def create_floor(
    store: MetaStore, node_id: int, where: str, shard_files: ShardFiles | None, *, is_damaged: bool = False
) -> Floor:
    """The floor for a gate that has none. ``where`` names its file in errors."""
    snapshot = read_current(store, None)
    require_readable_groups(snapshot, f"cannot check whether node {node_id} owns shards")
    has_had_gate = snapshot.node(node_id).uses_gate or is_damaged
    # Failed copies count, too: a node whose disk was unmounted has usually missed writes before it is restarted.
    owned = sum(1 for _ in snapshot.shards_of(node_id))
    if shard_files == "lost":
        snapshot = _give_up_copies(store, node_id)
    elif owned and has_had_gate and shard_files is None:
        raise GateFileLost(
            f"{where} is missing or damaged, and node {node_id} owns {owned} shard{'s' * (owned > 1)}",
            value=where,
            rule="a node that has lost the file of its gate may have lost points, too",
            remedy='mount the right disk; or start once with shard_files="lost" to copy the shards again, or with '
            '"intact" if you are sure that only this file was lost',
        )
    cluster = require_trusted(snapshot)
    return Floor(cluster.cluster_id, node_id, cluster.epoch, snapshot.generation)


def announce_gate(store: MetaStore, node_id: int) -> None:
    """Record that the node uses a gate. A failure is logged: `Copying` tries again."""
    try:
        store.execute(SetGateUse(node_id=node_id, uses_gate=True))
    except StoreClosed:
        raise
    except EtcdMetaError as error:
        log.warning("cannot record yet that node %d uses the gate: %s", node_id, error.message)


def read_current(store: MetaStore, timeout: float | None) -> Snapshot:
    """A consistent snapshot of a cache that follows etcd."""
    snapshot, freshness = store.read_consistent(timeout), store.freshness()
    require_trusted(snapshot)
    if freshness.state is not FollowerState.LIVE:
        raise freshness.problem or TooStale("the local cache does not follow etcd", remedy="try again")
    return snapshot


def check_identity(floor: Floor, snapshot: Snapshot, node_id: int, where: str) -> None:
    """Raises `WrongCluster` or `NodeIdentityRefused` unless the floor is that of this node."""
    rule, remedy = "a gate's file stays with the shards of its node", "check the path, the cluster and the node's id"
    if snapshot.cluster is not None and snapshot.cluster.cluster_id != floor.cluster_id:
        message = f"{where} belongs to cluster {floor.cluster_id}, not to {snapshot.cluster.cluster_id}"
        remedy += "; if that cluster was removed, empty the node's data directory to join this one"
        raise WrongCluster(message, value=floor.cluster_id, rule=rule, remedy=remedy)
    if floor.node_id != node_id:
        message = f"{where} belongs to node {floor.node_id}, not to node {node_id}"
        raise NodeIdentityRefused(message, value=floor.node_id, rule=rule, remedy=remedy)


def _give_up_copies(store: MetaStore, node_id: int) -> Snapshot:
    """Take the node out of every write set. A shard without another serving owner becomes unavailable."""
    while True:
        snapshot = read_current(store, None)
        owned = [(shard, owner) for _, shard, owner in snapshot.shards_of(node_id) if owner.in_write_set]
        if not owned:
            return snapshot
        marks = []
        for shard, owner in owned:
            # A mark does not apply in favour of a damaged owner, unless this one is damaged, too.
            candidates = shard.intact_owners() if owner.has_intact_copy else shard.serving_owners()
            others = [other.node_id for other in candidates if other.node_id != node_id]
            if others:
                marks.append(Mark(shard.id, owner.attempt, others[0]))
            else:
                log.error("node %d had the last complete copy of shard %d, which is unavailable", node_id, shard.id)
                store.fail_owner(shard.id, node_id, _LOST_REASON, force=True)
        commit_marks(store, node_id, marks, _LOST_REASON, lambda: None)
