"""A write that begins after the deletion was acknowledged, with a version that the tombstone covers.

Invariant: it is not acknowledged, because the tombstone would drop it. Its route may be from any earlier moment.
A write with a higher version is an ordinary point, and `covered_point` shows that the erasure keeps it.

One more exception is left out of the search: a shard's last copy takes writes although its tombstones are damaged.
"""

from typing import NamedTuple

from tests.replication import model
from tests.replication.deletion_model import tombstone
from tests.replication.deletion_model.tombstone import AFTER_A_FAULT, Setting, Tombstones
from tests.replication.model_search import search

INGREDIENTS = {
    "covered writes are refused": Setting(),
    "copies bring tombstones": Setting(begins_acknowledged=True),
    "send again after a copy": Setting(begins_acknowledged=True),
    "no writes after a drop": Setting(begins_acknowledged=True),
    "writes check the file": AFTER_A_FAULT,
}


class State(NamedTuple):
    tombstones: Tombstones
    round: model.Round | None = None
    serving: frozenset = frozenset()
    """The owners that serve in the route of the round."""
    emptied: frozenset = frozenset()
    """The owners in that route that have removed files since. Their floors show them that the route is outdated."""
    is_acknowledged: bool = False


def would_confirm(s, n, without):
    if n in s.emptied and without != "no writes after a drop":
        return False
    if n in s.tombstones.unreadable:
        return without == "writes check the file"
    return not s.tombstones.cluster.has[n] or without == "covered writes are refused"


def begin_round(s, routed, without):
    """An owner that has confirmed the write during its copy may not have had the tombstone yet."""
    serving = s.tombstones.cluster.serving()
    again = frozenset() if without == "send again after a copy" else serving - s.serving
    return State(s.tombstones, routed._replace(todo=routed.todo | again, stored=routed.stored - again), serving)


def write_steps(s, without):
    """A second router takes the usual steps. Only its round is kept, because the nodes' ``has`` is the tombstone."""
    cluster = s.tombstones.cluster
    for step, after in model.router_steps(cluster._replace(round=s.round, is_acknowledged=False), without=None):
        match step:
            case ("route",):
                yield ("route the write",), begin_round(s, after.round, without)
            case "admit", n if cluster.is_acknowledged and would_confirm(s, n, without):
                confirmed = s.round._replace(todo=s.round.todo - {n}, stored=s.round.stored | {n})
                yield ("confirm the write", n), s._replace(round=confirmed)
            case ("acknowledge",):
                yield ("acknowledge the write",), s._replace(is_acknowledged=True)


def steps(s, setting):
    for step, tombstones in tombstone.steps(s.tombstones, setting):
        match step:
            case _ if tombstones.cluster.may_be_incomplete:
                yield step, State(tombstones)  # The exceptions include each write that was routed before their end.
            case "drop" | "lose disk" | "begin salvage", n if s.round and n in s.round.todo:
                yield step, s._replace(tombstones=tombstones, emptied=s.emptied | {n})
            case _:
                yield step, s._replace(tombstones=tombstones)
    if not s.tombstones.cluster.may_be_incomplete:
        yield from write_steps(s, setting.without)


def check(setting):
    first = [State(Tombstones(cluster)) for cluster in setting.first_clusters()]
    return search(first, lambda s: steps(s, setting), lambda s: s.is_acknowledged)
