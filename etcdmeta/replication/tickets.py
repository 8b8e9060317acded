"""What travels between the nodes of a database besides points: tickets, and the refusals of gates."""

from __future__ import annotations

import re
from typing import NamedTuple

from etcdmeta.cache.continuity import find_emptied_cluster
from etcdmeta.errors import (
    ClusterRestored,
    EtcdMetaError,
    InvalidInput,
    NodeBusy,
    NotInitialised,
    PointsRefused,
    ShardUnavailable,
    StaleRoute,
)
from etcdmeta.model.entities import ClusterRecord, Shard, ShardGroup
from etcdmeta.model.snapshot import Snapshot

MERGE_TOKEN = 0
"""In the ticket of an export for a merge after a restore. Other exports belong to copies, which count from 1."""

PULL_TOKEN = 2**63 - 1
"""In the ticket of an export for a copy in doubt. The gate refuses it unless its own copy is beyond doubt."""
PULL_ANY_TOKEN = 2**63 - 2
"""The same for any undamaged copy that has served, and for a holder. Both tokens are above those of all writes."""
NO_REVISION = 0
"""In the ticket of a read from a cache that has lost etcd. Such a read may be incomplete, and waits for no metadata."""

_TICKET = re.compile(r"[0-9]{1,20}(?:\.[0-9]{1,20}){5}")
_REFUSALS = {kind.reason: kind for kind in (StaleRoute, PointsRefused, ClusterRestored, NodeBusy)}


class Ticket(NamedTuple):
    """Names the node and shard for which a write, read or export is meant, and what its sender knew of the shard.

    ``token`` is the number of the shard's latest copy, ``revision`` at least the mod revision of its group. Send
    ``str(ticket)``, which is safe in URLs and headers. A ticket is not a credential: anybody can make one.
    """

    cluster_id: int
    epoch: int
    node_id: int
    shard_id: int
    token: int
    revision: int

    def __str__(self) -> str:
        return ".".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Ticket:
        """The inverse of ``str(ticket)``. Raises `InvalidInput`."""
        if not _TICKET.fullmatch(text):
            raise InvalidInput(
                f"invalid ticket {text[:130]!r}",
                value=text[:130],
                rule="a ticket is six decimal numbers with dots between them",
                remedy="pass on str(ticket) unchanged",
            )
        return cls(*map(int, text.split(".")))


class Destination(NamedTuple):
    """An owner of a shard: its node, the address of its database, and the ticket for its gate."""

    node_id: int
    host: str
    ticket: Ticket


def remote_error(reason: str, message: str) -> EtcdMetaError:
    """The exception for ``send`` to raise after an owner has answered with an error.

    ``reason``: the attribute ``reason`` of the error on the owner. Any other text means that the owner cannot store.
    """
    return _REFUSALS.get(reason, ShardUnavailable)(message)


def make_destination(
    snapshot: Snapshot, group: ShardGroup, shard: Shard, node_id: int, demanded_revision: int = 0
) -> Destination:
    cluster, node = snapshot.cluster, snapshot.find_node(node_id)
    assert cluster is not None  # it has a shard
    revision = max(group.mod_revision, demanded_revision)
    ticket = Ticket(cluster.cluster_id, cluster.epoch, node_id, shard.id, shard.last_attempt, revision)
    return Destination(node_id, "" if node is None else node.host, ticket)


def find_count_revision(snapshot: Snapshot, node_id: int) -> int:
    """The revision from which a gate knows its latest count of starts. A consistent read demands it in its ticket.

    An older image of a disk brings an older cache file along, by which the gate would take the image for current.
    """
    rows = (table.get(node_id, (b"", 0, 0)) for table in (snapshot.tables.verifications, snapshot.tables.starts))
    return max(mod_revision for _value, mod_revision, _create_revision in rows)


def find_return_revision(snapshot: Snapshot, node_id: int) -> int:
    """The revision of the node's latest return or count. A consistent read demands it of the other owners' gates.

    One of them may be in doubt, and serve only because its cache shows this node as down, or its image as current.
    """
    _value, _mod_revision, create_revision = snapshot.tables.liveness.get(node_id, (b"", 0, 0))
    return max(create_revision, find_count_revision(snapshot, node_id))


def require_trusted(snapshot: Snapshot) -> ClusterRecord:
    """The cluster record, if tickets can be made from the snapshot. Raises `NotInitialised`, `ClusterRestored`."""
    if snapshot.cluster is None:
        raise find_emptied_cluster(snapshot) or NotInitialised(
            "there is no cluster", remedy="check its name, or run `etcdmeta cluster init`"
        )
    if snapshot.has_unaccepted_restore:
        raise ClusterRestored(
            "etcd was restored, so the owners of shards may be outdated",
            rule="no points are written or read until an operator has accepted the restore",
            remedy="`etcdmeta health` shows the next step",
        )
    return snapshot.cluster
