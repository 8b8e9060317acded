"""What an owner returns and keeps of a key that a tombstone covers.

The covered row may reach a node at any moment, and any number of times. That includes every late write, copy, merge,
share and hand-over. The rows of one node then do not depend on those of the others, so a state has only one node's.
A crash needs no step of its own: each step is durable, and the next one may never come.

Invariants:

- Once the deletion is acknowledged, no serving owner returns the covered row, and some disk has the tombstone.
- When the erasure has ended, the files lack the covered row, even as an overwritten one.
- A newer row stays.

If older files of rows are put back beside the current tombstones, queries and files are excepted until the next scan.
"""

from typing import NamedTuple

from tests.replication.deletion_model import tombstone
from tests.replication.deletion_model.tombstone import AFTER_A_FAULT, Setting, Tombstones
from tests.replication.model_search import search

INGREDIENTS = {
    "tombstones go to copying owners": Setting(),
    "tombstones mark owners": Setting(),
    "tombstones pass the gate": Setting(),
    "fetches pass the gate": Setting(),
    "copies bring tombstones": Setting(),
    "copies keep own tombstones": Setting(),
    "merges bring tombstones": Setting(),
    "scans hide covered rows": Setting(),
    "queries wait for the erasure": Setting(),
    "covered rows are not stored": Setting(),
    "no tombstone between check and store": Setting(),
    "marker after the erasure": Setting(),
    "erasure includes overwritten rows": Setting(),
    "erasure keeps newer rows": Setting(),
    "a lost tombstone is damage": AFTER_A_FAULT,
    "reads check the file": AFTER_A_FAULT,
    "fetches check the file": AFTER_A_FAULT,
    "healing keeps tombstones": AFTER_A_FAULT,
    "healing repeats the erasure": AFTER_A_FAULT,
    "a hidden row repeats the erasure": AFTER_A_FAULT,
    "shares bring tombstones": AFTER_A_FAULT,
    "hand-over without rows": AFTER_A_FAULT,
}
"""Each with a small setting in which it is needed."""


class Files(NamedTuple):
    has_covered: bool = False
    has_newer: bool = False
    has_confirmed_newer: bool = False
    is_storing_covered: bool = False
    """Whether the covered row has passed the check, and is not stored yet."""
    is_erased: bool = False
    """What the marker says."""
    are_put_back: bool = False


class State(NamedTuple):
    tombstones: Tombstones
    node: int
    files: Files

    @property
    def has_tombstone(self):
        return self.tombstones.cluster.has[self.node]

    @property
    def is_unreadable(self):
        return self.node in self.tombstones.unreadable

    def set(self, **values):
        return self._replace(files=self.files._replace(**values))


def arrival_steps(s, without):
    if s.is_unreadable:
        return
    if s.tombstones.cluster.is_acknowledged:
        yield ("store a newer row", s.node), s.set(has_newer=True, has_confirmed_newer=True)
    if not s.has_tombstone or without == "covered rows are not stored":
        if without == "no tombstone between check and store":
            yield ("check the covered row", s.node), s.set(is_storing_covered=True)
        else:
            yield ("store the covered row", s.node), s.set(has_covered=True)
    if s.files.is_storing_covered:
        yield ("store the covered row", s.node), s.set(has_covered=True, is_storing_covered=False)


def erasure_steps(s, without):
    files = s.files
    if not s.has_tombstone or files.is_erased:
        return
    is_overlooked = files.has_newer and without == "erasure includes overwritten rows"
    is_found = files.has_covered and not is_overlooked
    if is_found:
        has_newer = files.has_newer and without != "erasure keeps newer rows"
        yield ("erase", s.node), s.set(has_covered=False, has_newer=has_newer)
    if not is_found or without == "marker after the erasure":
        yield ("write the marker", s.node), s.set(is_erased=True)


def older_files_steps(s, without):
    if s.files.are_put_back:
        is_erased = without == "a hidden row repeats the erasure"
        yield ("scan", s.node), s.set(are_put_back=False, is_erased=is_erased)
    elif s.files.is_erased:
        older = Files(has_covered=True, is_erased=True, are_put_back=True)
        yield ("put back older files", s.node), s._replace(files=older)


def apply_to_files(step, s, without):
    """What a step of the cluster does to the files of the watched node."""
    match step:
        case "drop" | "lose disk", s.node:
            return s._replace(files=Files())
        case "lose the point without a trace", s.node:
            return s._replace(files=Files(has_covered=True))
        case "salvage" | "accept the loss", s.node:
            # A salvage may recover a row from a part of the files that no scan has reached.
            is_erased = s.files.is_erased and without == "healing repeats the erasure"
            return s._replace(files=Files(has_covered=True, is_erased=is_erased))
    return s


def steps(s, setting):
    for step, tombstones in tombstone.steps(s.tombstones, setting):
        yield step, apply_to_files(step, State(tombstones, s.node, s.files), setting.without)
    yield from arrival_steps(s, setting.without)
    yield from erasure_steps(s, setting.without)
    if setting.faults:
        yield from older_files_steps(s, setting.without)


def would_answer(s, without):
    """The gate is no help here, because it lets reads of a damaged copy pass while no intact owner is live."""
    if s.is_unreadable and without != "reads check the file":
        return False
    return s.node in s.tombstones.cluster.serving()


def returns_covered_row(s, without):
    if not s.files.has_covered or s.files.has_newer:
        return False
    if not s.has_tombstone or without == "scans hide covered rows":
        return True
    queries_use_files = s.files.is_erased or without == "queries wait for the erasure"
    return queries_use_files and not s.files.are_put_back


def is_wrong(s, without):
    files = s.files
    is_back = s.tombstones.is_guaranteed() and would_answer(s, without) and returns_covered_row(s, without)
    stays_on_disk = files.is_erased and files.has_covered and not files.are_put_back
    is_newer_dropped = files.has_confirmed_newer and not files.has_newer
    return is_back or stays_on_disk or is_newer_dropped or s.tombstones.is_forgotten()


def check(setting):
    """At first every node has the covered row, so those that do not own the shard are former owners."""
    first = [
        State(Tombstones(cluster), node, Files(has_covered=True))
        for cluster in setting.first_clusters()
        for node in range(setting.nodes)
    ]
    return search(first, lambda s: steps(s, setting), lambda s: is_wrong(s, setting.without))
