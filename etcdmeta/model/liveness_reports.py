"""How soon an agent writes its liveness record again. Only what another node must act on at once does not wait."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.entities import DiskUsage, Liveness, NodeProblem
from etcdmeta.model.load import is_busy

MAX_UPDATE_INTERVAL_SECONDS: Final = 300.0
"""After this time a report is due even without changes, if the stored record contains the node's clock."""


class Urgency(Enum):
    """When a changed record is written. In a small cluster, that is half a TTL after the last write at the latest."""

    NONE = auto()
    """Nobody needs this from each node of a large cluster. There it only goes along with the next write."""
    ROUTINE = auto()
    """In a large cluster the agent waits for its turn."""
    SOON = auto()
    """Likewise, but these turns are shorter. They matter when the same thing happens to all nodes."""
    AT_ONCE = auto()
    """Routing, placement or plans depend on it."""


def urgency_of_change(stored: Liveness, new: Liveness) -> Urgency:
    """How soon ``new`` must replace the record in etcd."""
    if not stored.has_same_problems(new) or _is_urgent_disk_change(stored.disk, new.disk):
        return Urgency.AT_ONCE
    if new.clock_report != stored.clock_report:
        return Urgency.AT_ONCE  # only a prompt answer tells another node the time
    if new.clock and not stored.clock:
        return Urgency.AT_ONCE  # the node takes the place of a witness, whose time retention needs
    if new.other_etcd != stored.other_etcd:
        return Urgency.AT_ONCE  # it keeps an etcd that was left read-only
    if new.generation < stored.generation:
        return Urgency.SOON  # etcd was restored
    if new.cache_age and not stored.cache_age:
        # Its further course is routine. If all caches lag because etcd is overloaded, more reports would keep it so.
        return Urgency.SOON
    if is_busy(new.load) != is_busy(stored.load):
        return Urgency.SOON
    if has_other_problems(stored, new):
        return Urgency.SOON
    # Old interruptions are dropped from the record, but its readers ignore them anyway.
    passing_fields = {"generation": stored.generation, "clock": stored.clock, "interruptions": stored.interruptions}
    rest = new.model_copy(update=passing_fields)
    if rest == stored:
        return Urgency.NONE
    routine_fields = {"cache_age": stored.cache_age, "load": stored.load, "problems": stored.problems}
    return Urgency.ROUTINE if rest.model_copy(update=routine_fields) == stored else Urgency.SOON


def has_other_problems(stored: Liveness, new: Liveness) -> bool:
    """Whether the problems differ. This ignores the latest error of failing requests, which can change with each."""

    def summarise(record: Liveness) -> list[NodeProblem]:
        return [each.model_copy(update={"detail": ""}) if each.fails_clients else each for each in record.problems]

    return summarise(stored) != summarise(new)


def _is_urgent_disk_change(stored: DiskUsage | None, new: DiskUsage | None) -> bool:
    if stored is None or new is None:
        return stored != new
    if level_of(stored) != level_of(new):
        return True
    # The next rebalance waits for a measurement that includes the last moves and deletions.
    return level_of(new) is DiskLevel.ABOVE_HIGH and new.revision > stored.revision


def is_first_contact(stored: Liveness, new: Liveness) -> bool:
    """Whether ``new`` is the first record to say that a peer has reached the node. New shards wait for that."""
    return bool(stored.probes and new.probes and stored.probes.awaits_peer and not new.probes.awaits_peer)


def is_clock_answer(stored: Liveness, new: Liveness) -> bool:
    """Whether ``new`` answers a further question about the clock, and has no news of a problem."""
    return _answered_revision(new) != _answered_revision(stored) and stored.has_same_problems(new)


def _answered_revision(record: Liveness) -> int:
    return 0 if record.clock_report is None else record.clock_report.answered_revision
