"""Summarises what is wrong with many shards, where, and which plans and copies run.

`shard status` shows this above its table if the table may not fit on one page: a node that is down becomes one line,
not 400. The same facts, without any cuts, are in the summary of its JSON.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from etcdmeta.model.capabilities import Impairment
from etcdmeta.model.health import CATCHING_UP, DAMAGED, IN_DOUBT, Health, OwnerDetails, ShardStatus, count_kinds
from etcdmeta.model.names import pluralize, quote_name
from etcdmeta.model.plans import MovePlan, name_kind
from etcdmeta.model.shard_statuses import ShardStatuses
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OWNER_STATUSES, UNKNOWN_STATUS, OwnerStatus, OwnerSymbol
from etcdmeta.report.plan_progress import MOVE_STATE_ORDER, PlanProgress
from etcdmeta.report.shard_status import StatusView

LABEL_WIDTH = 9
"""Width of the labels ``wrong:``, ``where:`` and ``moving:``, with the gap after them."""


def add_label(label: str, lines: Sequence[str]) -> list[str]:
    """Put the label in front of the first line, and indent the others."""
    return [f"{label if number == 0 else '':<{LABEL_WIDTH}}{text}" for number, text in enumerate(lines)]


# --- What is wrong, and where

PROBLEM_NAMES = {
    "database down": "database down",
    **{str(impairment): impairment.summary for impairment in Impairment},
    CATCHING_UP: "catching up",
    DAMAGED: "damaged",
    IN_DOUBT: "in doubt",
    "unreported": "files not reported",
    "unlisted": "unlisted files",
    "gone": "node removed",
    "failed": "failed",
    "unknown": "status unknown to this version",
    "no owners": "no owners",
    "stalled": "copy makes no progress",
    "no space": "copy waits for disk space",
    "too few nodes": "too few nodes for the policy",
    "few": "fewer owners than wanted",
    "copying": "copy in progress",
    "surplus": "more owners than wanted",
    "zone": "several owners in the same zone",
    "misplaced": "a copy is misplaced",
}
"""Kinds of problems, as they are shown. The keys are also in the JSON."""

_HALTED_COPIES = frozenset({"stalled", "no space"})
_MINOR_PROBLEMS = frozenset({"copying", "zone", "misplaced"})
_OWNER_PROBLEMS = frozenset({"down", "gone", "failed", "unknown", CATCHING_UP, DAMAGED})
_MAX_NAMES = 4
_MAX_BRIEF_LINES = 3


@dataclass(slots=True)
class ShardProblem:
    """One kind of problem, and how often it occurs.

    - ``shards``: number of shards with this problem.
    - ``nodes``: number of owners with this problem, per node.
    - ``reasons``: number of failed or damaged owners, or of failed tries to catch up, per reason.
    """

    kind: str
    shards: int = 0
    nodes: Counter[int] = field(default_factory=Counter)
    reasons: Counter[str] = field(default_factory=Counter)


def find_problems(statuses: Iterable[ShardStatus]) -> list[ShardProblem]:
    """Find the problems of all shards, most frequent first, minor ones last.

    Copies that do not advance come before all others, because nothing else on a full screen may show them.

    A shard can have several kinds of problems.
    """
    found: dict[str, ShardProblem] = {}
    for status, number in count_kinds(statuses):
        kinds = set()
        for kind, node_id, reason in _find_causes(status):
            problem = found.setdefault(kind, ShardProblem(kind))
            kinds.add(kind)
            if node_id:
                problem.nodes[node_id] += number
            if reason:
                problem.reasons[reason] += number
        for kind in kinds:
            found[kind].shards += number
    return sorted(
        found.values(), key=lambda p: (p.kind not in _HALTED_COPIES, p.kind in _MINOR_PROBLEMS, -p.shards, p.kind)
    )


_Cause = tuple[str, int, str]
"""The kind of a problem, the id of its node or 0, and its reason or an empty string."""


def _find_causes(status: ShardStatus) -> Iterator[_Cause]:
    """Yield each problem of a shard. Problems of owners hide those of the whole shard."""
    if status.shared_zone:
        yield "zone", 0, ""
    if status.misplaced:
        yield "misplaced", 0, ""
    if not status.is_deleted:
        yield from _find_halted_and_impaired_owners(status)
        yield from _find_doubts(status)
    if status.health is Health.OK:
        yield from _find_lost_spare_owners(status)
    elif any(owner.condition in _OWNER_PROBLEMS for owner in status.owners):
        yield from _find_owner_causes(status)
    else:
        yield from _find_shard_causes(status)


def _find_doubts(status: ShardStatus) -> Iterator[_Cause]:
    """Shards of one kind can have different owners, so a doubt about all shards names no owner."""
    yield from (("unlisted", node_id, "") for node_id in status.unlisted_on)
    for owner in status.owners:
        if owner.awaits_reports:
            yield from (("unreported", node_id, "") for node_id in owner.awaits)
            return
        if owner.is_in_doubt:
            yield IN_DOUBT, owner.node_id, owner.pull_problem


def _find_halted_and_impaired_owners(status: ShardStatus) -> Iterator[_Cause]:
    for owner in status.owners:
        if owner.stalled:
            yield "stalled", owner.node_id, ""
        if owner.missing_bytes:
            yield "no space", owner.node_id, ""
        if owner.impairment:
            detail = owner.impairing_problem.detail if owner.impairing_problem else ""
            yield str(owner.impairment), owner.node_id, detail


def _find_lost_spare_owners(status: ShardStatus) -> Iterator[_Cause]:
    """Yield the owners of a healthy shard that have failed, or whose node is down during their copy."""
    owners = () if status.is_deleted else status.owners
    yield from (("failed", owner.node_id, owner.record.reason) for owner in owners if owner.condition == "failed")
    down = [owner for owner in owners if owner.condition == "down"]
    yield from ((_name_outage(owner), owner.node_id, "") for owner in down if owner.status == OwnerStatus.COPYING)


def _find_owner_causes(status: ShardStatus) -> Iterator[_Cause]:
    """Yield the owners that make a shard unhealthy."""
    for owner in status.owners:
        condition = owner.condition
        if condition not in _OWNER_PROBLEMS:
            continue
        if condition == "down":
            yield _name_outage(owner), owner.node_id, ""
        elif condition == DAMAGED:
            yield condition, owner.node_id, owner.record.damage
        elif owner.gave_no_answer:
            yield condition, owner.node_id, owner.record.reason
        elif condition != CATCHING_UP or not owner.impairment:  # otherwise it does not catch up yet
            yield condition, owner.node_id, owner.record.reason if condition == "failed" else owner.catch_up_failure


def _find_shard_causes(status: ShardStatus) -> Iterator[_Cause]:
    """Yield why a shard is unhealthy although none of its owners has a problem."""
    staying = [owner for owner in status.owners if owner.status != OwnerStatus.LEAVING]
    if not status.owners:
        yield "no owners", 0, ""
    elif status.health is Health.SURPLUS:
        yield "surplus", 0, ""
    elif len(staying) < status.wanted:
        yield "too few nodes" if status.missing_nodes else "few", 0, ""
    elif status.health is not Health.UNKNOWN:
        for owner in status.owners:
            if owner.status == OwnerStatus.COPYING and not owner.stalled and not owner.missing_bytes:
                yield "copying", owner.node_id, ""


def _name_outage(owner: OwnerDetails) -> str:
    return "database down" if owner.database_problem else "down"


def is_copy_waiting(owner: OwnerDetails) -> bool:
    """Whether the owner's copy has begun, and waits for space or for its node."""
    return owner.status == OwnerStatus.COPYING and (owner.missing_bytes > 0 or not owner.is_up)


