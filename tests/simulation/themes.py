"""Which events a seed has. With all at once, one fault keeps the cluster from the state in which another does harm."""

from typing import NamedTuple

from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from tests.simulation.races import RACES

CLOCK = "clock"
HALF_WORKING = "half-working"
LAST_COPY = "last-copy"
LOST_MACHINE = "lost-machine"
RESTORE = "restore"
PLAYED_ONCE = (*RACES, HALF_WORKING, RESTORE)
"""The run lasts until these lanes have ended."""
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
    "old-image": 1,
    CLOCK: 0.5,
    "burst": 0.5,
    "move": 2,
    "drain": 8,
    "truncate": 5,
    "verify": 3,
    "delete": 3,
    "small-deletions": 2,
    "small-writers": 4,
    "late-writes": 2,
    "read": 3,
    "lasting": 1,
    LAST_COPY: 1,
    LOST_MACHINE: 10,
    **dict.fromkeys(PLAYED_ONCE, 0),
}
"""The longest rest between two events, in seconds."""
MIXABLE = [name for name in LANES if name not in (*PLAYED_ONCE, LAST_COPY, LOST_MACHINE)]
"""Any of these may overlap."""
NEED_PUSHES = {"damage", "old-image", "verify", *RACES}
"""Only a verification makes good all that these lanes do."""


class Theme(NamedTuple):
    """Lanes that belong together, and the kinds of `Moment` at which their faults aim. ``grace``: None for any."""

    lanes: str
    moments: str = "owners"
    grace: float | None = None


THEMES = {
    "gate": Theme("burst", "owners export"),
    "gate-races": Theme("gate-races"),
    "healing-races": Theme("healing-races", grace=DEFAULT_GRACE_SECONDS),
    "deletion-races": Theme("deletion-races"),
    "move-races": Theme("move-races", grace=1),
    "batch-races": Theme("batch-races small-writers"),
    "healing": Theme("damage errors", "salvage emptied damage"),
    "crashes": Theme("crash late-writes small-deletions", "export tombstone erasure"),
    "reads": Theme("read truncate errors lag"),
    "silence": Theme("pause cut"),
    "images": Theme("old-image", "owners pull"),
    "disks": Theme("slow-disk full-disk late-writes", "owners export"),
    CLOCK: Theme(CLOCK, "owners pull"),
    "leftovers": Theme("move verify damage", "drop push owners"),
    "salvages": Theme("burst damage small-deletions", "salvage damage tombstone export"),
    "verdicts": Theme("lasting"),
    "file-races": Theme("file-races", grace=1),
    HALF_WORKING: Theme(HALF_WORKING),
    LOST_MACHINE: Theme(f"{LOST_MACHINE} errors small-deletions"),
    LAST_COPY: Theme(LAST_COPY, "owners pull drop"),
    RESTORE: Theme(RESTORE),
}
BESIDE_CLOCK = ("crash", "move", "drain", "errors", "lag", "truncate", "delete", "old-image", LAST_COPY)
"""These lanes can hide a shard's greatest version, and run with any number of nodes and copies."""
BESIDE_LOST_MACHINE = ("delay", "loss", "cut", "lag", "etcd", "slow-disk", "full-disk", "move", "small-writers", "read")
"""These lanes neither start a node nor damage a second copy."""
BESIDE_RESTORE = ("delay", "loss", "cut", "lag", "etcd", "pause", "crash", "errors", "slow-disk", "full-disk", "read")
"""These lanes need neither an operator nor metadata that lists each shard."""


def choose_theme(seed):
    """Consecutive seeds take the themes in turn, so that a short run misses none."""
    return list(THEMES)[seed % len(THEMES)]


def has_restores(seed, only):
    return choose_theme(seed) == RESTORE if only is None else RESTORE in only


def is_turn_of_large_cluster(seed):
    """Each theme alternates between the sizes."""
    rounds, place = divmod(seed, len(THEMES))
    return (rounds + place) % 2 == 1


def is_turn_of_defaults(seed):
    """Each theme gets both kinds of turn with both sizes. The first seeds, which CI runs, have the defaults."""
    rounds, place = divmod(seed, len(THEMES))
    return (rounds + place) % 7 in range(1, 5)


def allows_any_size(lanes):
    """The other runs need at least three nodes."""
    return CLOCK in lanes and set(lanes) <= {CLOCK, *BESIDE_CLOCK}


def choose_lanes(theme, dice):
    """The further lanes let any two meet sooner or later."""
    if theme == HALF_WORKING:
        return {theme}
    if theme == CLOCK:
        return {theme, *dice.sample(BESIDE_CLOCK, dice.choice((1, 2, 2, 3)))}
    count = dice.choice((0, 0, 0, 1) if theme in RACES else (0, 1, 1, 2))
    further = {LOST_MACHINE: BESIDE_LOST_MACHINE, RESTORE: BESIDE_RESTORE}.get(theme, MIXABLE)
    return {*THEMES[theme].lanes.split(), *dice.sample(further, count)}
