"""Compares the screens of `plan show` and `plan verify` with the files below golden/plans/.

Escape sequences for colours are written there as ``\\e[…m``. ETCDMETA_GOLDEN=write writes the files again; check the
diff.
"""

from __future__ import annotations

import math
import os
import re
from functools import cache
from pathlib import Path

import pytest

from etcdmeta.cli.commands.plan import verify_lines
from etcdmeta.cli.display.plan_screen import MAX_ROWS, balance_lines, headline, plan_lines, suggest_next_command
from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.cli.display.text import display_width
from etcdmeta.model.plans import PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import plan_decommission
from etcdmeta.report.plan_view import (
    MovePlanItem,
    describe_draft,
    describe_stored_plan,
    find_unserved_shards,
    plan_verdict,
)
from tests.report.plan_snapshots import large_plan, plan_with_all_move_states
from tests.report.snapshots import SNAPSHOT_INFO

pytestmark = pytest.mark.xdist_group("plan-screens")  # Only one worker builds the large plan.

SCREENS = Path(__file__).parents[1] / "golden" / "plans"
SGR = re.compile(r"\x1b\[[0-9;]*m")
TERMINALS = {
    f"{letters}-{width}{'-colour' if colour else ''}": RenderOptions(
        width=width, marks=letters == "utf8", ascii=letters == "ascii", colour=colour
    )
    for letters in ("utf8", "ascii")
    for width in (80, 200)
    for colour in (False, True)
} | {"pipe": RenderOptions()}


@cache
def plan_of(name: str) -> tuple[Snapshot, MovePlanItem]:
    match name:
        case "large":
            snapshot = large_plan()
        case "paused":
            fields = {"note": "the disks are slow — 午前 only", "kind": PlanKind.DECOMMISSION, "subjects": (1, 2)}
            snapshot = plan_with_all_move_states(PlanState.PAUSED, remove_subjects=True, **fields).snapshot()
        case "draft":
            snapshot = plan_with_all_move_states().snapshot()
            return snapshot, describe_draft(snapshot, plan_decommission(snapshot, [1], remove=True), reason="it is old")
        case _:
            snapshot = plan_with_all_move_states().snapshot()
    return snapshot, describe_stored_plan(snapshot, snapshot.plan(3))


def draw(screen: str, options: RenderOptions) -> list[str]:
    what, _, name = screen.partition("-")
    snapshot, plan = plan_of(name)
    if what == "show":
        return plan_lines(plan, options)
    unserved = find_unserved_shards(snapshot, plan)
    return verify_lines(plan, plan_verdict(plan, unserved, SNAPSHOT_INFO, 30.0), unserved, SNAPSHOT_INFO, options)


ALL = ["show-running", "show-large", "show-paused", "show-draft", "verify-running", "verify-large"]


@pytest.mark.parametrize("terminal", TERMINALS)
@pytest.mark.parametrize(
    "screen", [pytest.param(name, marks=pytest.mark.long) if "large" in name else name for name in ALL]
)
def test_screen(screen: str, terminal: str) -> None:
    options = TERMINALS[terminal]
    text = "\n".join(draw(screen, options)) + "\n"
    drawn = text.replace("\x1b", "\\e")
    path = SCREENS / f"{screen}-{terminal}.txt"
    if os.environ.get("ETCDMETA_GOLDEN") == "write":
        path.write_text(drawn)
    assert drawn == path.read_text()
    bare = SGR.sub("", text)
    assert [line for line in bare.splitlines() if display_width(line) > (options.width or math.inf)] == []
    assert bare.isascii() or not options.ascii
    if options.colour:
        without_colours = path.with_name(path.name.replace("-colour", ""))
        assert bare == without_colours.read_text(), "colours add no text"


@pytest.mark.long
@pytest.mark.parametrize("terminal", ["utf8-80", "ascii-200", "pipe"])
def test_a_large_plan_is_shortened(terminal: str) -> None:
    _, plan = plan_of("large")
    lines = plan_lines(plan, TERMINALS[terminal])
    assert len(lines) < 100
    (summary,) = [line for line in lines if "more moves: " in line]
    assert summary.startswith(f"{plan.moves - MAX_ROWS:,} more moves: ")
    assert "-o wide lists all" in " ".join(lines)
    all_lines = plan_lines(plan, TERMINALS[terminal], show_all=True)
    assert len(all_lines) > plan.moves
    assert not any("more moves" in line for line in all_lines)


@pytest.mark.long
def test_blocked_moves_come_first() -> None:
    lines = plan_lines(plan_of("large")[1], RenderOptions(width=200))
    begin = next(n for n, line in enumerate(lines) if line.lstrip().startswith("MOVE "))
    assert "blocked" in lines[begin + 1]


@pytest.mark.parametrize(
    ("state", "wanted"),
    [
        (PlanState.DRAFTING, "etcdmeta plan abort 3"),
        (PlanState.PROPOSED, "etcdmeta plan apply 3"),
        (PlanState.RUNNING, "etcdmeta shard explain 3"),
        (PlanState.PAUSED, "etcdmeta plan apply 3"),
        (PlanState.ABORTING, "etcdmeta plan abort 3"),
        (PlanState.ABORTED, ""),
        (PlanState.DONE, ""),
    ],
)
def test_suggested_command(state: PlanState, wanted: str) -> None:
    snapshot = plan_with_all_move_states(state).snapshot()
    plan = describe_stored_plan(snapshot, snapshot.plan(3))
    assert suggest_next_command(plan) == wanted
    assert f"plan 3 (rebalance) is {state}: 11 moves" in headline(plan)


def test_control_characters_are_escaped() -> None:
    fields = {"reason": "a\x1b[2Jb\u202ec", "note": "\x07\x1b]0;t\x07", "author": "x\ny"}
    snapshot = plan_with_all_move_states(**fields).snapshot()
    lines = plan_lines(describe_stored_plan(snapshot, snapshot.plan(3)), RenderOptions(width=200, marks=True))
    assert all(line.isprintable() for line in lines)


@pytest.mark.long
def test_nodes_that_do_not_change_are_counted() -> None:
    snapshot, _ = plan_of("large")
    two_nodes = {41: (0, 5), 42: (5, 0)}
    same = dict.fromkeys(range(1, 41), (7, 7))
    before, after = ({n: pair[side] for n, pair in (same | two_nodes).items()} for side in (0, 1))
    plan = snapshot.plan(3).model_copy(update={"before": before, "after": after})
    lines = balance_lines(describe_stored_plan(snapshot, plan), RenderOptions(width=100))
    assert [line.split()[0] for line in lines[2:5]] == ["n41", "n42", "40"]
    assert lines[4] == "40 more nodes do not change (-o wide lists all)"
