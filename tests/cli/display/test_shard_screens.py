"""Compares the screens of `shard status`, `explain`, `map` and `timeline` with the files below golden/screens/.

Escape sequences for colours are written there as ``\\e[…m``. With --soak, ETCDMETA_GOLDEN=write writes all files
again; check the diff.
"""

from __future__ import annotations

import math
import os
import random
import re
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.cli.commands.shard_explain import explanation_lines
from etcdmeta.cli.commands.shard_map import map_lines, timeline_lines
from etcdmeta.cli.display.shard_screen import status_screen
from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.cli.display.text import display_width
from etcdmeta.model.entities import Node, ShardOwner
from etcdmeta.model.health import Health
from etcdmeta.model.moves import MoveState, PlannedMove
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.records import keys
from etcdmeta.report.shard_explain import ShardHistory, explain_shard
from etcdmeta.report.shard_map import make_map
from etcdmeta.report.shard_overview import OWNER_SYMBOLS
from etcdmeta.report.shard_status import ShardFilter, StatusView, evaluate_shards
from etcdmeta.store import HistoryEntry
from tests.report.plan_snapshots import plan_record, put_plan
from tests.report.snapshots import DAY, MIB, NOW, SNAPSHOT_INFO, ClusterBuilder, at, contract_example, owner
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("shard-screens")  # only one worker builds the large cluster

SCREENS = Path(__file__).parents[1] / "golden" / "screens"
SGR = re.compile(r"\x1b\[[0-9;]*m")
HEIGHT = 50
FEWER_SHARDS = 2000
"""The large cluster has a copy and a failed owner among so many shards, and they fit on no screen."""
TERMINALS = {
    f"{letters}-{width}{'-colour' if colour else ''}": RenderOptions(
        width=width, marks=letters == "utf8", ascii=letters == "ascii", colour=colour, height=HEIGHT
    )
    for letters in ("utf8", "ascii")
    for width in (80, 200)
    for colour in (False, True)
}


def event(
    time: int,
    command: str,
    summary: str,
    owners: tuple[ShardOwner, ...] | None,
    *,
    generation: int | None = 7,
    actor: str = "ana@ops",
    **result: Any,
) -> HistoryEntry:
    """``result``: the ids in the result of the command."""
    entry = HistoryEntry("0", 70, False, command, b"", summary, result, actor, time, (), 1)
    return replace(entry, generation=generation, owners=owners)


@cache
def small() -> StatusView:
    snapshot = contract_example().snapshot()
    return evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW)


@cache
def large(shards: int = 10_000) -> StatusView:
    """Shards on 50 nodes in three zones. Two nodes are down, some copies are running, some have failed.

    A plan moves the shards of one of the nodes that are down.
    """
    cluster, rng = ClusterBuilder(), random.Random(5)
    for node_id in range(1, 51):
        cluster.node(node_id, live=node_id not in (7, 31))
        zone = {"zone": "abc"[node_id % 3]}
        record = Node(id=node_id, host=f"db-{node_id}.example:8088", labels=zone, state="joined", reports_liveness=True)
        cluster.put(keys.node(node_id), record)
    paths = [(f"db{number}", "autogen") for number in range(10)]
    for path in paths:
        cluster.policy(*path, group_duration="1d")
    moves: list[Move] = []
    for shard in range(1, shards + 1):
        path, day = paths[shard % 10], shard // 10
        owners = [owner(node) for node in rng.sample(range(1, 51), 2)]
        start = at("2026-11-25") - day * DAY
        if shard % 1999 == 0:
            owners[0] = owner(owners[0].node_id, "failed", reason="disk full", attempt=1)
        elif shard % 1500 == 0:
            owners[1] = owner(owners[1].node_id, "copying", source=owners[0].node_id, attempt=1)
            progress = {"done": 10 * MIB, "total": 40 * MIB, "rate": MIB, "updated": NOW}
            cluster.progress(path, shard, owners[1].node_id, attempt=1, **progress)
            moves.append(Move(shard, 0, owners[1].node_id, owners[0].node_id, 40 * MIB))
        elif 7 in (owners[0].node_id, owners[1].node_id):
            moves.append(Move(shard, 7, next(node for node in range(8, 50) if owner(node) not in owners)))
        cluster.group(shard, path, start, {shard: owners}, length=DAY)
    put_plan(cluster, plan_record(id=4, kind=PlanKind.REPAIR, reason="n7 is lost"), moves)
    put_plan(cluster, plan_record(id=5, state=PlanState.PAUSED), [])
    snapshot = cluster.snapshot()
    return evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW)


