"""`Part`: the points of a write that go to one shard, and the answers of its owners."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Generic

from etcdmeta import errors
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.routing import MissingGroup, Route
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.marks import format_reason
from etcdmeta.replication.sends import P, Send, SendMisused, SendMonitor
from etcdmeta.replication.tickets import Destination


@dataclass(slots=True, eq=False)
class Part(Generic[P]):
    """Points that are not acknowledged yet and have the same route, None if it is unknown."""

    points: list[P]
    route: Route | MissingGroup | None = None
    cause: EtcdMetaError | None = None
    is_final: bool = False
    sends: dict[int, Send[P]] = field(default_factory=dict)
    """By node: those of this round, and earlier ones under the same token. Empty if too few owners serve."""
    checked: set[Destination] = field(default_factory=set)
    """Owners that called the route outdated before a consistent read. If they do so again, they are wrong."""
    min_copies: int = 1
    """How many serving owners of this route must store the points."""

    @property
    def is_stored(self) -> bool:
        """Whether all owners have stored the points."""
        if not isinstance(self.route, Route) or not self.sends:
            return False
        return all(map(self.is_stored_on, self.route.write_set))

    def is_stored_on(self, owner: ShardOwner) -> bool:
        send = self.sends.get(owner.node_id)
        return send is not None and send.is_stored

    def are_enough(self, owners: Iterable[ShardOwner]) -> bool:
        return sum(owner.serves for owner in owners) >= self.min_copies

    def has_begun_to_serve(self, owner: ShardOwner) -> bool:
        """Whether its copy has ended since this route. Until then, it may have accepted points that are deleted."""
        before = self.route.shard.owner(owner.node_id) if isinstance(self.route, Route) else None
        return owner.serves and before is not None and not before.serves

    def choose_witness(self, route: Route) -> ShardOwner | None:
        """The owner that must get the points again, if an owner that lacks them has left the write set since.

        The new ticket makes its gate note that change. Otherwise a restore of etcd could undo the mark unnoticed.
        """
        if not isinstance(self.route, Route):
            return None
        remaining = {owner.node_id for owner in route.write_set}
        if all(owner.node_id in remaining or self.is_stored_on(owner) for owner in self.route.write_set):
            return None
        return max(route.shard.serving_owners(), key=self.is_stored_on, default=None)

    def note_who_is_behind(self) -> None:
        """Begins the clock of each send that enough serving owners are ahead of."""
        if not isinstance(self.route, Route):
            return
        serving = (self.sends.get(owner.node_id) for owner in self.route.write_set if owner.serves)
        stored = sorted((send for send in serving if send and send.is_stored), key=lambda send: send.stored_at)
        decisive = next(islice(stored, math.ceil(self.min_copies) - 1, None), None)
        for send in self.sends.values():
            send.behind_since = math.inf if decisive is None else max(decisive.stored_at, send.queued_at)
            send.peer_pause = 0.0 if decisive is None else decisive.longest_pause

    def is_outdated(self, snapshot: Snapshot) -> bool:
        """Whether the snapshot would route the points in another way."""
        if isinstance(self.route, Route):
            return snapshot.find_shard(self.route.shard.id) != self.route.shard
        if isinstance(self.route, MissingGroup):
            try:
                policy = snapshot.policy(self.route.database, self.route.policy)
            except EtcdMetaError:
                return False
            return policy.group_id_at(self.route.at) is not None
        return False

    def find_stale_routes(self) -> list[Destination]:
        return [send.to for send in self.sends.values() if isinstance(send.error, errors.StaleRoute)]

    def has_all_answers(self) -> bool:
        """Whether all owners have answered, and none has called the route outdated."""
        return all(send.is_answered for send in self.sends.values()) and not self.find_stale_routes()

    def find_final_refusal(self) -> EtcdMetaError | None:
        """An answer for which no owner is marked, and which another round would not change."""
        for send in self.sends.values():
            if isinstance(send.error, errors.PointsRefused | errors.ClusterRestored):
                return send.error
            if isinstance(send.error, SendMisused):
                return errors.ConfigurationInvalid(
                    f"the router's send returned a value of the type {send.error}",
                    value=str(send.error),
                    rule="it returns None when the points are stored, and raises an exception otherwise",
                    remedy="check the owner's answer inside send; for `async def`, use AsyncRouter",
                )
        return None

    def explain_missing(self, route: Route, missing: Sequence[ShardOwner], monitor: SendMonitor) -> EtcdMetaError:
        """Why the points are not acknowledged. An owner that has failed explains more than one that is slow."""
        sends = [self.sends[owner.node_id] for owner in missing if owner.node_id in self.sends]
        for send in sends:
            if send.error is not None:
                return self._not_stored(route, send.to.node_id, format_reason(send.error))
        for send in sends:
            if monitor.is_owner_busy(send):
                return errors.NodeBusy(
                    f"node {send.to.node_id} is too busy to store the points of shard {route.shard.id}",
                    value=send.to.node_id,
                    remedy="write them again in a second; if this lasts, see `etcdmeta help faults`",
                )
        return self._not_stored(route, missing[0].node_id, "no answer")

    def _not_stored(self, route: Route, node_id: int, why: str) -> EtcdMetaError:
        stored = sum(map(self.is_stored_on, route.shard.serving_owners()))
        rule = f"this write needs {self.min_copies} serving owners (min_copies), and has reached {stored}"
        return errors.ShardUnavailable(
            f"node {node_id} did not store the points of shard {route.shard.id} ({why})",
            value=route.shard.id,
            rule=rule if 0 < stored < self.min_copies else None,
            remedy=f"write them again; `etcdmeta shard explain {route.shard.id}` shows the owners",
        )
