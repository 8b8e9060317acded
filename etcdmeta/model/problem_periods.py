"""`ProblemPeriods`: tracks when problems begin and end, and decides which of these changes are recorded."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from etcdmeta.model.entities import FLAPPING_COUNT, FLAPPING_WINDOW
from etcdmeta.model.lasting_problems import Problem, ProblemKey


@dataclass(slots=True)
class ProblemPeriod:
    """The time in which a problem has lasted, from ``problem.since`` on. Times are nanoseconds since 1970.

    - ``until``: when it was first missed, 0 while it lasts.
    - ``times``: how often it has begun in this period.
    - ``streak``: how often it has begun, in this period and before it, without a pause of `FLAPPING_WINDOW`.
    - ``is_recorded``: whether its beginning was returned as news.
    """

    problem: Problem
    until: int = 0
    times: int = 1
    streak: int = 1
    is_recorded: bool = False

    @property
    def is_flapping(self) -> bool:
        return self.streak >= FLAPPING_COUNT

    def is_over(self, now: int) -> bool:
        """Whether its end may be recorded. A flapping problem must stay away first, so that it gets only one period."""
        if not self.until:
            return False
        return not self.is_flapping or abs(now - self.until) >= FLAPPING_WINDOW


class _RecentEnd(NamedTuple):
    until: int
    streak: int


class ProblemPeriods:
    """The periods whose ends are not recorded yet. ``recorded``: those that an earlier process has left open."""

    def __init__(self, recorded: Iterable[ProblemPeriod] = ()) -> None:
        self._periods = {period.problem.key: period for period in recorded}
        self._recent_ends: dict[ProblemKey, _RecentEnd] = {}

    def observe(self, present: Iterable[Problem], has_ended: Callable[[Problem], bool], now: int) -> None:
        """Notes the problems of now. ``has_ended`` is asked about those that are no longer ``present``."""
        self._recent_ends = {
            key: end for key, end in self._recent_ends.items() if abs(now - end.until) < FLAPPING_WINDOW
        }
        missing = dict(self._periods)
        for problem in present:
            missing.pop(problem.key, None)
            if problem.key in self._periods:
                _continue_period(self._periods[problem.key], problem)
            else:
                self._periods[problem.key] = self._begin_period(problem, now)
        for period in missing.values():
            if not period.until and has_ended(period.problem):
                period.until = max(now, period.problem.since)

    def take_news(self, now: int) -> list[ProblemPeriod]:
        """Returns the periods that have begun or ended since the last call. Only the ended ones have ``until``."""
        news = []
        for key, period in list(self._periods.items()):
            if period.is_over(now):
                news.append(self._periods.pop(key))
                self._recent_ends[key] = _RecentEnd(period.until, period.streak)
            elif not period.is_recorded:
                period.is_recorded = True
                news.append(replace(period, until=0))
        return news

    def _begin_period(self, problem: Problem, now: int) -> ProblemPeriod:
        # The node's clock may differ from this one. A period must not begin in the future, or inside the last one.
        earlier = self._recent_ends.get(problem.key, _RecentEnd(until=0, streak=0))
        since = min(max(problem.since or now, earlier.until), now)
        return ProblemPeriod(problem._replace(since=since), streak=earlier.streak + 1)


def _continue_period(period: ProblemPeriod, problem: Problem) -> None:
    if period.until:
        period.until = 0
        period.times += 1
        period.streak += 1
    period.problem = join_problems(period.problem, problem)


def join_problems(first: Problem, other: Problem) -> Problem:
    """Returns the first problem, with the nodes and the databases of both."""
    return first._replace(
        cause=first.cause or other.cause,
        other_node_ids=first.other_node_ids | other.other_node_ids,
        database_ids=first.database_ids | other.database_ids,
    )
