"""One fault in one file of a reference node loses no point, spreads to nobody, and heals or names what to do.

Each cell has the victim and the other owner. After the fault come reads and writes. If it has hit a shard or the gate,
the victim is then drained to a spare node, and the other owner is away during a repair. So at the end, neither original
file exists.

All shards are Parquet files, except the victim's in the cells of SQLite. If that node is stopped for the fault, it
starts again as after an upgrade, and so heals into Parquet files.

In the cells of tombstones, the victim has not erased the last deletion yet, so only its tombstone hides these points.

In the cells of blocks, the victim has tiny files. Only a file of a finished block has rows that its damage can cost.

In the cells of saved digests, each of the two nodes misses a late point in turn, and must get it by catching up.
"""

import json
import math
import os
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.node import Selection
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.storage import Storage
from tests.damage import faults, shard_faults
from tests.damage.checked_shards import CheckedShard, time_of
from tests.damage.faults import FAULTS, OLDER_VERSION
from tests.damage.reference_node import ReferenceNode
from tests.damage.shard_faults import BLOCK_FILES, SHARD_FILES
from tests.rigs.digests import MIN_SHARD_BYTES, QUIET_SECONDS, wait_for_digests
from tests.rigs.waiting import wait_until
from tests.sizes import soak

pytestmark = pytest.mark.long

TOMBSTONE_FILES = ("tombstones", "erased")
DIGEST_FILES = ("digests", "lock")
FILES = (*SHARD_FILES, *BLOCK_FILES, *TOMBSTONE_FILES, *DIGEST_FILES, "gate", "identity", "cache")


class Cell(NamedTuple):
    file: str
    fault: str
    is_running: bool

    @property
    def is_in_shard(self):
        return self.file in (*SHARD_FILES, *TOMBSTONE_FILES)

    @property
    def can_affect_moves(self):
        """Only the start of a node reads the identity and the cache."""
        return self.is_in_shard or self.file == "gate"

    def __str__(self):
        return f"{self.file}-{self.fault}-{'running' if self.is_running else 'stopped'}".replace(" ", "_")


CELLS = [Cell(file, fault, is_running) for file in FILES for fault in FAULTS for is_running in (False, True)]
# The link that stands for read errors is refused as the lock for another reason: it might lead out of the directory.
CELLS = [cell for cell in CELLS if (cell.file, cell.fault) != ("lock", "read errors")]
CELLS_OF_CI = {
    # These have each fault and each file. The two files of tombstones count as one, and so do those for digests.
    Cell("parquet", "block of zeros", is_running=False),
    Cell("block", "changed byte", is_running=True),
    Cell("index", OLDER_VERSION, is_running=False),
    Cell("unfinished block", "changed byte", is_running=True),
    Cell("list", "emptied", is_running=True),
    Cell("journal", "cut in half", is_running=True),
    Cell("sqlite", "changed byte", is_running=True),
    Cell("tombstones", OLDER_VERSION, is_running=False),
    Cell("digests", OLDER_VERSION, is_running=False),
    Cell("gate", "deleted", is_running=False),
    Cell("identity", "cut in half", is_running=False),
    Cell("cache", "read errors", is_running=True),
}


@pytest.mark.parametrize("cell", [cell if cell in CELLS_OF_CI else soak(cell) for cell in CELLS], ids=str)
def test_cell(cell, cluster, rng, monkeypatch):
    if cell.file in DIGEST_FILES:
        monkeypatch.setattr(MIN_SHARD_BYTES, 0)
        DigestTrial(cell, cluster, rng).run()
        return
    if cell.file in BLOCK_FILES:
        monkeypatch.setattr("etcdmeta.reference.parquet.open_shard._QUIET_SECONDS", math.inf)
        BlockTrial(cell, cluster, rng).run()
        return
    kind = TombstoneTrial if cell.file in TOMBSTONE_FILES else Trial
    kind(cell, cluster, rng).run()


