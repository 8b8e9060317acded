"""The kinds of damage, and the order in which a run causes them."""

import random
from typing import NamedTuple

from tests.damage.faults import FAULTS

FILES_BY_LANE = {"shard-file": ("shard",), "gate-file": ("gate",), "agent-file": ("identity", "cache")}


class Cell(NamedTuple):
    """As in the table of tests/damage."""

    file: str
    fault: str
    is_running: bool


class Deck:
    """Deals all cells of some files in a random order before it begins again. It lasts for all rounds of a run."""

    def __init__(self, files, seed):
        self._all = [
            Cell(file, fault, is_running) for file in files for fault in FAULTS for is_running in (False, True)
        ]
        if "shard" in files:  # what a changed byte does depends most on its place
            self._all += 2 * [cell for cell in self._all if cell.fault == "changed byte"]
        self._dice = random.Random(f"{seed} {files}")
        self._left = []

    def top(self):
        """The same cell until `discard`, so that none is skipped when a round ends."""
        if not self._left:
            self._left = self._dice.sample(self._all, len(self._all))
        return self._left[-1]

    def discard(self):
        self._left.pop()


def make_decks(seed):
    """By the name of the lane."""
    return {lane: Deck(files, seed) for lane, files in FILES_BY_LANE.items()}


def format_cells(counts):
    """The lines of a table, with a column for each file."""
    files = [file for files in FILES_BY_LANE.values() for file in files]
    lines = [f"{'stopped+running':16}" + "".join(f"{file:>10}" for file in files)]
    for fault in FAULTS:
        sums = (f"{counts[Cell(file, fault, False)]}+{counts[Cell(file, fault, True)]}" for file in files)
        lines.append(f"{fault:16}" + "".join(f"{text:>10}" for text in sums))
    return lines