def count_unhealthy_by_database(statuses: ShardStatuses) -> Counter[str]:
    """Count the shards that are not ok, per database. Unknown ones do not count: with a stale snapshot, all are."""
    unhealthy = statuses.of_kind(lambda status: status.health not in (Health.OK, Health.UNKNOWN))
    counts: Counter[str] = Counter()
    for (database, _), number in unhealthy.count_by_policy().items():
        counts[database] += number
    return counts


def problem_lines(statuses: ShardStatuses, *, brief: bool, width: int | None = None) -> list[str]:
    """Return the lines ``wrong:`` and ``where:``; none if all shards are ok.

    With ``brief`` there are at most `_MAX_BRIEF_LINES` lines. ``width``: that of the terminal.
    """
    problems = find_problems(statuses)
    shown = problems[:2] if brief and len(problems) > _MAX_BRIEF_LINES else problems
    lines = [_fit_problem(problem, width) for problem in shown]
    if hidden := problems[len(shown) :]:
        lines.append(f"{len(hidden)} more kinds of problems")
    lines = add_label("wrong:", lines)
    databases = Counter({quote_name(name): shards for name, shards in count_unhealthy_by_database(statuses).items()})
    if databases and not brief:
        lines += add_label("where:", [_list_most_frequent(databases, "database")])
    return lines