class Trial:
    """The steps of one cell.

    It matters what touches a damaged shard first. So a cell of a shard has three: one is read first, one is written
    first, and one is moved first.
    """

    def __init__(self, cell, cluster, rng):
        self.cell, self.cluster, self.rng = cell, cluster, rng
        self.victim = ReferenceNode(cluster, Storage if cell.file == "sqlite" else ParquetStorage)
        self.other = ReferenceNode(cluster)
        names = ("read_first", "written_first", "moved_first") if cell.is_in_shard else ("read_first",)
        self.shards = [CheckedShard(cluster, name) for name in names]
        self.spare = ReferenceNode(cluster) if cell.can_affect_moves else None
        self.leaves_no_trace = shard_faults.leaves_no_trace(cell.file, cell.fault)
        self.hit = []
        """The shards whose rows the fault has touched. Zeros can fall into an unused page."""

    def run(self):
        older = self.fill()
        if not self.cell.is_running:
            self.victim.stop()
        self.inflict(older)
        self.hit = self.find_hit()
        if not self.cell.is_running:
            self.start_victim()
        self.read_and_write()
        if self.cell.can_affect_moves:
            self.move()
            self.repair()
        if self.cell.is_running and not self.cell.is_in_shard:
            self.victim.restart()  # only a start reads these files
        self.check_end()

    def find_hit(self):
        return [shard for shard in self.shards if self.victim.stored(shard) != shard.acknowledged]

    def own_file(self):
        """For a cell that is not in a shard."""
        victim = self.victim
        return {"gate": victim.gate_file, "identity": victim.identity_file, "cache": victim.cache_file}[self.cell.file]

    def fill(self):
        """Returns what `inflict` may put back. The shards have gained and replaced values since."""
        for shard in self.shards:
            shard.write(self.victim, range(0, 100, 2))
        older = None
        if self.cell.is_in_shard:
            older = {shard: shard_faults.take_image(self.victim.path(shard)) for shard in self.shards}
        elif self.cell.fault == OLDER_VERSION:
            self.victim.stop()
            older = self.read_older_version(self.own_file())
            self.victim.start()
        for shard in self.shards:
            shard.write(self.other, range(0, 100, 3))
        return older

    def read_older_version(self, path):
        if self.cell.file != "identity":
            return path.read_bytes()
        # The identity has had only one other content: from before the node joined.
        return json.dumps(json.loads(path.read_bytes()) | {"nodeId": "0", "clusterId": "0", "cluster": ""}).encode()

    def inflict(self, older):
        cell = self.cell
        if not cell.is_in_shard:
            faults.inflict(cell.fault, self.own_file(), self.rng, older)
            return
        for shard in self.shards:
            if (cell.file, cell.fault) == ("sqlite", "changed byte"):
                # Many bytes of a SQLite file are unused. test_changed_bytes.py has random ones.
                shard.change_value(self.victim, 51, self.rng)
            else:
                shard_faults.inflict(cell.file, cell.fault, self.victim.path(shard), self.rng, older[shard])

    def start_victim(self):
        if self.cell.file != "gate" or self.cell.fault == OLDER_VERSION:
            self.victim.start(ParquetStorage)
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


class TombstoneTrial(Trial):
    """The fault hits a file of each shard in ``gate.tombstones`` or ``gate.erased``."""

    ERASED, HIDDEN, LATER = range(4, 10), range(24, 30), range(44, 50)
    """The points of three deletions. The last one follows the fault."""

    def path(self, shard):
        return self.victim.database.storage.folder / f"gate.{self.cell.file}" / str(shard.id)

    def fill(self):
        def fail(*_):
            raise OSError("no erasure before the fault")

        for shard in self.shards:
            shard.write(self.victim, range(0, 100, 2))
            shard.delete(self.victim, self.ERASED)
        older = {shard: self.path(shard).read_bytes() for shard in self.shards}
        self.victim.database.storage.erase_rows = fail
        for shard in self.shards:
            shard.delete(self.other, self.HIDDEN)
            assert shard.has_deleted_values(self.victim)
        return older

    def inflict(self, older):
        for shard in self.shards:
            faults.inflict(self.cell.fault, self.path(shard), self.rng, older[shard])

    def find_hit(self):
        return self.shards if self.cell.file == "tombstones" else []

    def read_and_write(self):
        read_first, written_first, _ = self.shards
        read_first.check_reads()
        vars(self.victim.database.storage).pop("erase_rows", None)
        written_first.delete(self.other, self.LATER)
        written_first.check_reads()
        wait_until(lambda: not read_first.delete(self.other, self.HIDDEN, dry_run=True).remaining, read_first.explain)
        assert not read_first.has_deleted_values(self.victim), "a dry run has listed no files"
        super().read_and_write()

    def check_end(self):
        """The last owners have got both tombstones, which alone keep out a late write."""
        super().check_end()
        for shard in self.shards:
            for node in (self.victim, self.spare):
                kept = TombstoneFile(node.database.storage.folder, shard.id)
                assert not kept.damage
                assert {time_of(self.ERASED.start), time_of(self.HIDDEN.start)} <= {each.start for each in kept.all}


