"""The rules of "Copies in doubt" whose breach would show only after several further faults."""

from etcdmeta.copies import pull_plans
from etcdmeta.copies.start_count import StartCount
from etcdmeta.replication.doubts import Doubts
from etcdmeta.replication.gate import Gate, _Use
from etcdmeta.replication.gate_doubts import GateDoubts
from tests.simulation.probes import observe, require
from tests.simulation.world.storage import RowsOnDisk


class DoubtChecks:
    def __init__(self, cluster, checker):
        self._cluster, self._start_revisions = cluster, {}
        self._checker, self._list_losses = checker, checker.setbacks.list_unrepaired
        self._uncounted = set()
        """The gates that have confirmed a write since they last raised their count of starts."""
        observe(GateDoubts, "__init__", self._note_start)
        observe(pull_plans, "_adds_nothing", self._check_answer)
        observe(Doubts, "end", self._check_end)
        observe(GateDoubts, "renew", self._check_time)
        observe(GateDoubts, "list_written", _check_list)
        observe(Gate, "_leave", self._note_write)
        observe(Gate, "count_start", self._note_count)
        observe(RowsOnDisk, "merge", self._excuse_outdated_write)
        observe(StartCount, "step", self._check_raise)
        observe(StartCount, "prove_stop", self._check_proof)

    def _note_start(self, node, *_):
        self._start_revisions[node] = self._cluster.snapshot.revision

    def _check_answer(self, node, snapshot, shard, _owner, partner, _question):
        if (yield):
            _, answered_at, _ = snapshot.tables.starts[partner.node_id]
            spares = f"{node.copy(shard.id)} spares the pull from node {partner.node_id}"
            require(answered_at > self._start_revisions[node], f"{spares} by an answer from before its start")

    def _check_end(self, _node, _doubts, copy):
        yield
        if self._checker.setbacks.open:
            self._checker.check_shard(copy.shard_id)

    def _excuse_outdated_write(self, node, _storage, shard_id, rows):
        """An image also has an older floor. By an old cache, its gate admits a write that misses a newer copy."""
        writes = [ticket for use, ticket in node.program._gate._inside.get(shard_id, ()) if use is _Use.WRITE]
        if node.has_had_older_image and any(ticket.token < node.copy(shard_id).export_token for ticket in writes):
            injury = self._checker.open_injury(shard_id)
            injury.times[node.id] |= {row.time for row in rows}
            injury.may_lack_rows = True
            self._checker.figures["writes below a lost floor"] += 1

    def _check_time(self, node, keeper):
        """After a further crash, the node asks only for the writes since this time."""
        before = keeper.doubts.since
        losses = self._list_losses(node)
        yield
        if losses and losses == self._list_losses(node):
            require(keeper.doubts.since <= before, f"{node.name} renews the time of its disk, which lacks points")

    def _note_write(self, _node, gate, use, _ticket, has_succeeded):
        counted = gate._file.starts
        yield
        if use is _Use.WRITE and has_succeeded and gate._file.starts == counted:
            self._uncounted.add(gate)

    def _note_count(self, _node, gate, _snapshot):
        yield
        self._uncounted.discard(gate)

    def _check_raise(self, node, job):
        is_due, before = job._gate in self._uncounted and job._uncommitted is None, job._gate._file.starts
        yield
        require(not is_due or job._gate._file.starts > before, f"{node.name} has stored rows, and keeps its count")

    def _check_proof(self, node, job):
        was_running = node.read_gate().get("doubt_from") is not None
        yield
        if was_running and node.read_gate().get("doubt_from") is None:
            proves = f"{node.name} leaves the proof of an orderly stop"
            require(job._gate not in self._uncounted, f"{proves} without a count of its last writes")
            require(not self._list_losses(node), f"{proves}, although it lacks what an image has taken")


def _check_list(node, _keeper, since):
    written = {shard_id for shard_id, at in node.written_at.items() if at >= since}
    listed = yield
    left_out = set() if listed is None else written.intersection(node.written_at) - listed
    require(not left_out, f"{node.name} does not say that it has lately written the shards {sorted(left_out)}")


def check_note(copy, at):
    """A write that has passed the gate at this time may outlast a power failure, and so must its note."""
    node = copy.node
    note = node.disk.read_synced(node.shards / "gate.written" / str(copy.shard_id))
    until = max(int(note or 0), node.read_synced_gate().get("noted_from") or 0)
    require(until >= at, f"{copy} takes a write, but a power failure could lose the note of that")
