"""What must hold inside a node whenever one of its threads has run: for its gate, turns, shards and digests."""

from collections import Counter
from operator import attrgetter

from etcdmeta.cache.state import FollowerState
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.model.restore_doubts import FILES_GONE
from etcdmeta.node.storage.shard_state import Presence, ShardState
from etcdmeta.replication.gate import _EXCLUSIVE, OLD_DISK, _is_pull, _Use
from tests.simulation.digests import DigestInvariant
from tests.simulation.world.scheduler import scheduler

_summarise = attrgetter("files.presence", "files.has_failed", "tombstones", "salvage", "merges", "has_files_aside")
_UNUSED = _summarise(ShardState())


class Invariants:
    """For one `Node`. What it remembers of the gate also holds across restarts."""

    def __init__(self, node):
        self._node = node
        self._epoch, self._floor = None, 0
        self._export_tokens = Counter()
        self._local = None
        self._summaries = {}
        self._had_turns = set()
        self._digests = DigestInvariant(node)

    def check(self):
        program = self._node.program
        if program is None or program._serving is None:
            return
        gate, local = program._gate, program._serving.shards._shards
        if local is not self._local:
            self._local, self._summaries = local, {}
            # The jobs begin before the node serves, so their first turns can have ended before the first check.
            self._had_turns = set(local._catalog._states)
        try:
            self._check_gate(gate)
            self._digests.check(local.digests.saved)
            if not local._calls._is_closed:  # A shutdown ends the turns of calls that are still running.
                check_turns(local._calls._turns, self._node.storage.calls)
                self._check_states(gate, local._catalog, local._calls._turns)
        except AssertionError as broken:
            scheduler.findings.append(f"node {self._node.id} breaks an invariant: {broken}")

    def _check_gate(self, gate):
        floor = gate._floor.generation
        if gate._floor.epoch != self._epoch:
            self._epoch, self._floor = gate._floor.epoch, 0
        assert floor >= self._floor, f"the gate's floor has fallen from {self._floor} to {floor}"
        if floor > self._floor:
            synced = self._node.read_synced_gate().get("generation", 0)
            assert synced >= floor, f"a power failure could lose the gate's floor {floor}"
        self._floor = floor
        for shard_id, inside in gate._inside.items():
            for use, ticket in inside:
                assert use not in _EXCLUSIVE or len(inside) == 1, f"a removal of shard {shard_id} is not alone"
                if use is _Use.EXPORT and not _is_pull(ticket):
                    key = ticket.epoch, shard_id
                    self._export_tokens[key] = max(self._export_tokens[key], ticket.token)
            for use, ticket in inside:
                is_outdated = use is _Use.WRITE and ticket.token < self._export_tokens[ticket.epoch, shard_id]
                assert not is_outdated, f"shard {shard_id} was exported, and takes a write that misses the new copy"
        for shard_id, reason in gate.damaged_shards().items():
            if reason == OLD_DISK and self._node.has_had_older_image:
                continue
            if reason == FILES_GONE:  # If that is wrong, reads of the shard keep failing.
                continue
            assert shard_id in self._node.injured_shards, f"shard {shard_id} is intact, but counts as damaged: {reason}"

    def _check_states(self, gate, catalog, turns):
        """A state may be half changed during its shard's turn, and must not change at all outside of one."""
        for shard_id in self._had_turns.difference(turns._running):
            state = catalog.peek(shard_id)
            if _summarise(state) != self._summaries.get(shard_id):
                self._check_state(gate, catalog, shard_id, state)
            self._summaries[shard_id] = _summarise(state)
        self._had_turns = set(turns._running)
        for shard_id, state in catalog._states.items():
            is_unchanged = _summarise(state) == self._summaries.get(shard_id, _UNUSED)
            assert is_unchanged or shard_id in turns._running, f"the state of shard {shard_id} changed without a turn"

    def _check_state(self, gate, catalog, shard_id, state):
        files, name = state.files, f"shard {shard_id}"
        if files.has_failed:
            assert shard_id in gate.damaged_shards(), f"{name} has failed, but the gate does not know that"
        if files.presence is Presence.HAS_ROWS:
            marker = self._node.disk.read_synced(catalog.recorded.file(shard_id))
            assert marker is not None, f"{name} has rows, but a power failure could lose the record of that"
        if shard_id in self._node.injured_shards:
            return
        rows = self._node.stored.rows.get(shard_id)
        if files.is_open:
            assert rows is not None, f"{name} is open, but the storage does not have it"
        if files.presence is Presence.HAS_ROWS:
            assert rows, f"{name} is empty, but would count as damaged for that"


def check_turns(turns, calls):
    """``calls``: the shard of each running call of the storage."""
    assert len(turns._running) <= turns._limit, "too many calls have a turn"
    for shard_id in calls:
        assert shard_id in turns._running, f"a call for shard {shard_id} runs without a turn"
        assert calls.count(shard_id) == 1, f"two calls for shard {shard_id} overlap"
    waiting_writes = 0
    for shard_id, queue in turns._queues.items():
        waiters = [*queue.of_clients, *queue.of_background]
        assert waiters, f"shard {shard_id} has an empty queue"
        assert not any(waiter.turn.done() for waiter in waiters), f"a call for shard {shard_id} waits after its turn"
        waiting_writes += sum(waiter.purpose is Purpose.WRITE for waiter in waiters)
        is_free = shard_id not in turns._running and len(turns._running) < turns._limit
        all_yield = turns._waiting_writes and not queue.of_clients and not any(waiter.is_due for waiter in waiters)
        assert all_yield or not is_free, f"a call waits although shard {shard_id} is free"
    assert waiting_writes == turns._waiting_writes, "the count of waiting writes is wrong"


def find_unfinished(node):
    """Yields what a node at rest must not have. A request that never left would block its shard sooner or later."""
    if not node.is_ready:
        yield f"node {node.id} is not ready"
        return
    if (state := node.program.store.freshness().state) is not FollowerState.LIVE:
        yield f"the cache of node {node.id} is {state}"
    failed = node.program._serving.shards._shards._catalog.find_failed()
    for shard_id in failed.difference(node.program._gate.damaged_shards()):
        yield f"shard {shard_id} has failed on node {node.id}, but the gate does not know that"
    for shard_id in node.program._gate._inside:
        yield f"a request for shard {shard_id} is inside the gate of node {node.id}"
    for shard_id in node.program._serving.shards._shards._calls._turns._running:
        yield f"a call for shard {shard_id} has its turn on node {node.id}"
    if node.program._intake.backlogs.bytes:
        yield f"a write is in the intake of node {node.id}"