def example_history() -> ShardHistory:
    """The history of shard 18 in `contract_example`. The owners before its second event are compacted."""
    start = at("2026-11-23")
    events = [
        event(start, "create group", "created shard group 10", None, generation=None),
        event(start + DAY // 2, "remove owner", "shard 18 was removed from node 4 (it was active)", (owner(1),)),
        event(
            start + DAY,
            "begin copy",
            "node 2 copies shard 18 from node 1, attempt 1",
            (owner(1), owner(2, "copying", source=1, attempt=1)),
        ),
        event(
            start + DAY + DAY // 4,
            "fail owner",
            "node 2 failed at shard 18: no room",
            (owner(1), owner(2, "failed", attempt=1, reason="no room")),
            actor="n2",
        ),
        event(
            NOW - 300 * 10**9,
            "begin copy",
            "node 2 copies shard 18 from node 1, attempt 2",
            (owner(1), owner(2, "copying", source=1, attempt=2, retries=1)),
        ),
    ]
    return ShardHistory(events, "the owners after 1 of 5 changes are not known, because etcd has compacted them")


def example_plans() -> list[PlannedMove]:
    plan = MovePlan(id=3, kind=PlanKind.REPAIR, state=PlanState.RUNNING, moves=1, pages=1)
    return [PlannedMove(plan, Move(18, 0, 2), MoveState.COPYING)]


def draw(screen: str, options: RenderOptions) -> list[str]:
    view = large() if screen.endswith("large") else small()
    match screen.split("-", maxsplit=1)[0]:
        case "status":
            return status_screen(view, options)
        case "map":
            return map_lines(list(view.statuses.outlines()), make_map(view), options)
        case "timeline":
            return timeline_lines(18, example_history(), NOW, options)
    status = next(status for status in view.statuses if status.shard_id == (21 if screen == "explain-lost" else 18))
    has_history = screen == "explain-copying"
    explanation = explain_shard(
        status,
        example_history() if has_history else ShardHistory((), "the ledger has no entries about shard 21 any more"),
        view.snapshot,
        example_plans() if has_history else (),
        NOW,
    )
    return explanation_lines(explanation, options)


ALL = ["status-small", "status-large", "map-small", "map-large", "timeline", "explain-copying", "explain-lost"]


def make_case(screen: str, terminal: str) -> object:
    """The large screens are slow to draw. Two terminals show them in each width, with each alphabet, and in colour."""
    marks = [pytest.mark.long] if "large" in screen else []
    if "large" in screen and terminal not in ("utf8-80-colour", "ascii-200"):
        marks.append(pytest.mark.soak)
    return pytest.param(screen, terminal, marks=marks)


@pytest.mark.parametrize(
    ("screen", "terminal"), [make_case(screen, terminal) for screen in ALL for terminal in TERMINALS]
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
@pytest.mark.parametrize("terminal", [name if name == "ascii-80" else soak(name) for name in TERMINALS])
def test_ten_thousand_shards_fit_one_page(terminal: str) -> None:
    lines = [SGR.sub("", line) for line in draw("status-large", TERMINALS[terminal])]
    view = large()
    assert len(lines) < HEIGHT, "the shell's prompt needs a line"
    ok = view.summary.by_health[Health.OK]
    assert f"{ok:,} ok" in "\n".join(lines[:4])
    assert any(line.startswith("wrong:   ") and "node down: n7 (" in line for line in lines)
    assert any(line.startswith("where:   db2 (") for line in lines)
    assert any(line.startswith("moving:  plan 4 (repair, running): 0 of ") for line in lines)
    assert any(re.search("1 shard from n[0-9]+ to n[0-9]+;", line) for line in lines), "running copies"
    (others,) = [line for line in lines if re.match(r"[0-9,]+ more: ", line)]
    assert f"{ok:,} ok" in others
    begin = next(number for number, line in enumerate(lines) if line.startswith("Next: n7 (db-7.example:8088) "))
    steps = [line.strip().partition("  # ")[0] for line in lines[begin + 1 :] if "etcdmeta" in line]
    assert steps == ["etcdmeta node show 7 31", "etcdmeta shard explain 904", "etcdmeta plan apply 5"]


@pytest.mark.long
@pytest.mark.parametrize("terminal", ["utf8-80-colour", soak("ascii-200")])
@pytest.mark.parametrize("height", [24, soak(30), soak(50), 80])
def test_the_screen_fills_the_terminal(terminal: str, height: int) -> None:
    lines = draw("status-large", replace(TERMINALS[terminal], height=height))
    assert height - 4 <= len(lines) < height


@pytest.mark.long
@pytest.mark.parametrize(
    ("wide", "wanted"), [(True, ShardFilter()), (False, ShardFilter(databases=tuple(f"db{n}" for n in range(10))))]
)
def test_all_shards_are_shown_with_a_filter_or_wide(wide: bool, wanted: ShardFilter) -> None:
    snapshot = large(FEWER_SHARDS).snapshot
    view = evaluate_shards(snapshot, SNAPSHOT_INFO, wanted, now=NOW)
    assert len(status_screen(view, RenderOptions(width=200, height=HEIGHT, wide=wide))) > FEWER_SHARDS


@pytest.mark.long
def test_all_shards_are_shown_in_a_pipe() -> None:
    assert len(status_screen(large(FEWER_SHARDS), RenderOptions())) > FEWER_SHARDS


@pytest.mark.long
@pytest.mark.parametrize("options", [RenderOptions(), RenderOptions(width=80, height=24)], ids=["pipe", "filter"])
def test_pipes_and_filters_keep_the_summary(options: RenderOptions) -> None:
    lines = status_screen(large(FEWER_SHARDS)._replace(filtered=options.width is not None), options)
    assert {"wrong:", "where:", "moving:"} <= {line.split()[0] for line in lines[: lines.index("")]}


def test_hidden_shards_that_are_all_ok() -> None:
    cluster = ClusterBuilder()
    cluster.node(1)
    cluster.policy("a", "p", replicas=1)
    for shard in range(1, 101):
        cluster.group(shard, ("a", "p"), NOW - shard * 7 * DAY, {shard: [owner(1)]})
    lines = status_screen(
        evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW), RenderOptions(width=100, height=30)
    )
    assert len(lines) < 30
    shown = sum("a.p" in line for line in lines)
    assert f"{100 - shown} more shards are ok (to list them, use -o wide or a filter such as --health ok)" in lines
    assert not any(line.startswith(("wrong: ", "where: ", "moving: ")) for line in lines)


def row_of(lines: Sequence[str], node: str) -> str:
    (row,) = [line for line in lines if line.startswith(node + " ")]
    return row.split()[-1]


@pytest.mark.long
@pytest.mark.parametrize("height", [12, HEIGHT], ids=["shortened", "complete"])
@pytest.mark.parametrize("screen", ["status-small", "map-small", "timeline"])
def test_a_legend_explains_exactly_the_marks_that_are_drawn(screen: str, height: int) -> None:
    marks = {symbol.mark for symbol in OWNER_SYMBOLS.values()}
    lines = draw(screen, replace(TERMINALS["utf8-200"], height=height))
    (legend,) = [line for line in lines if line[:1] in marks]
    assert marks & set(legend) == marks & set("".join(lines[: lines.index(legend)]))


@pytest.mark.long
def test_a_map_column_shows_the_worst_of_its_shards() -> None:
    view = large(FEWER_SHARDS)
    lines = map_lines(list(view.statuses.outlines()), make_map(view), RenderOptions(width=80))
    assert set(row_of(lines, "n7")) <= set("D."), "the node is down"
    failed = [s for s in view.statuses for o in s.owners if o.status == "failed" and o.node_id not in (7, 31)]
    assert sum("F" in row_of(lines, f"n{node}") for node in range(1, 51)) == len(
        {o.node_id for s in failed for o in s.owners if o.status == "failed"}
    )


@pytest.mark.long
def test_a_pipe_has_a_column_for_each_shard() -> None:
    view = large(FEWER_SHARDS)
    lines = map_lines(list(view.statuses.outlines()), make_map(view), RenderOptions())
    assert len(row_of(lines, "n1")) == FEWER_SHARDS


def test_the_timeline_shows_short_failures() -> None:
    events = [
        event(NOW - 100 * DAY, "create group", "created", (owner(1),)),
        event(NOW - 50 * DAY, "fail owner", "failed", (owner(1, "failed", reason="x"),)),
        event(NOW - 50 * DAY + 1, "set owner status", "back", (owner(1),)),
    ]
    row = timeline_lines(1, ShardHistory(events), NOW, RenderOptions(width=60))[1]
    assert row.count("F") == 1
    assert set(row.split()[1]) == {"a", "F"}


@pytest.mark.parametrize(
    ("state", "blocked", "expected"),
    [
        (MoveState.WAITING, "", "it may have to wait, because the plan allows 16 copies at a time"),
        (MoveState.WAITING, "node 2 is down", "it cannot continue now: node 2 is down"),
        (MoveState.COPYING, "", "n2 is copying"),
        (MoveState.COPIED, "", "n1 will be removed as an owner next"),
        (MoveState.DONE, "", "this is done"),
        (MoveState.VOID, "", "there is nothing left to do"),
    ],
)
def test_explain_describes_the_move_of_a_plan(state: MoveState, blocked: str, expected: str) -> None:
    view = small()
    status = next(status for status in view.statuses if status.shard_id == 18)
    plan = MovePlan(id=3, kind=PlanKind.REBALANCE, state=PlanState.RUNNING, moves=1, pages=1)
    planned = PlannedMove(plan, Move(18, 1, 2), state, blocked)
    explanation = explain_shard(status, example_history(), view.snapshot, [planned], NOW)
    assert expected in explanation.plans[0]
    assert any(step.startswith("etcdmeta plan apply 3") for step in explanation.next) is not planned.is_settled
