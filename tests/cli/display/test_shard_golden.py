"""Compares the screens of `shard status` with the files below golden/.

ETCDMETA_GOLDEN=write writes the files again; check the diff.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from etcdmeta.cli.display.shard_screen import status_screen
from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.cli.display.text import display_width
from etcdmeta.report.shard_status import ShardFilter, StatusView, evaluate_shards
from etcdmeta.report.shard_troubles import count_troubled_shards
from tests.report.snapshots import DAY, NOW, SNAPSHOT_INFO, ClusterBuilder, contract_example, owner

GOLDEN = Path(__file__).parents[1] / "golden"
SGR = re.compile(r"\x1b\[[0-9;]*m")

TERMINALS = {
    "utf8-200": RenderOptions(width=200, marks=True),
    "utf8-80": RenderOptions(width=80, marks=True),
    "ascii-200": RenderOptions(width=200, ascii=True),
    "ascii-80": RenderOptions(width=80, ascii=True),
    "utf8-40": RenderOptions(width=40, marks=True),
    "pipe": RenderOptions(),
    "pipe-wide": RenderOptions(wide=True),
    "quiet": RenderOptions(quiet=True),
}


def contract() -> StatusView:
    return evaluate_shards(contract_example().snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW)


def odd() -> StatusView:
    """Rare cases: names that need quotes or escapes, removed nodes, unknown statuses, deleted shards, no owners."""
    cluster = ClusterBuilder()
    cluster.node(1, live=None)
    cluster.node(2, live=None, state="removed")
    cluster.policy("dotted.name", 'say "hi"', replicas=1, duration="7d", group_duration="1d")
    cluster.policy("日本\u202e", "autogen", replicas=1)
    path = ("dotted.name", 'say "hi"')
    cluster.group(1, path, "2026-11-25", {1: [owner(1), owner(2)], 2: []}, length=DAY)
    cluster.group(2, path, "2026-11-17", {3: [owner(1, "parked"), owner(7)]}, length=DAY)
    cluster.group(3, path, "2026-11-10", {4: [owner(1)]}, length=DAY, deleted_at=NOW - DAY)
    cluster.group(
        4,
        ("日本\u202e", "autogen"),
        "2026-11-24T06:00:00Z",
        {5: [owner(1)]},
        length=6 * 3600 * 10**9,
        truncated_at=NOW - DAY,
    )
    return evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(deleted=True), now=NOW)


def stale() -> StatusView:
    info = type(SNAPSHOT_INFO)(
        SNAPSHOT_INFO.cluster_id, SNAPSHOT_INFO.generation, SNAPSHOT_INFO.revision, NOW - 95 * 10**9, 95.0
    )
    snapshot = contract_example().snapshot()
    return evaluate_shards(
        snapshot, info, ShardFilter(shards=(17, 18)), now=NOW, max_age=30.0, problem="no member answers"
    )


def empty() -> StatusView:
    cluster = ClusterBuilder()
    cluster.node(1, live=None)
    return evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW)


VIEWS = {"contract": contract, "odd": odd, "stale": stale, "empty": empty}
SCREENS = [("contract", terminal) for terminal in TERMINALS]
SCREENS += [(view, terminal) for view in ("odd", "stale", "empty") for terminal in ("utf8-200", "ascii-80", "pipe")]


@pytest.mark.parametrize(("view", "terminal"), SCREENS)
def test_screen(view: str, terminal: str) -> None:
    drawn = "\n".join(status_screen(VIEWS[view](), TERMINALS[terminal])) + "\n"
    path = GOLDEN / f"status-{view}-{terminal}.txt"
    if os.environ.get("ETCDMETA_GOLDEN") == "write":
        path.write_text(drawn)
    assert drawn == path.read_text()


@pytest.mark.parametrize("terminal", ["utf8-200", "utf8-80", "ascii-200", "ascii-80"])
@pytest.mark.parametrize("view", VIEWS)
def test_it_fits_the_terminal(view: str, terminal: str) -> None:
    for line in status_screen(VIEWS[view](), TERMINALS[terminal]):
        assert display_width(line) <= TERMINALS[terminal].width or line.startswith("Next:"), line


@pytest.mark.parametrize("view", VIEWS)
def test_ascii_output_has_words_instead_of_marks(view: str) -> None:
    text = "\n".join(status_screen(VIEWS[view](), TERMINALS["ascii-200"]))
    assert text.isascii()
    assert all(mark not in text for mark in "●◐◑✖○⊘")


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize("width", [None, 80, 200])
def test_colours_add_no_text(view: str, width: int | None) -> None:
    plain = RenderOptions(width=width, marks=width is not None)
    painted = RenderOptions(width=width, marks=width is not None, colour=True)
    coloured = status_screen(VIEWS[view](), painted)
    assert [SGR.sub("", line) for line in coloured] == status_screen(VIEWS[view](), plain)
    assert any(SGR.search(line) for line in coloured)


def test_control_characters_are_escaped() -> None:
    cluster = ClusterBuilder()
    cluster.node(1)
    cluster.policy("a\x1b[2Jb\u202ec", "x\ny", replicas=1)
    cluster.group(1, ("a\x1b[2Jb\u202ec", "x\ny"), "2026-11-23", {1: [owner(1, "failed", reason="\x07\x1b]0;t\x07")]})
    lines = status_screen(
        evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW), TERMINALS["utf8-200"]
    )
    assert all(line.isprintable() for line in lines)


def test_nothing_is_cut_in_a_pipe() -> None:
    cluster = ClusterBuilder()
    cluster.node(1)
    cluster.policy("d" * 200, "p" * 200, replicas=1)
    cluster.group(1, ("d" * 200, "p" * 200), "2026-11-23", {1: [owner(1, "failed", reason="r" * 500)]})
    view = evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW)
    piped = "\n".join(status_screen(view, RenderOptions()))
    assert "d" * 200 in piped
    assert "r" * 500 in piped
    assert "…" in "\n".join(status_screen(view, TERMINALS["utf8-80"]))


@pytest.mark.parametrize("name", ["contract", "odd", "empty"])
def test_health_counts_the_same_unavailable_shards(name: str) -> None:
    view = VIEWS[name]()
    assert count_troubled_shards(view.statuses).unavailable == sum(s.health == "unavailable" for s in view.statuses)


def test_screen_in_the_readme() -> None:
    cluster, metrics, logs = ClusterBuilder(), ("metrics", "autogen"), ("logs", "autogen")
    cluster.node(1)
    cluster.node(2)
    cluster.node(3, live=False, down_since=NOW - 360 * 10**9, host="db-3:8088")
    cluster.policy(*metrics)
    cluster.policy(*logs)
    cluster.group(1, metrics, "2026-11-09", {1: [owner(1), owner(2)]})
    cluster.group(2, metrics, "2026-11-16", {2: [owner(2, "failed", reason="disk full"), owner(3)]})
    cluster.group(3, metrics, "2026-11-23", {3: [owner(3), owner(1)]})
    cluster.group(4, logs, "2026-11-16", {4: [owner(2), owner(3), owner(1, "copying", source=2, attempt=2)]})
    cluster.group(5, logs, "2026-11-23", {5: [owner(2), owner(1)]})
    cluster.progress(logs, 4, 1, attempt=2, done=610 << 20, total=1000 << 20, rate=12 << 20, updated=NOW)
    mebibytes = {1: 3280, 2: 3470, 3: 1230, 4: 1000, 5: 370}
    for node_id, shard_ids in {1: (1, 3, 5), 2: (1, 2, 4, 5), 3: (2, 3, 4)}.items():
        cluster.sizes(node_id, {shard_id: mebibytes[shard_id] << 20 for shard_id in shard_ids})
    view = evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW)
    drawn = "\n".join(status_screen(view, TERMINALS["utf8-80"])) + "\n"
    path = Path(__file__).parents[3] / "README.md"
    shown = path.read_text().split("$ etcdmeta shard status\n")[1].partition("```")[0]
    if os.environ.get("ETCDMETA_GOLDEN") == "write":
        path.write_text(path.read_text().replace(shown, drawn))
    else:
        assert shown == drawn
