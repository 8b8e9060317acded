"""One fault in one file of a reference node loses no point, spreads to nobody, and heals or names what to do.

Each cell has the victim and the other owner. After the fault come reads and writes. If it has hit a shard or the gate,
the victim is then drained to a spare node, and the other owner is away during a repair. So at the end, neither original
file exists.
"""

import json
from typing import NamedTuple

import pytest

from tests.damage import faults
from tests.damage.checked_shards import CheckedShard
from tests.damage.faults import FAULTS, OLDER_VERSION
from tests.damage.reference_node import ReferenceNode
from tests.sizes import soak

pytestmark = pytest.mark.long

FILES = ("shard", "gate", "identity", "cache")


class Cell(NamedTuple):
    file: str
    fault: str
    is_running: bool

    @property
    def can_affect_moves(self):
        """Only the start of a node reads the identity and the cache."""
        return self.file in ("shard", "gate")

    def __str__(self):
        return f"{self.file}-{self.fault.replace(' ', '_')}-{'running' if self.is_running else 'stopped'}"


CELLS = [Cell(file, fault, is_running) for file in FILES for fault in FAULTS for is_running in (False, True)]
CELLS_OF_CI = {
    # Each fault in a shard, and each other file at both moments. The gate also with the one fault that lets it start.
    *(Cell("shard", fault, is_running=number % 2 == 0) for number, fault in enumerate(FAULTS)),
    Cell("gate", "deleted", is_running=False),
    Cell("gate", "changed byte", is_running=True),
    Cell("gate", OLDER_VERSION, is_running=False),
    Cell("identity", "emptied", is_running=False),
    Cell("identity", "deleted", is_running=True),
    Cell("cache", "block of zeros", is_running=False),
    Cell("cache", "read errors", is_running=True),
}


@pytest.mark.parametrize("cell", [cell if cell in CELLS_OF_CI else soak(cell) for cell in CELLS], ids=str)
def test_cell(cell, cluster, rng):
    Trial(cell, cluster, rng).run()


class Trial:
    """The steps of one cell.

    It matters what touches a damaged shard first. So the row of the shard has three: one is read first, one is written
    first, and one is moved first.
    """

    def __init__(self, cell, cluster, rng):
        self.cell, self.cluster, self.rng = cell, cluster, rng
        self.victim, self.other = ReferenceNode(cluster), ReferenceNode(cluster)
        names = ("read_first", "written_first", "moved_first") if cell.file == "shard" else ("read_first",)
        self.shards = [CheckedShard(cluster, name) for name in names]
        self.spare = ReferenceNode(cluster) if cell.can_affect_moves else None
        self.leaves_no_trace = (cell.file, cell.fault) == ("shard", OLDER_VERSION)
        self.hit = []
        """The shards whose rows the fault has touched. Zeros can fall into an unused page."""

    def run(self):
        older = self.fill()
        if not self.cell.is_running:
            self.victim.stop()
        self.inflict(older)
        self.hit = [shard for shard in self.shards if self.victim.stored(shard) != shard.acknowledged]
        if not self.cell.is_running:
            self.start_victim()
        self.read_and_write()
        if self.cell.can_affect_moves:
            self.move()
            self.repair()
        if self.cell.is_running and self.cell.file != "shard":
            self.victim.restart()  # only a start reads these files
        self.check_end()

    def paths(self):
        victim = self.victim
        own_files = {"gate": victim.gate_file, "identity": victim.identity_file, "cache": victim.cache_file}
        return (
            [victim.file(shard) for shard in self.shards] if self.cell.file == "shard" else [own_files[self.cell.file]]
        )

    def fill(self):
        """Returns an older content for each of the `paths`. The shards have gained and replaced values since."""
        for shard in self.shards:
            shard.write(self.victim, range(0, 100, 2))
        if self.cell.fault == OLDER_VERSION and self.cell.file != "shard":
            self.victim.stop()
            older = [self.read_older_version(path) for path in self.paths()]
            self.victim.start()
        else:
            older = [path.read_bytes() for path in self.paths()]
        for shard in self.shards:
            shard.write(self.other, range(0, 100, 3))
        return older

    def read_older_version(self, path):
        if self.cell.file != "identity":
            return path.read_bytes()
        # The identity has had only one other content: from before the node joined.
        return json.dumps(json.loads(path.read_bytes()) | {"nodeId": "0", "clusterId": "0", "cluster": ""}).encode()

    def inflict(self, older):
        for shard, path, content in zip(self.shards, self.paths(), older, strict=True):
            if (self.cell.file, self.cell.fault) == ("shard", "changed byte"):
                # Many bytes of a shard's file are unused. test_changed_bytes.py has random ones.
                shard.change_value(self.victim, 51, self.rng)
            else:
                faults.inflict(self.cell.fault, path, self.rng, content)

    def start_victim(self):
        if self.cell.file != "gate" or self.cell.fault == OLDER_VERSION:
            self.victim.start()
            return
        refusal = self.victim.fail_to_start()
        assert refusal.code != 0
        assert 'start once with --shard-files "lost"' in refusal.text, refusal.text
        self.victim.start(shard_files="lost")

    def read_and_write(self):
        self.shards[0].check_reads(may_be_incomplete=self.leaves_no_trace)
        for shard in self.shards[:2]:
            shard.write(self.victim, range(1, 120, 20))
            shard.write(self.spare or self.other, range(0, 120, 20))
            self.check(shard)
        for shard in self.shards[:2] if not self.leaves_no_trace else ():
            shard.wait_until_complete_on(self.victim, self.other)
            if shard in self.hit:
                assert "damaged" in (explanation := shard.explain()), f"the history lacks the damage: {explanation}"

    def move(self):
        self.cluster.do(f"node drain {self.victim.id} --yes")
        for shard in self.shards:
            shard.wait_until_served_by(self.other, self.spare)
            self.check(shard)
        self.cluster.do(f"node undrain {self.victim.id}")

    def repair(self):
        self.other.stop()
        self.cluster.do("shard repair --yes")
        for shard in self.shards:
            shard.wait_until_served_by(self.victim, self.spare)
            shard.write(self.victim, range(120, 125))
            self.check(shard)
        self.other.start()

    def check(self, shard):
        shard.check_reads(may_be_incomplete=self.leaves_no_trace)
        shard.check_disks(damaged=self.victim)

    def check_end(self):
        """Even a fault without a trace has healed, because the other owner has handed over before it deleted."""
        for shard in self.shards:
            if self.cell.can_affect_moves:
                shard.wait_until_deleted_on(self.other)
            shard.check_disks()
            shard.wait_until_complete_on(self.victim, self.spare or self.other)
            shard.check_reads()