def _fit_problem(problem: ShardProblem, width: int | None) -> str:
    """Names fewer nodes, if the end of the line would otherwise cut off the number of the others."""
    most = _MAX_NAMES
    if width is not None and len(problem.nodes) > most:
        without_reason = replace(problem, reasons=Counter())
        while most > 1 and LABEL_WIDTH + len(describe_problem(without_reason, most)) > width:
            most -= 1
    return describe_problem(problem, most)


def describe_problem(problem: ShardProblem, max_nodes: int = _MAX_NAMES) -> str:
    """``769 shards, node down: n7 (390), n31 (389)``."""
    text = f"{pluralize(problem.shards, 'shard')}, {PROBLEM_NAMES[problem.kind]}"
    if problem.nodes:
        nodes = Counter({f"n{node_id}": owners for node_id, owners in problem.nodes.items()})
        text += f": {_list_most_frequent(nodes, 'node', max_nodes)}"
    if problem.reasons:
        ((reason, _),) = problem.reasons.most_common(1)
        others = len(problem.reasons) - 1
        text += f" – {reason}" + (f" (and {pluralize(others, 'other reason')})" if others else "")
    return text


def _list_most_frequent(counts: Counter[str], noun: str, most: int = _MAX_NAMES) -> str:
    """``n7 (390), n31 (389), 2 more nodes``."""
    named = [f"{name} ({number:,})" for name, number in counts.most_common(most)]
    more = len(counts) - len(named)
    return ", ".join(named) + (f", {pluralize(more, f'more {noun}')}" if more > 0 else "")


# --- What is moving

_MAX_COPYING_NODES = 4
_MAX_SOURCES = 3


def active_plan_lines(snapshot: Snapshot, *, max_plans: int) -> list[str]:
    """Return lines with the progress of the active plans; none if there are no active plans."""
    plans = [plan for plan in snapshot.plans() if plan.is_active]
    shown, lines = plans[:max_plans], []
    for plan in shown:
        progress = PlanProgress(snapshot, plan)
        lines.append(f"plan {plan.id} ({name_kind(plan.kind)}, {plan.state}): {progress.describe()}")
        if progress.transfer.bytes_total:
            lines.append(f"  {progress.transfer.describe()}")
    if more := len(plans) - len(shown):
        hint = f"{pluralize(more, 'more plan')} (`etcdmeta plan list --active`)"
        lines = [*lines, hint] if max_plans > 1 else [f"{lines[0]}; {hint}", *lines[1:]]
    return add_label("moving:", lines)


def running_copy_lines(statuses: Sequence[ShardStatus], *, after_plans: bool) -> list[str]:
    """Return a line with the running copies, for the nodes that receive most of them; none if nothing is copied.

    ``after_plans``: the line follows those of `active_plan_lines`, so it needs no label.
    """
    copies = count_copies_by_node(statuses, with_waiting=False)
    if not copies:
        return []
    shown = list(copies)[:_MAX_COPYING_NODES]
    parts = [_describe_copies(node_id, copies[node_id]) for node_id in shown]
    if more := len(copies) - len(shown):
        parts.append(f"copies to {pluralize(more, 'more node')}")
    return add_label("" if after_plans else "moving:", ["; ".join(parts)])


