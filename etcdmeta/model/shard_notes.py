"""What a node notes of its shards, and what the notes mean for restored metadata.

schemas/README.md has the rules, under "Files after a restore".
"""

from __future__ import annotations

from typing import NamedTuple

from etcdmeta.model.entities import RestoreDoubt
from etcdmeta.model.epochs import ClusterState
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus


class Commit(NamedTuple):
    """A point in the history of a cluster."""

    epoch: int = 0
    generation: int = 0


class Place(NamedTuple):
    """The policy and the range of time of a shard."""

    policy_id: int
    database: str
    policy: str
    start: int
    end: int

    def is_same(self, other: Place) -> bool:
        """A policy can be renamed."""
        return self._replace(policy="") == other._replace(policy="")


class Owners(NamedTuple):
    """A state of a shard's owners. ``token``: its `Shard.last_attempt`. ``statuses``: node id, attempt and status.

    ``lost_at``: the time of its latest `DataLoss`, after which the owners have pulled or must pull.
    """

    token: int
    statuses: tuple[tuple[int, int, str], ...]
    lost_at: int = 0

    @property
    def serving(self) -> set[int]:
        return {node_id for node_id, _, status in self.statuses if status in SERVING_STATUSES}

    @property
    def write_set(self) -> set[int]:
        return self.serving | {node_id for node_id, _, status in self.statuses if status == OwnerStatus.COPYING}

    def includes(self, node_id: int) -> bool:
        return any(owner_id == node_id for owner_id, _, _ in self.statuses)

    def can_precede(self, other: Owners) -> bool:
        """In one history, a token never decreases, and the write set gains an owner only with a new token."""
        if self.lost_at > other.lost_at:
            return False
        return self.token < other.token or (self.token == other.token and self.write_set >= other.write_set)


class ShardNote(NamedTuple):
    """What a node knows of a shard that it owns, or has owned. A note without a place says only that it ``is_freed``.

    - ``owners``: their latest state, which the node has first seen at ``seen``.
    - ``ended``: when the node has seen that the shard is in no live group.
    - ``is_freed``: the node has deleted its files.
    - ``is_unsettled``: a restore has made it an owner in another state, and the owners have not finished their pulls.
    """

    shard_id: int
    place: Place | None = None
    owners: Owners | None = None
    seen: Commit = Commit()
    ended: Commit | None = None
    is_freed: bool = False
    is_unsettled: bool = False

    def is_later_than(self, owners: Owners, state: ClusterState) -> bool:
        """Whether the noted state of the owners is not in the past of this one.

        The generation alone cannot tell, because commits to a restored etcd repeat it until the restore is noticed.
        """
        if self.is_unsettled:
            return True
        if self.owners is None or self.owners == owners:
            return False
        return not (state.has_commit(*self.seen) and self.owners.can_precede(owners))

    def is_covered_by(self, doubt: RestoreDoubt) -> bool:
        return self.seen.epoch == doubt.known_epoch and self.seen.generation <= doubt.known_generation

    def was_deleted_in(self, state: ClusterState, highest_shard: int) -> bool:
        """For a shard that the metadata lacks: whether it has had the shard, and has deleted it.

        ``highest_shard``: the highest id that the restored metadata lists.
        """
        if self.ended is not None and state.has_commit(*self.ended):
            return True
        return state.has_commit(*self.seen) and self.shard_id < highest_shard


class Member(NamedTuple):
    """What a node knows of a node with a gate. ``can_report``: it is awaited after a restore.

    ``identity``: the `Node.identity_hash`, in hexadecimal.
    """

    node_id: int
    host: str
    reports_liveness: bool
    can_report: bool
    identity: str = ""
