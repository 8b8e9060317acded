"""What a trouble is, and what follows from a list of them: the verdict, its reasons, the warnings and the next steps.

`etcdmeta.report.troubles` finds the troubles of a cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, Flag, auto

from etcdmeta.model.health import Health
from etcdmeta.report.advice import Advice, without_repeats


class Screen(Flag):
    """Where a trouble is shown. `check` shows those of `health`, and the status page those of both."""

    HEALTH = auto()
    SHARD_STATUS = auto()


class TroubleKind(Enum):
    """What a trouble is about."""

    ETCD = auto()  # its members and alarms, or the agents that stand for them
    SLOW_ENDPOINT = auto()
    CACHE = auto()  # the data that the screen shows
    NODE_DOWN = auto()
    UNREACHABLE = auto()
    FLAPPING = auto()
    BUSY = auto()
    NODE_PROBLEM = auto()  # what a live node reports that it cannot do
    JOB = auto()  # of a builder
    CLOCK = auto()
    OTHER_ETCD = auto()
    RELEASE = auto()
    STORAGE = auto()
    DISK = auto()
    HOLD = auto()
    SHARDS = auto()
    COPIES = auto()  # of shards that are served
    PLAN = auto()
    PLACEMENT = auto()
    RISK = auto()  # it does not lower the verdict, but `check` exits with WARNING
    UNCHECKED = auto()  # a part that the verdict does not cover


_TOLERABLE = frozenset(
    {
        TroubleKind.UNREACHABLE,
        TroubleKind.STORAGE,
        TroubleKind.DISK,
        TroubleKind.COPIES,
        TroubleKind.PLAN,
        TroubleKind.NODE_PROBLEM,
    }
)
"""What a lenient verdict does not count. If one of these makes a shard unavailable, that is a trouble of its own."""


@dataclass(frozen=True, slots=True)
class Trouble:
    """Something that is wrong with a cluster, or worth a warning.

    - ``severity``: the best verdict that it allows. With ok, it is only a warning.
    - ``words``: one phrase. It is empty if the screen shows the trouble in another form, such as a table.
    - ``steps``: returns what to do. It is called only if the steps are shown, because it may have to plan a rebalance.
    - ``blocks``: no step of a later trouble works, or can be trusted, while this one lasts.
    """

    kind: TroubleKind
    severity: Health
    words: str = ""
    steps: Callable[[], Iterable[Advice]] = field(default=tuple, compare=False)
    screens: Screen = Screen.HEALTH
    blocks: bool = False

    @property
    def counts(self) -> bool:
        """Whether it lowers the verdict."""
        return self.severity is not Health.OK


def judge(troubles: Iterable[Trouble]) -> Health:
    """The verdict is the worst severity."""
    return min((trouble.severity for trouble in troubles), key=lambda health: health.severity, default=Health.OK)


def tolerate(troubles: Iterable[Trouble]) -> list[Trouble]:
    """The troubles for a lenient verdict. Those that it does not count become warnings, and are still shown."""
    return [
        replace(trouble, severity=Health.OK, words=f"not counted: {trouble.words}")
        if trouble.counts and trouble.kind in _TOLERABLE
        else trouble
        for trouble in troubles
    ]


def escalate_unavailable_shards(troubles: Iterable[Trouble]) -> list[Trouble]:
    """Returns the troubles, with the severity of unavailable shards raised from degraded to unavailable."""
    return [
        replace(trouble, severity=Health.UNAVAILABLE) if trouble.kind is TroubleKind.SHARDS else trouble
        for trouble in troubles
    ]


def list_reasons(troubles: Iterable[Trouble]) -> list[str]:
    """The words of the troubles that count, the worst first."""
    worst_first = sorted(troubles, key=lambda trouble: trouble.severity.severity)
    return [trouble.words for trouble in worst_first if trouble.counts and trouble.words]


def list_warnings(troubles: Iterable[Trouble]) -> list[str]:
    """The words of the troubles that do not count."""
    return [trouble.words for trouble in troubles if not trouble.counts and trouble.words]


def list_steps(troubles: Sequence[Trouble]) -> list[Advice]:
    """What to do, in the order of the troubles. Warnings come last."""
    end = next((index + 1 for index, trouble in enumerate(troubles) if trouble.blocks), len(troubles))
    in_order = sorted(troubles[:end], key=lambda trouble: not trouble.counts)
    # Troubles can share one function, which need not run twice.
    functions = dict.fromkeys(trouble.steps for trouble in in_order)
    return without_repeats(step for find_steps in functions for step in find_steps())