class DigestTrial:
    """The fault hits ``gate.digests``, or the agent's ``lock``, which has the token of that file."""

    POINTS = range(0, 5000, 1000)
    """Each is in a window of its own."""

    def __init__(self, cell, cluster, rng):
        cluster.times = replace(cluster.times, quiet_window=QUIET_SECONDS)
        self.cell, self.rng = cell, rng
        self.victim, self.other = ReferenceNode(cluster), ReferenceNode(cluster)
        self.shard = CheckedShard(cluster, "late")
        self.path = self.victim.folder / {"digests": "shards/gate.digests", "lock": "agent/lock"}[cell.file]

    def run(self):
        victim, other, shard = self.victim, self.other, self.shard
        shard.write(victim, self.POINTS)
        self.wait_for_digests(victim, other)
        older = self.path.read_bytes()
        if self.cell.file == "lock":
            victim.restart()  # Only a start changes that file.
        other.stop()
        shard.write(victim, [1001])
        if not self.cell.is_running:
            victim.stop()
        faults.inflict(self.cell.fault, self.path, self.rng, older)
        if self.cell.is_running:
            shard.write(victim, [2001])
        victim.restart()
        self.catch_up(other)
        victim.stop()
        shard.write(other, [3001])
        self.catch_up(victim)

    def catch_up(self, node):
        node.start()
        self.shard.wait_until_served_by(self.victim, self.other)
        assert node.stored(self.shard) == self.shard.acknowledged
        self.wait_for_digests(self.victim, self.other)

    def wait_for_digests(self, *nodes):
        wait_for_digests([node.database.storage.folder for node in nodes], self.shard.id, len(self.POINTS))


class SmallFiles(ParquetStorage):
    """Sixteen points nearly fill a file. It can hold a block back that it has begun."""

    file_bytes = 4500
    is_holding = False
    has_held = False
    """Before that, a step may still be writing the files of the block."""

    def take_compaction_step(self, shard_id):
        if self.is_holding and self.list_unfinished(shard_id):
            self.has_held = True
            return False
        return super().take_compaction_step(shard_id)

    def list_unfinished(self, shard_id):
        with suppress(FileNotFoundError):  # The node deletes the folder after a merge, also while it is listed.
            return sorted(self.temporary_path(shard_id).rglob("*.parquet*"))
        return []


class BlockTrial:
    """The fault hits one of `BLOCK_FILES`. These never change, so an older version is another file's content."""

    def __init__(self, cell, cluster, rng):
        cluster.times = replace(cluster.times, file_search=0.05)
        self.cell, self.rng = cell, rng
        self.victim, self.other = ReferenceNode(cluster, SmallFiles), ReferenceNode(cluster)
        self.shard = CheckedShard(cluster, "blocks")

    def run(self):
        victim, shard = self.victim, self.shard
        victim.database.storage.is_holding = self.cell.file == "unfinished block"
        shard.write_parts(victim, range(0, 8 * 16, 16))
        wait_until(self.list_targets)
        if not self.cell.is_running:
            victim.stop()
        path = self.rng.choice(self.list_targets())
        faults.inflict(self.cell.fault, path, self.rng, older=self.other.file(shard).read_bytes())
        victim.database.storage.is_holding = False
        if not self.cell.is_running:
            victim.start()
        for node in (victim, self.other):
            selected = node.database.read(shard.database, selection=Selection(tags={"host": "a"}))
            assert {tuple(row.key): row.value for row in selected} == shard.acknowledged
        shard.check_reads()
        shard.write(victim, [1000])
        wait_until(lambda: not os.path.lexists(path) or self.cell.file == "unfinished block")
        shard.wait_until_complete_on(victim, self.other)
        if self.cell.file != "block":  # A new copy arrives in one file.
            wait_until(self.list_blocks)
        shard.check_reads()
        shard.check_disks()
        assert ("damaged" in shard.explain()) == (self.cell.file == "block"), shard.explain()

    def list_blocks(self):
        with suppress(ShardDamaged):  # It may be healing.
            listed = ShardFolder(self.victim.path(self.shard), self.shard.id).file_list
            return [block for block in listed.blocks if len(block.files) > 1]
        return []

    def list_targets(self):
        if self.cell.file == "unfinished block":
            storage = self.victim.database.storage
            return storage.list_unfinished(self.shard.id) if storage.has_held else []
        blocks = self.list_blocks()
        if self.cell.file == "index":
            names = [block.index for block in blocks]
        else:
            names = [file.name for block in blocks for file in block.files]
        paths = [self.victim.path(self.shard) / name for name in names]
        return paths if all(path.exists() for path in paths) else []  # They get their names after the list has them.
