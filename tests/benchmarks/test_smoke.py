"""All benchmarks run and report every row. With only a hundred groups the numbers themselves are meaningless."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from dataclasses import replace
from functools import partial
from itertools import pairwise

import jsonschema
import pytest

from etcdmeta import __version__
from tests.benchmarks import fleet
from tests.benchmarks.ingest import cases, loads
from tests.benchmarks.ingest.baselines import Influxd, VictoriaMetrics
from tests.benchmarks.ingest.readers import parse_lines
from tests.benchmarks.ingest.runs import Runs
from tests.benchmarks.ingest.tsbs import INTERVAL, START, Load, make_bodies
from tests.benchmarks.many_agents import cases as many_agents
from tests.benchmarks.many_agents.costs import measure_delivery
from tests.benchmarks.many_agents.mixed_cluster import start_mixed_cluster
from tests.benchmarks.measure import Result, Scale, Spread
from tests.benchmarks.old_shards import building
from tests.benchmarks.report import as_json, as_markdown
from tests.benchmarks.run import main
from tests.benchmarks.topics import MAIN_RUN, TOPICS
from tests.sizes import soak

pytestmark = pytest.mark.usefixtures("etcd_binaries")

TINY = Scale(groups=100, rounds=1, operations=4)
RESULTS = {
    "commands": 4, "delivery": 2, "cold_start": 1, "shard_status": 8, "many_agents": 43, "shard_server_requests": 4,
    "shard_server_copy": 3, "ingest": 7, "small_writes": 12, "fleet_pace": 5, "old_shards_writing": 3,
    "old_shards_dashboard": 10, "old_shards_upkeep": 10, "series_queries": 8, "series_memory": 4, "shards_memory": 4,
    "query_memory": 5, "old_shards_week": 15, "snapshot": 6, "memory_gc": 3, "custom_records": 7, "deadlines": 9,
    "routing": 7, "writes": 4, "startup": 3, "shards": 6, "scattered": 2, "sized": 2, "agents": 7,
    "many_agents_variants": 21, "new_groups": 3, "planning": 8, "node_selectors": 6, "applying": 2, "influxdb": 5,
    "importing": 1, "ingest_variants": 13, "small_writes_variants": 17, "many_files": 4, "overload": 23, "queries": 11,
    "fleet_queries": 8, "last_value": 3, "deletions": 33, "large_rows": 1, "old_shards": 4, "old_shards_duckdb": 4,
    "old_shards_rolling": 3, "old_shards_moves": 6, "old_shards_series": 2, "old_shards_deletions": 4,
    "old_shards_late_hosts": 3, "old_shards_old_deletion": 2, "crashes": 16, "versions": 10,
}  # fmt: skip
"""Topic → number of its results, without those for VictoriaMetrics."""
SHORT = ("cold_start", "snapshot", "routing", "planning", "node_selectors", "importing")
"""These topics need so little time that CI runs them."""

_SPREAD = {
    "type": ["object", "null"],
    "required": ["median", "low", "high"],
    "additionalProperties": {"type": "number"},
}
_RESULT = {
    "type": "object",
    "required": ["what", "setting", "measured", "unit"],
    "properties": {
        "measured": _SPREAD,
        "unit": {"enum": ["", "×", "%", "µs", "ms", "s", "B", "KiB", "MB", "MB/s"]},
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


def assert_reported(results: list[Result]) -> None:
    jsonschema.validate(json.loads(json.dumps(as_json(results, TINY))), SCHEMA)
    table = as_markdown(results, TINY)
    assert all(f"| {result.what} | {result.setting} |" in table for result in results)


@pytest.mark.long
@pytest.mark.timeout(1200)  # Old shards wait several times until their nodes are at rest.
@pytest.mark.parametrize("name", [name if name in SHORT else soak(name) for name in TOPICS])
def test_a_topic_is_measured_and_reported(name: str, tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(building, "KEPT", tmp_path)
    results = list(TOPICS[name](TINY))
    assert sum(VictoriaMetrics.PROGRAM not in result.what for result in results) == RESULTS[name]
    assert_reported(results)


def test_the_main_run_goes_on_after_a_topic_has_failed(tmp_path, capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    def measure_once(name, _scale):
        yield Result(f"figure of {name}", "nowhere", Spread.of([1]), "s")
        assert name != "delivery", "the other client does not answer"

    for name in TOPICS:
        monkeypatch.setitem(TOPICS, name, partial(measure_once, name))
    assert main(["--json", str(tmp_path / "results.json")]) == 1
    table, progress = capsys.readouterr()
    expected = [f"figure of {name}" for name in MAIN_RUN]
    assert re.findall(r"figure of \w+", table) == expected
    assert [result["what"] for result in json.loads((tmp_path / "results.json").read_text())["results"]] == expected
    assert "the other client does not answer" in progress
    assert progress.endswith("have failed, and lack results: delivery\n")
    assert main(["--only", "old_shards_week"]) == 0


@pytest.mark.parametrize("arguments", ["--json /no/such/folder/results.json", "--rounds 0", "--size -5", "--only gone"])
def test_a_wrong_option_is_refused_before_anything_is_measured(arguments: str, capsys, monkeypatch) -> None:
    monkeypatch.setitem(TOPICS, "commands", lambda _scale: pytest.fail("a topic has begun"))
    with pytest.raises(SystemExit, match="2"):
        main(["--only", "commands", *arguments.split()])
    assert arguments.split(maxsplit=1)[0] in capsys.readouterr().err.splitlines()[-1]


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
    monkeypatch.setattr(Influxd, "PROGRAM", "no-such-program")
    monkeypatch.setattr(VictoriaMetrics, "PROGRAM", "no-such-extra")
    results = list(cases.one_node(Runs(TINY)))
    lacking = [result for result in results if "no-such-program" in result.what]
    assert [result.measured for result in lacking] == [None] * 3
    assert not [result for result in results if "no-such-extra" in result.what]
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
    assert [result.measured.median > 0 for result in results] == [True]
    assert_reported(results)