def count_copies_by_node(statuses: Sequence[ShardStatus], *, with_waiting: bool = True) -> dict[int, Counter[int]]:
    """Count the running copies, per target node and source node; the source is 0 if it is not known.

    The target nodes with most copies come first. ``with_waiting``: see `is_copy_waiting`.
    """
    copies: dict[int, Counter[int]] = {}
    for status, number in count_kinds(statuses):
        for owner in status.owners:
            if owner.status == OwnerStatus.COPYING and (with_waiting or not is_copy_waiting(owner)):
                copies.setdefault(owner.node_id, Counter())[owner.record.source or 0] += number
    return dict(sorted(copies.items(), key=lambda item: (-item[1].total(), item[0])))


def _describe_copies(node_id: int, sources: Counter[int]) -> str:
    """``3 shards from n1, n2 to n4``."""
    named = [f"n{source}" if source else "?" for source, _ in sources.most_common(_MAX_SOURCES)]
    if len(sources) > _MAX_SOURCES:
        named.append("…")
    return f"{pluralize(sources.total(), 'shard')} from {', '.join(named)} to n{node_id}"


# --- The same facts as JSON


def overview_json(view: StatusView) -> dict[str, Any]:
    """Return the part of the JSON summary that says what is wrong, where, and what is moving.

    - ``wrong``: the kinds of problems (keys of `PROBLEM_NAMES`), with the nodes and reasons of the owners concerned.
    - ``where``: the databases with shards that are not ok.
    - ``moving.plans``: the active plans; null with a filter, because they may move other shards than the selected ones.
    - ``moving.troubles``: sentences about blocked plans and their failed copies; null with a filter.
    - ``moving.copies``: the running copies per target node; the ``nodeId`` of a source is null if it is not known.
    - ``underusedNodes``: the nodes that own far fewer shards than their share; none with a filter.
    """
    plans = [plan for plan in view.snapshot.plans() if plan.is_active]
    return {
        "wrong": [
            {
                "kind": problem.kind,
                "shards": problem.shards,
                "nodes": [{"nodeId": str(node), "owners": n} for node, n in problem.nodes.most_common()],
                "reasons": [{"reason": reason, "owners": n} for reason, n in problem.reasons.most_common()],
            }
            for problem in find_problems(view.statuses)
        ],
        "where": [
            {"database": name, "shards": shards}
            for name, shards in count_unhealthy_by_database(view.statuses).most_common()
        ],
        "underusedNodes": [
            {"nodeId": str(node.node_id), "owners": node.owners, "share": round(node.share, 1)}
            for node in view.find_underused_nodes()
        ],
        "moving": {
            "troubles": None if view.filtered else [trouble.advice.remark for trouble in view.troubles],
            "plans": None if view.filtered else [_plan_json(view.snapshot, plan) for plan in plans],
            "copies": [
                {
                    "nodeId": str(node),
                    "copies": sources.total(),
                    "sources": [{"nodeId": str(s) if s else None, "copies": n} for s, n in sources.most_common()],
                }
                for node, sources in count_copies_by_node(view.statuses).items()
            ],
        },
    }


def _plan_json(snapshot: Snapshot, plan: MovePlan) -> dict[str, Any]:
    counts = PlanProgress(snapshot, plan).counts
    return {
        "id": str(plan.id),
        "kind": str(plan.kind),
        "state": str(plan.state),
        "moves": plan.moves,
        "moveStates": {str(state): counts[state] for state in MOVE_STATE_ORDER if counts[state]},
    }


OWNER_SYMBOLS: Mapping[str, OwnerSymbol] = {
    **{status: info.symbol for status, info in OWNER_STATUSES.items()},
    CATCHING_UP: OwnerSymbol("◕", "u", "35", severity=2),
    DAMAGED: OwnerSymbol("▲", "X", "1;31", severity=6),
    IN_DOUBT: OwnerSymbol("◔", "p", "35", severity=2),
    "down": OwnerSymbol("○", "D", "31", severity=4),
    Impairment.UNREACHABLE.value: OwnerSymbol("◌", "N", "31", severity=4),
    "unknown": UNKNOWN_STATUS.symbol,
    "gone": OwnerSymbol("⊘", "G", "31", severity=7),
}
"""How each `OwnerDetails.condition` is shown."""
CONDITION_NAMES = {
    CATCHING_UP: "catching up",
    IN_DOUBT: "in doubt",
    "down": "node down",
    "gone": "node gone",
    "unknown": UNKNOWN_STATUS.meaning,
}
"""What legends call the conditions that are not a status."""
