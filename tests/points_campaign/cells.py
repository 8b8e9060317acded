"""The kinds of damage, and the order in which a run causes them."""

import random
from typing import NamedTuple

from tests.damage.faults import FAULTS
from tests.damage.shard_faults import SHARD_FILES
from tests.points_campaign.foreign_block import FOREIGN_BLOCK, REPLACED_FILES
from tests.points_campaign.tombstone_files import TOMBSTONES

FILES_BY_LANE = {
    "shard-file": SHARD_FILES,
    "tombstone-file": (TOMBSTONES,),
    "gate-file": ("gate",),
    "agent-file": ("identity", "cache"),
}
_UNDER_A_READER = ("deleted", "emptied", "cut in half", "block of zeros")


class Cell(NamedTuple):
    """As in the table of tests/damage."""

    file: str
    fault: str
    is_running: bool


class Deck:
    """Deals all its cells in a random order before it begins again. It lasts for all rounds of a run."""

    def __init__(self, cells, seed):
        self._all = cells
        self._dice = random.Random(seed)
        self._left = []

    def top(self):
        """The same cell until `discard` or `postpone`, so that none is skipped when a round ends."""
        if not self._left:
            self._left = self._dice.sample(self._all, len(self._all))
        return self._left[-1]

    def discard(self):
        self._left.pop()

    def postpone(self):
        """For a cell that has no victim now, for example while the node with SQLite files is drained."""
        self._left.insert(0, self._left.pop())


def make_decks(seed):
    """By the name of the lane."""
    cells = {lane: _combine(files, FAULTS) for lane, files in FILES_BY_LANE.items()}
    cells["shard-file"] += _combine(["sqlite"], ["changed byte"])  # what it does depends most on its place
    cells["foreign-block"] = _combine(REPLACED_FILES, [FOREIGN_BLOCK])
    cells["stalled-reader"] = [cell for cell in _combine(SHARD_FILES, _UNDER_A_READER) if cell.is_running]
    return {lane: Deck(cells[lane], f"{seed} {lane}") for lane in cells}


def _combine(files, faults):
    return [Cell(file, fault, is_running) for file in files for fault in faults for is_running in (False, True)]


def format_cells(counts):
    """The lines of a table, with a column for each file."""
    files = [file for files in FILES_BY_LANE.values() for file in files]
    lines = [f"{'stopped+running':16}" + "".join(f"{file:>10}" for file in files)]
    for fault in (*FAULTS, FOREIGN_BLOCK):
        sums = (f"{counts[Cell(file, fault, False)]}+{counts[Cell(file, fault, True)]}" for file in files)
        lines.append(f"{fault:16}" + "".join(f"{text:>10}" for text in sums))
    return lines
