"""A tombstone travels like a point, so it takes the place of the point in the model of live writes.

There, `State.has` now says which nodes have the tombstone, and damage of "the point" is damage of the tombstones' file.
The exceptions stay the same: an accepted loss, and a fault without a trace, until the tombstone is shared again.
"""

from typing import NamedTuple

from tests.replication import model

INHERITED = {
    "tombstones go to copying owners": "writes to copying owners",
    "tombstones mark owners": "marks",
    "tombstones pass the gate": "floor",
    "fetches pass the gate": "export waits for writes",
    "copies keep own tombstones": "merge",
    "fetches check the file": "exports check rows",
    "hand-over without rows": "hand-over",
}
"""Each ingredient that is a rule for points applied to tombstones, with the name of that rule."""


class Setting(NamedTuple):
    """The bounds of a search, and the ingredient that it leaves out. Without faults, it has restores and lost disks."""

    nodes: int = 2
    attempts: int = 1
    faults: int = 0
    begins_acknowledged: bool = False
    without: str | None = None

    def first_clusters(self):
        make_states = model.acknowledged_states if self.begins_acknowledged else model.first_states
        return [cluster._replace(faults_left=self.faults) for cluster in make_states(self.nodes)]


AFTER_A_FAULT = Setting(faults=1, begins_acknowledged=True)


class Tombstones(NamedTuple):
    cluster: model.State
    unreadable: frozenset = frozenset()
    """The nodes whose file of tombstones is missing or has changed."""

    def is_guaranteed(self):
        return self.cluster.is_acknowledged and not self.cluster.may_be_incomplete

    def is_forgotten(self):
        cluster = self.cluster
        return cluster.is_acknowledged and not any(cluster.has) and not cluster.may_be_gone


def steps(before, setting):
    inherited = INHERITED.get(setting.without)
    for step, cluster in model.steps(before.cluster, setting.attempts, inherited, has_damage=setting.faults > 0):
        after = Tombstones(cluster, find_unreadable(step, before.unreadable))
        yield step, leave_out(setting.without, step, before, after)


def find_unreadable(step, unreadable):
    match step:
        case "damage the point" | "store in a damaged part", n:
            return unreadable | {n}
        case "salvage" | "accept the loss" | "drop", n:
            return unreadable - {n}
    return unreadable


def leave_out(ingredient, step, before, after):
    """The result of a step if an ingredient is missing."""
    match ingredient, step:
        case (
            ("copies bring tombstones", ("install", _))
            | ("merges bring tombstones", ("restore",))
            | ("shares bring tombstones", ("send", _))
        ):
            return after._replace(cluster=after.cluster._replace(has=before.cluster.has))
        case "healing keeps tombstones", ("salvage" | "accept the loss", n):
            return after._replace(cluster=after.cluster.set(n, has=False))
        case "a lost tombstone is damage", ("damage the point", n):
            return before._replace(cluster=after.cluster.set(n, damage=model.SOUND))
    return after
