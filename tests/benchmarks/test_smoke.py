"""All benchmarks run and report every row. With only a hundred groups the numbers themselves are meaningless."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from dataclasses import replace
from itertools import pairwise

import jsonschema
import pytest

from etcdmeta import __version__
from tests.benchmarks import fleet
from tests.benchmarks.ingest import goals, loads
from tests.benchmarks.ingest.baselines import VictoriaMetrics
from tests.benchmarks.ingest.readers import parse_lines
from tests.benchmarks.ingest.runs import Runs
from tests.benchmarks.ingest.tsbs import INTERVAL, START, Load, make_bodies
from tests.benchmarks.many_agents import goals as many_agents
from tests.benchmarks.many_agents.costs import measure_delivery
from tests.benchmarks.many_agents.mixed_cluster import start_mixed_cluster
from tests.benchmarks.measure import Result, Scale
from tests.benchmarks.report import as_json, as_markdown
from tests.benchmarks.run import BENCHMARKS, measure

pytestmark = pytest.mark.usefixtures("etcd_binaries")

TINY = Scale(groups=100, rounds=1, operations=4)
ROWS = {row: (1 if row in {3, 4, 7, 8} else 2) for row in range(2, 11)} | {9: 3, 13: 1, 14: 7, 15: 2, 30: 4, 31: 6}
"""Number of a goal → number of results for it."""
ROWS[32] = 1  # the time of a catch-up, row 33, needs the history of the repository
ROWS |= {34: 8, 35: 4, 36: 1, 40: 5, 41: 15, 42: 4, 43: 5, 44: 19}
ROWS[47] = 6
ROWS[50] = 3
ROWS[56] = 2
ROWS[60] = 23
ROWS[70] = 9
ROWS[72] = 17
ROWS[76] = 5
ROWS[98] = 2
ROWS[123] = 7
ROWS[45] = 1  # `shards_between`, row 46, needs the history too

_SPREAD = {
    "type": ["object", "null"],
    "required": ["median", "low", "high"],
    "additionalProperties": {"type": "number"},
}
_RESULT = {
    "type": "object",
    "required": ["row", "what", "setting", "measured", "unit", "goal", "at_least", "goal_reached"],
    "properties": {
        "row": {"type": "integer"},
        "measured": _SPREAD,
        "unit": {"enum": ["", "×", "%", "µs", "ms", "s", "B", "KiB", "MB"]},
        "goal": {"type": ["number", "null"]},
        "goal_reached": {"type": ["boolean", "null"]},
    },
}
SCHEMA = {
    "type": "object",
    "required": ["machine", "scale", "results"],
    "properties": {
        "machine": {"type": "object", "required": ["cores", "cpu", "python", "etcd", "grpcio", "protobuf"]},
        "results": {"type": "array", "items": _RESULT},
    },
}


SHORT = {
    "cold_start": {4},
    "snapshot": {5, 6},
    "routing": {6, 40},
    "planning": {14},
    "node_selectors": {47},
    "importing": {13},
}
"""Benchmarks that need little time, with their rows."""
GOALS_OF_READING = {
    "queries": 9,
    "fleet_queries": 4,
    "series_queries": 4,
    "last_value": 2,
    "write_rate": 1,
    "fleet_write_rate": 1,
    "series_memory": 2,
    "shards_memory": 2,
    "old_shards": 5,
    "old_shards_duckdb": 2,
    "old_shards_writing": 1,
    "old_shards_rolling": 0,
    "old_shards_blocks": 7,
    "old_shards_scans": 4,
    "old_shards_moves": 4,
    "old_shards_dashboard": 8,
    "old_shards_series": 2,
    "old_shards_deletions": 2,
    "old_shards_late_hosts": 3,
    "old_shards_old_deletion": 1,
    "old_shards_week": 0,
}
"""Benchmark → number of its goals. Each starts its own nodes, so one test for all would risk its timeout."""


def assert_reported(results: list[Result]) -> None:
    jsonschema.validate(json.loads(json.dumps(as_json(results, TINY))), SCHEMA)
    table = as_markdown(results, TINY)
    assert all(f"| {result.what} | {result.setting} |" in table for result in results)


@pytest.mark.long
@pytest.mark.parametrize("name", SHORT)
def test_a_short_benchmark_is_measured_and_reported(name: str) -> None:
    results = list(measure(TINY, [name]))
    assert {result.row for result in results} == SHORT[name]
    assert_reported(results)


def test_the_load_has_unsorted_tags_and_values_that_walk() -> None:
    load = Load(points=1050, hosts=10, has_strings=True)
    bodies = make_bodies(load, lines_per_request=500)
    assert [body.count(b"\n") for body in bodies] == [500, 500, 50]
    text = b"".join(bodies).decode()
    assert text.count("usage_") + text.count('note="') == load.values == 10_552
    keys, fields, times = zip(*(line.split() for line in text.splitlines()[:: load.hosts]), strict=True)
    (key,) = set(keys)
    _, *tags = key.split(",")
    assert len(tags) == 10
    assert tags != sorted(tags)
    assert list(map(int, times)) == [START + report * INTERVAL for report in range(105)]
    walk = [int(re.match(r"usage_user=(\d+)i,", each)[1]) for each in fields]
    assert {0, 1, 2} <= {abs(after - before) for before, after in pairwise(walk)} <= {0, 1, 2, 3}
    assert {int(value) for value in re.findall(r"=(-?\d+)i", text)} == set(range(101))


@pytest.mark.long
def test_a_rack_has_100_series_that_are_scattered_in_the_order_of_keys() -> None:
    load = loads.prepare_many_series(replace(TINY, groups=1000))
    keys = sorted({value.series for value in parse_lines(load.bodies[0])})
    positions = [position for position, key in enumerate(keys) if ",rack=0," in key]
    assert len(positions) == 100
    assert {position // 100 for position in positions} == set(range(10))


@pytest.mark.long
def test_the_fleet_reports_at_its_own_seconds_with_gaps_and_changing_pods() -> None:
    reports = fleet.make_bodies(4000)
    assert fleet.make_bodies(1100, lines_per_request=5000) == [b"".join(reports[:1000]), b"".join(reports[1000:1100])]
    assert fleet.make_bodies(1, seed=2) != reports[:1]
    times_by_host, pods = defaultdict(list), set()
    for report in reports:
        keys, fields, times = zip(*(line.split() for line in report.decode().splitlines()), strict=True)
        assert [key.partition(",")[0] for key in keys] == ["cpu", "mem", "pod", "pod", "pod"]
        assert "".join(fields).count("=") == fleet.VALUES_PER_REPORT == 23
        (time,) = set(times)
        times_by_host[keys[0]].append(int(time) - START)
        pods.update(keys[2:])
    assert len(times_by_host) == 1000
    assert {times[0] % INTERVAL for times in times_by_host.values()} == set(range(0, INTERVAL, 10**9))
    gaps = {after - before for times in times_by_host.values() for before, after in pairwise(times)}
    assert {INTERVAL, 2 * INTERVAL} <= gaps <= {INTERVAL, 2 * INTERVAL, 3 * INTERVAL}
    assert 15 <= sum(times[0] >= INTERVAL for times in times_by_host.values()) <= 45  # about 3 % miss a report
    assert 3000 < len(pods) < 3100


@pytest.mark.long
def test_a_node_is_measured_although_a_baseline_is_not_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VictoriaMetrics, "PROGRAM", "no-such-program")
    results = list(goals.one_node(Runs(TINY)))
    lacking = [result for result in results if "no-such-program" in result.what]
    assert [result.goal_reached for result in lacking] == [None] * 3
    assert all(f"| not measured | {result.ours} |" in as_markdown(results, TINY) for result in lacking)
    assert_reported(results)


@pytest.mark.long
@pytest.mark.soak
def test_hollow_nodes_are_live_and_get_each_commit() -> None:
    settings = replace(many_agents.TINY, ttl=2)
    with start_mixed_cluster(settings.nodes, settings) as cluster:
        results = list(measure_delivery(cluster))
        # The leases are short, so a later snapshot may lack one again.
        snapshot = cluster.store.wait_for(lambda seen: all(seen.is_live(node.id) for node in seen.nodes()) and seen)
        assert [snapshot.liveness(node.id).version for node in snapshot.nodes()] == [__version__] * settings.nodes
        assert all(snapshot.copy_sizes(node_id) for node_id in cluster.hollow_ids)
    assert [result.goal for result in results] == [1.5]
    assert_reported(results)


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(1200)  # Old shards wait several times until their nodes are at rest.
@pytest.mark.parametrize("name", GOALS_OF_READING)
def test_a_benchmark_of_reading_reports_its_goals(name: str) -> None:
    results = list(measure(TINY, [name]))
    assert sum(result.goal is not None for result in results) == GOALS_OF_READING[name]
    assert_reported(results)


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(2400)
@pytest.mark.xdist_group("benchmarks")  # slow, so it must start early
def test_every_other_row_is_measured_and_reported() -> None:
    results = list(measure(TINY, [name for name in BENCHMARKS if name not in GOALS_OF_READING]))
    goals = [result.row for result in results if result.goal is not None]
    # Commands (2) and applying (15) are measured with one and with three members. Planning (14) has seven cases.
    # Rows 5, 6 and 10 have two results with a goal, row 9 has three.
    assert {row: goals.count(row) for row in ROWS} == ROWS
    assert [result.goal for result in results if result.row == 1] == [None, None]  # one command has no goal
    assert_reported(results)
