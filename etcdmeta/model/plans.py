"""Plans: stored sets of shard moves, for example to rebalance the nodes or to empty one.

A plan is stored in etcd, so that any process can continue it. Its moves are stored in pages below it.
How far a move is, is not stored: `etcdmeta.model.moves` derives it from the owners of the shard.
"""

# No `from __future__ import annotations`: pydantic would compile the annotation of each field at every start.
from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import Annotated, Final, NamedTuple

from pydantic import Field

from etcdmeta.errors import PlanConflict
from etcdmeta.model.entities import KNOWN_FIRST, FrozenMapping, FrozenModel, Id, Record

MOVES_PER_PAGE: Final = 500
"""Moves in one stored record: about 10 KB, far below the limit of a transaction."""
MAX_PAGES_PER_STEP: Final = 20
"""Pages in one transaction: 10,000 moves, or about 200 KB."""


class PlanKind(StrEnum):
    """The purpose of a plan."""

    REBALANCE = "rebalance"
    DECOMMISSION = "decommission"
    REPLACE = "replace"
    REPLICATION = "replication"
    REPAIR = "repair"
    UNDO = "undo"
    TIERING = "tiering"


def name_kind(kind: PlanKind | str) -> str:
    """What the screens call a plan of this kind. Stored records and JSON have the kind's value."""
    return "drain" if kind == PlanKind.DECOMMISSION else str(kind)


class PlanState(StrEnum):
    """The life cycle of a plan::

        drafting → proposed → running ⇄ paused
                       │         └───┬────┘
                       │         aborting → aborted
                       └→ aborted    running → done → undone

    While a plan is ``drafting``, not all of its moves are stored yet. While it is ``aborting``, no move starts, and the
    started ones are finished or cancelled.
    """

    DRAFTING = "drafting"
    PROPOSED = "proposed"
    RUNNING = "running"
    PAUSED = "paused"
    ABORTING = "aborting"
    ABORTED = "aborted"
    DONE = "done"
    UNDONE = "undone"


ACTIVE_PLAN_STATES: Final = frozenset({PlanState.RUNNING, PlanState.PAUSED, PlanState.ABORTING})
ENDED_PLAN_STATES: Final = frozenset({PlanState.ABORTED, PlanState.DONE, PlanState.UNDONE})


class Move(NamedTuple):
    """Moves one shard from one owner to another.

    Without ``from_node`` (0) the shard gets an additional owner; without ``to_node`` (0) it loses one. ``source`` is
    the preferred node to copy from, 0 for any. ``size`` is in bytes, None if unknown.
    """

    shard_id: int
    from_node: int = 0
    to_node: int = 0
    source: int = 0
    size: int | None = None


class PlanLimits(FrozenModel):
    """How many copies may run at the same time: to one node, from one node, and in total (``at_once``)."""

    per_target: int = Field(default=2, ge=1)
    per_source: int = Field(default=2, ge=1)
    at_once: int = Field(default=16, ge=1)


class MovePlan(Record):
    """A stored plan. Its ``moves`` are counted here and stored in ``pages`` records below it.

    - ``subjects``: the nodes that the plan drains or replaces. ``remove_subjects``: remove them at the end.
      ``replacement``: the node that takes the place of a replaced one.
    - ``prior_states``: the states of the subjects before the plan. Aborting or undoing the plan restores them.
    - ``before``, ``after``: how many shards each node owns, when the plan was made and when it is done.
    - ``undoes``, ``undone_by``: ids of other plans, 0 for none.
    - ``note``: why the plan is stuck, or why it ended.
    - ``relieved``: only in a rebalance. The nodes that were above the high watermark when it was stored, with the
      bytes of their databases.

    The keys of the mappings are node ids. Times are nanoseconds since 1970.
    """

    id: Id
    kind: Annotated[PlanKind | str, KNOWN_FIRST]
    state: Annotated[PlanState | str, KNOWN_FIRST]
    reason: str = ""
    author: str = ""
    created_at: int = 0
    changed_at: int = 0
    moves: int = 0
    pages: int = 0
    limits: PlanLimits = Field(default_factory=PlanLimits)
    subjects: tuple[int, ...] = ()
    replacement: int = 0
    remove_subjects: bool = False
    prior_states: FrozenMapping[int, str] = Field(default_factory=lambda: MappingProxyType({}))
    before: FrozenMapping[int, int] = Field(default_factory=lambda: MappingProxyType({}))
    after: FrozenMapping[int, int] = Field(default_factory=lambda: MappingProxyType({}))
    undoes: int = 0
    undone_by: int = 0
    note: str = ""
    relieved: FrozenMapping[int, int] = Field(default_factory=lambda: MappingProxyType({}))

    @property
    def is_active(self) -> bool:
        """Whether the plan is running, paused or being aborted. No other plan may move the same owners meanwhile."""
        return self.state in ACTIVE_PLAN_STATES

    @property
    def will_remove_subjects(self) -> bool:
        """Whether the subjects are removed at the end. A replaced node always is."""
        return self.remove_subjects or self.kind == PlanKind.REPLACE

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED_PLAN_STATES


# --- Transitions of a plan's state. The commands in `etcdmeta.commands.plan` check the rules against their snapshot.


_NEXT_STATES: Final[Mapping[str, tuple[PlanState, ...]]] = {
    PlanState.DRAFTING: (PlanState.PROPOSED, PlanState.ABORTED),
    PlanState.PROPOSED: (PlanState.RUNNING, PlanState.ABORTED),
    PlanState.RUNNING: (PlanState.PAUSED, PlanState.ABORTING, PlanState.DONE),
    PlanState.PAUSED: (PlanState.RUNNING, PlanState.ABORTING),
    PlanState.ABORTING: (PlanState.ABORTED,),
    PlanState.DONE: (PlanState.UNDONE,),
    PlanState.ABORTED: (PlanState.UNDONE,),
}


def check_plan_transition(plan: MovePlan, after: PlanState) -> None:
    """Raises `PlanConflict` if the plan cannot get the state ``after``, or has one that only a newer version knows."""
    following = _NEXT_STATES.get(plan.state, ())
    if after in following:
        return
    allowed = ", ".join(following)
    raise PlanConflict(
        f"plan {plan.id} is {plan.state} and cannot become {after}",
        value=str(plan.state),
        rule=f"after {plan.state}, the next state is one of: {allowed}" if allowed else f"{plan.state} is final",
        remedy="make a new plan" if plan.has_ended else f"`etcdmeta plan show {plan.id}` shows its progress",
    )
