"""What a test of a node has found."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from etcdmeta.model.names import pluralize

_POINTS_SHOWN = 3

RuleStatus = Literal["passed", "failed", "not run", "not tested", "not offered", "timed out"]


class RuleBroken(Exception):
    """Ends a scenario. ``points``: the acknowledged ones that are missing or wrong, in line protocol."""

    def __init__(self, problem: str, points: Sequence[str] = ()) -> None:
        super().__init__(problem)
        self.problem = problem
        self.points = tuple(points)


class NotTestable(Exception):
    """Ends a scenario that does not fit the node. Its text says why, and what the node would need."""


class NotOffered(Exception):
    """Ends a scenario for a feature that the node lacks, and that protects no point. Its text says how that shows."""


@dataclass(frozen=True, slots=True)
class RuleResult:
    """The outcome of one scenario.

    - ``name``: for ``only``. ``rule``: what the node must do. ``manual``: the command and heading that explain it.
    - ``seconds``: None if it was not run, because an earlier rule is broken or has timed out.
    - ``steps``: what the test did. ``problem``: what went wrong then, or why the rule is "not tested" or
      "not offered".
    - ``points``: the acknowledged points that are missing or have an old or deleted value, in line protocol. For
      a list, its missing or wrong names.
    """

    name: str
    rule: str
    manual: str
    status: RuleStatus
    seconds: float | None = None
    steps: tuple[str, ...] = ()
    problem: str = ""
    points: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class NodeTestResult:
    """``logs``: after a failure, the folder with the logs and files of all nodes. Otherwise it is deleted, and None.

    ``timed_out``: the time was over before all rules were tested.
    """

    rules: tuple[RuleResult, ...]
    logs: Path | None
    timed_out: bool = False

    @property
    def failure(self) -> RuleResult | None:
        """The broken rule. The test ends there, because one mistake often breaks later rules, too."""
        return next((result for result in self.rules if result.status == "failed"), None)

    @property
    def not_tested(self) -> tuple[RuleResult, ...]:
        """The rules that need an optional part which the node lacks, or files that the test cannot find.

        Programs require this to be empty. So it leaves out the rules that are "not offered".
        """
        return tuple(result for result in self.rules if result.status == "not tested")

    @property
    def passed(self) -> bool:
        """Whether the test has ended in time, and no rule is broken. Some may be `not_tested`."""
        return self.failure is None and not self.timed_out

    def __str__(self) -> str:
        """The verdict; after a failure with all that is needed to find the cause."""
        if self.timed_out:
            passed = sum(result.status == "passed" for result in self.rules)
            verdict = f"The node passed {passed} of {pluralize(len(self.rules), 'rule')} before the time was over."
            return f"{verdict}\nLogs and files: {self.logs}"
        failure = self.failure
        if failure is None:
            return self._describe_success()
        lines = [f"The node breaks the rule {failure.name!r}: {failure.rule}", ""]
        lines += [f"{number:>2}. {step}" for number, step in enumerate(failure.steps, 1)]
        lines += ["", f"Problem: {failure.problem}"]
        lines += [f"  {point}" for point in failure.points[:_POINTS_SHOWN]]
        if len(failure.points) > _POINTS_SHOWN:
            lines.append(f"  and {len(failure.points) - _POINTS_SHOWN:,} more")
        lines += [f"Manual: {failure.manual}", f"Logs: {self.logs}"]
        return "\n".join(lines)

    def _describe_success(self) -> str:
        skipped = [result for result in self.rules if result.status != "passed"]
        if not skipped:
            return f"The node passed {pluralize(len(self.rules), 'rule')}."
        lines = [f"The node passed {len(self.rules) - len(skipped)} of {pluralize(len(self.rules), 'rule')}."]
        for status, reason in dict.fromkeys((result.status, result.problem) for result in skipped):
            results = [result for result in skipped if result.problem == reason]
            lines += ["", f"{status.capitalize()}: {', '.join(result.name for result in results)}", f"Reason: {reason}"]
            lines += [f"Manual: {manual}" for manual in dict.fromkeys(result.manual for result in results)]
        return "\n".join(lines)
