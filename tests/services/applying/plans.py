"""Helpers for tests that apply plans: a small cluster, nodes that copy at once, and checks of all snapshots."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from etcdmeta.commands.shard import FinishCopy
from etcdmeta.errors import EtcdMetaError, Refused
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus
from etcdmeta.placement.layout import PlanDraft
from tests.store.worlds import TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.model.plans import MovePlan
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.services.applier import PlanApplier
    from etcdmeta.store import MetaStore
    from etcdmeta.store.listeners import Publication

HOUR = 3_600_000_000_000


def create_shards(store: MetaStore, count: int, *, nodes: int = 2, replicas: int = 2) -> list[int]:
    """Create a cluster whose shards are each in a group of their own. Returns the shards' ids.

    The nodes get the ids 1, 2 and so on. Nodes that are added later own no shards.
    """
    for number in range(nodes):
        store.add_node(f"n{number}:1")
    store.create_database("d", replicas=replicas, group_duration="1h")
    groups = [store.create_shard_group("d", "autogen", hour * HOUR) for hour in range(count)]
    return [group.shards[0].id for group in groups]


def add_nodes(store: MetaStore, count: int, *, first: int = 10) -> list[int]:
    """Add nodes with the hosts n10:1, n11:1 and so on, if ``first`` is 10. Returns their ids."""
    return [store.add_node(f"n{first + number}:1").id for number in range(count)]


def make_draft(*moves: Move, kind: PlanKind = PlanKind.REBALANCE, **fields: object) -> PlanDraft:
    return PlanDraft(kind, tuple(moves), **fields)  # type: ignore[arg-type]


def start_plan(store: MetaStore, plan: PlanDraft, **fields: object) -> MovePlan:
    """Store a plan and set it to running. ``fields``: arguments of `MetaStore.propose`."""
    return store.start_plan(store.propose(plan, **fields).id)  # type: ignore[arg-type]


def owner_statuses(snapshot: Snapshot, shard_id: int) -> dict[int, str]:
    """The status of each owner, by node id."""
    return {owner.node_id: str(owner.status) for owner in snapshot.shard(shard_id).owners}


def count_serving(snapshot: Snapshot, shard_id: int) -> int:
    return sum(owner.status in SERVING_STATUSES for owner in snapshot.shard(shard_id).owners)


@contextmanager
def running_applier(applier: PlanApplier, plan_id: int | None = None) -> Iterator[threading.Thread]:
    """Run the applier in a thread, and stop it at the end."""
    thread = threading.Thread(target=applier.run, args=(plan_id,))
    thread.start()
    try:
        yield thread
    finally:
        applier.stop()
        thread.join(TIMEOUT)
        assert not thread.is_alive()


@contextmanager
def finishing_copies(
    store: MetaStore, may_finish: Callable[[int, int], bool] = lambda shard, node: True
) -> Iterator[None]:
    """Finish each copy as soon as it has started, in a thread. This simulates the database nodes.

    ``may_finish``: called with a shard's id and a node's id. If it returns False, the copy stays unfinished.
    """
    changed, stop = threading.Event(), threading.Event()
    changed.set()  # copies may have started already

    def on_publication(publication: Publication) -> None:
        changed.set()

    def finish_copies() -> None:
        while not stop.is_set():
            changed.wait(5)
            changed.clear()
            snapshot = store.latest()
            for shard_id, node_id in list(snapshot.tables.progress.keys()):
                owner = snapshot.shard(shard_id).owner(node_id)
                if owner is not None and owner.status == OwnerStatus.COPYING and may_finish(shard_id, node_id):
                    try:
                        store.execute(FinishCopy(shard_id=shard_id, node_id=node_id, attempt=owner.attempt))
                    except Refused:
                        pass  # the copy was cancelled in the meantime
                    except EtcdMetaError:
                        if not stop.is_set():
                            raise

    thread = threading.Thread(target=finish_copies, name="copier")
    unsubscribe = store.internal.tap(on_publication)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        changed.set()
        unsubscribe()
        thread.join(30)


class SnapshotHistory:
    """Records every snapshot that a store publishes, to check rules that must hold in all of them."""

    def __init__(self, store: MetaStore) -> None:
        self.snapshots: list[Snapshot] = []
        self.is_complete = True
        """Whether each generation has a snapshot. It has not if the store had to read all records again."""
        self._store = store
        self._unsubscribe = store.internal.tap(self._on_publication)

    def _on_publication(self, publication: Publication) -> None:
        self.is_complete &= not publication.joined
        self.snapshots.append(publication.snapshot)

    def close(self) -> None:
        self._store.read_consistent()  # `wait_for` can see a snapshot before it is recorded
        self._unsubscribe()

    def check_service(self, shard_ids: list[int]) -> None:
        """Check that no shard ever has fewer serving owners than in the first snapshot."""
        assert self.is_complete
        first = self.snapshots[0]
        required = {shard_id: count_serving(first, shard_id) for shard_id in shard_ids}
        for previous, snapshot in zip(self.snapshots, self.snapshots[1:], strict=False):
            assert snapshot.generation - previous.generation in {0, 1}
            for shard_id in shard_ids:
                serving = count_serving(snapshot, shard_id)
                assert serving >= required[shard_id], f"shard {shard_id} at generation {snapshot.generation}"

    def check_sources(self) -> None:
        """Check that the source of each copy serves the shard as long as the copy runs."""
        for snapshot in self.snapshots:
            for shard in (shard for group in snapshot.groups() for shard in group.shards):
                for owner in shard.owners:
                    if owner.status == OwnerStatus.COPYING:
                        source = shard.owner(owner.source or 0)
                        is_serving = source is not None and source.serves
                        assert is_serving, f"shard {shard.id} at generation {snapshot.generation}"

    def check_limits(self, plan: MovePlan) -> int:
        """Check the plan's limits. Returns the largest number of copies that ran at the same time."""
        largest = 0
        for snapshot in self.snapshots:
            copies = [
                (owner.source, owner.node_id)
                for group in snapshot.groups()
                for shard in group.shards
                for owner in shard.owners
                if owner.status == OwnerStatus.COPYING
            ]
            largest = max(largest, len(copies))
            assert len(copies) <= plan.limits.at_once
            for end, limit in ((0, plan.limits.per_source), (1, plan.limits.per_target)):
                nodes = [copy[end] for copy in copies]
                assert all(nodes.count(node) <= limit for node in set(nodes)), f"{copies} at {snapshot.generation}"
        return largest
