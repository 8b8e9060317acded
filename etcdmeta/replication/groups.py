"""Finds the shard groups that points lack, and creates them in few transactions."""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.errors import CommandTooLarge, InvalidInput
from etcdmeta.model.routing import MissingGroup, Route
from etcdmeta.model.timeline import Timeline
from etcdmeta.model.times import format_time, guess_other_unit
from etcdmeta.replication.sends import P
from etcdmeta.store import MetaStore

log = logging.getLogger("etcdmeta.replication")

GROUPS_PER_COMMIT = 32


def divide_by_time(
    timeline: Timeline, routed: Iterable[tuple[Route | MissingGroup, list[P]]]
) -> Iterator[tuple[Route | MissingGroup | InvalidInput, list[P]]]:
    """Yields the results of `Snapshot.route_all`. Points that the policy refuses come with the error as their route."""
    for route, points in routed:
        if isinstance(route, Route) and timeline.keeps(route.group.start):
            yield route, points
            continue
        alike = defaultdict[tuple[bool, bool], list[P]](list)
        for point in points:
            alike[timeline.keeps(point.time), timeline.is_too_far(point.time)].append(point)
        for part in alike.values():
            own = route if isinstance(route, Route) else replace(route, at=part[0].time)
            yield timeline.find_refusal(part[0].time) or own, part


def create_groups(
    store: MetaStore, missing: MissingGroup, times: Iterable[int], now: int, timeout: Callable[[], float]
) -> None:
    """Creates the groups that these times lack in the policy of ``missing``. Raises the errors of the store.

    It plans anew for each commit, because the new groups can change the plan. ``timeout`` is asked before each.
    """
    ordered, index = sorted(times), 0
    while index < len(ordered):
        timeline = Timeline(store.latest().policy(missing.database, missing.policy), now)
        planned: list[MissingGroup] = []
        while index < len(ordered) and len(planned) < GROUPS_PER_COMMIT:
            if timeline.needs_group(time := ordered[index]):
                planned.append(replace(missing, at=time))
            index = bisect_left(ordered, timeline.find_end(time), index + 1)
        _commit_groups(store, planned, timeout)


def _commit_groups(store: MetaStore, missing: Sequence[MissingGroup], timeout: Callable[[], float]) -> None:
    commands = [CreateShardGroup(database=each.database, policy=each.policy, at=each.at) for each in missing]
    start, size = 0, len(commands)
    while start < len(commands):
        try:
            store.execute_all(commands[start : start + size], timeout=timeout())
        except CommandTooLarge:
            if size == 1:
                raise
            size //= 2
        else:
            _warn_of_other_unit(missing[start : start + size])
            start += size


def _warn_of_other_unit(created: Sequence[MissingGroup]) -> None:
    """Logs a warning if a time that looks like milliseconds or microseconds has created a group.

    Such times are not refused, because they may be meant, and a backup may have them.
    """
    for group in created:
        if unit := guess_other_unit(group.at):
            log.warning(
                "a write has created a shard group for %s in the policy %r of the database %r: its time %d looks like "
                "%s, but counts as nanoseconds; if that is a mistake, delete the points before 1971, and write them "
                "again with their times multiplied by %d, or with the right precision",
                format_time(group.at),
                group.policy,
                group.database,
                group.at,
                unit.name,
                unit.nanoseconds,
            )
            return
