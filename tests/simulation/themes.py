"""Which events a seed has. With all at once, one fault keeps the cluster from the state in which another does harm."""

from typing import NamedTuple

LANES = {
    "delay": 6,
    "loss": 6,
    "cut": 6,
    "lag": 4,
    "etcd": 12,
    "pause": 8,
    "crash": 4,
    "errors": 3,
    "slow-disk": 5,
    "full-disk": 6,
    "no-erasure": 3,
    "damage": 1.5,
    "old-image": 3,
    "clock": 5,
    "race": 0.5,
    "move": 2,
    "drain": 8,
    "truncate": 15,
    "verify": 3,
    "delete": 3,
    "small-deletions": 2,
    "small-writers": 4,
    "late-writes": 2,
    "read": 3,
}
"""The longest rest between two events, in seconds."""


class Theme(NamedTuple):
    """Lanes that belong together, and the kinds of `Moment` at which their faults aim."""

    lanes: str
    moments: str


THEMES = {
    "gate": Theme("race", "owners export"),
    "healing": Theme("damage errors", "salvage emptied owners"),
    "erasures": Theme("small-deletions errors no-erasure crash", "tombstone erasure"),
    "batches": Theme("small-writers errors", "owners"),
    "crashes": Theme("crash late-writes errors", "export owners"),
    "leftovers": Theme("move verify damage", "drop push owners"),
    "tombstones": Theme("small-deletions damage", "tombstone"),
    "reads": Theme("read truncate errors lag", "owners"),
    "salvages": Theme("race damage", "salvage damage export"),
    "deletions": Theme("small-deletions race", "tombstone erasure export"),
    "disks": Theme("slow-disk full-disk late-writes", "owners export"),
    "images": Theme("old-image pause damage", "damage emptied"),
    "moves": Theme("race move", "drop push"),
    "versions": Theme("clock delete drain", "owners"),
}


def choose_theme(seed):
    """Consecutive seeds take the themes in turn, so that a short run misses none."""
    return list(THEMES)[seed % len(THEMES)]


def choose_lanes(theme, dice):
    """The further lanes let any two meet sooner or later."""
    return {*THEMES[theme].lanes.split(), *dice.sample(list(LANES), dice.choice((0, 1, 1, 2)))}
