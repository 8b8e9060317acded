"""A trouble, and what follows from a list of them: the verdict, its reasons, the warnings and the next steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from etcdmeta.model.health import Health
from etcdmeta.report.advice import Advice, without_repeats
from etcdmeta.report.trouble_kinds import Severity, TroubleKind

_VERDICTS = dict(zip(Severity, (Health.UNAVAILABLE, Health.UNKNOWN, Health.DEGRADED, Health.OK), strict=True))
Steps = Iterable[Advice] | Callable[[], Iterable[Advice]]


@dataclass(frozen=True, slots=True)
class Trouble:
    """Something that is wrong with a cluster, or worth knowing.

    - ``steps``: what to do. A function is called only if they are shown, because it may have to plan a rebalance.
    - ``node_ids``: the nodes that the steps mend.
    - ``is_tolerated``: the verdict is a lenient one, and does not count it.
    """

    kind: TroubleKind
    words: str
    steps: Steps = field(default=(), compare=False)
    node_ids: tuple[int, ...] = ()
    is_tolerated: bool = False

    @classmethod
    def of(cls, kind: TroubleKind, *particulars: object, steps: Steps = (), node_ids: Iterable[int] = ()) -> Trouble:
        return cls(kind, kind.wording.format(*particulars), steps, tuple(node_ids))

    @property
    def verdict(self) -> Health:
        """The best one that it allows."""
        return Health.OK if self.is_tolerated else _VERDICTS[self.kind.severity]

    @property
    def counts(self) -> bool:
        return self.verdict is not Health.OK


def judge(troubles: Iterable[Trouble]) -> Health:
    return min((trouble.verdict for trouble in troubles), key=lambda health: health.severity, default=Health.OK)


def tolerate(troubles: Iterable[Trouble]) -> list[Trouble]:
    """The troubles for a lenient verdict. Those that it does not count are still shown."""
    return [replace(trouble, is_tolerated=trouble.counts and not trouble.kind.always_counts) for trouble in troubles]


def worst_first(troubles: Iterable[Trouble]) -> list[Trouble]:
    return sorted(troubles, key=lambda trouble: (trouble.verdict.severity, trouble.kind.value))


def list_reasons(troubles: Iterable[Trouble]) -> list[str]:
    """The words of the troubles that count, the worst first."""
    return [trouble.words for trouble in worst_first(troubles) if trouble.counts]


def list_warnings(troubles: Iterable[Trouble]) -> list[str]:
    """The words of the troubles that do not count."""
    return [f"not counted: {t.words}" if t.is_tolerated else t.words for t in worst_first(troubles) if not t.counts]


def troubles_json(troubles: Iterable[Trouble]) -> list[dict[str, str]]:
    return [{"kind": str(t.kind), "severity": str(t.kind.severity), "text": t.words} for t in worst_first(troubles)]


def list_steps(troubles: Iterable[Trouble], screen: str = "") -> list[Advice]:
    """What to do, in the order of the table. ``screen``: the command that shows the steps, which is not one of them."""
    in_order = sorted(troubles, key=lambda trouble: (not trouble.counts, trouble.kind.value))
    end = next((index + 1 for index, trouble in enumerate(in_order) if trouble.kind.blocks), len(in_order))
    shared = {id(trouble.steps): trouble.steps for trouble in in_order[:end]}  # A function need not run twice.
    found = (step for steps in shared.values() for step in (steps() if callable(steps) else steps))
    return without_repeats(step for step in found if not screen or step.command != screen)
