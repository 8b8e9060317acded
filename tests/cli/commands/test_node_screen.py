"""`node list` and `node show` for nodes in all states."""

from __future__ import annotations

import io
import json
import time
from typing import Any

import pytest

from etcdmeta.cli.commands.node import format_node_details
from etcdmeta.cli.display.output import Output
from etcdmeta.model.entities import NEVER_CURRENT, Liveness, Node
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.report.nodes import make_node_listing
from tests.cli.conftest import Cli, validate
from tests.report.snapshots import DAY, SNAPSHOT_INFO, ClusterBuilder, at, owner

SINCE = at("2026-11-25T11:00:00Z")
MINUTE = 60 * 10**9
COLUMNS = ["NODE", "STATE", "SINCE", "HOST", "LABELS", "SHARDS", "GENERATION", "LAG", "VERSION", "WEIGHT", "DISK"]
WIDE = ["ADDRESS", "INSTANCE", "FLAPPING", "RECORD", "FREE", "SIZE", "WRITTEN/S", "READ/S"]
KEYS = [
    "id", "host", "state", "labels", "live", "liveSince", "version", "owners", "condition", "joinedAt", "generation",
    "lag", "cacheAgeSeconds", "agentAddress", "instance", "flapping", "interruptions", "schemaVersion", "downSince",
    "databaseProblem", "usesGate", "maintenanceUntil", "maintenanceReason", "damagedShards", "storageProblems",
    "weight", "diskUsedPercent", "diskLevel", "diskUsedBytes", "diskFreeBytes", "diskDatabaseBytes", "sizeBytes",
    "minSizeBytes", "pointsWrittenPerSecond", "pointsReadPerSecond", "refusedFraction", "busy", "problems",
    "impairments", "unreachedBy", "shardsInDoubt",
]  # fmt: skip


def add(cluster: ClusterBuilder, node_id: int, liveness: dict[str, Any] | None, **fields: Any) -> None:
    values = {"id": node_id, "host": f"h{node_id}:8088", "reports_liveness": True, **fields}
    cluster.put(keys.node(node_id), Node(**values))
    if liveness is not None:
        fields = {"node_id": node_id, "instance": 0xABC, "since": SINCE, "version": "0.1.0", **liveness}
        cluster.put(keys.liveness(node_id), Liveness(**fields))


def nodes_in_all_states() -> Snapshot:
    now = time.time_ns()
    cluster = ClusterBuilder()
    generation = SNAPSHOT_INFO.generation
    add(cluster, 1, {"generation": generation, "agent_address": "h1:8188"}, labels={"zone": "a"})
    add(cluster, 2, None)
    add(cluster, 3, {"generation": generation - 5, "cache_age": 70 * 10**9}, state="draining")
    add(cluster, 4, None, joined_at=now - 10**9)
    add(cluster, 5, None, reports_liveness=False)
    recently = tuple(now - minutes * MINUTE for minutes in (12, 3, 2, 1))
    add(cluster, 6, {"interruptions": recently, "cache_age": NEVER_CURRENT})
    add(cluster, 7, {"generation": generation + 3}, state="removing")
    add(cluster, 8, {}, state="removed")
    cluster.policy("metrics", "autogen")
    cluster.group(9, ("metrics", "autogen"), "2026-11-16", {17: [owner(1), owner(2)]})
    return cluster.snapshot()


def render(format: str) -> str:  # noqa: A002
    stream = io.StringIO()
    snapshot = nodes_in_all_states()
    output = Output(stream, format=format, colour=False, ascii_only=False, quiet=True, note=print)
    output.print_listing(make_node_listing(snapshot, snapshot.nodes(include_removed=True)), SNAPSHOT_INFO)
    return stream.getvalue()


def test_a_database_without_a_check_is_unknown() -> None:
    cluster = ClusterBuilder()
    add(cluster, 1, {"database_unchecked": True})
    add(cluster, 2, {})
    snapshot = cluster.snapshot()
    unchecked, other = make_node_listing(snapshot, snapshot.nodes()).items
    assert "unknown: the agent has no --database-check" in "\n".join(format_node_details(snapshot, unchecked))
    assert "Database" not in "\n".join(format_node_details(snapshot, other))


def test_the_table() -> None:
    header, *rows = [line.split() for line in render("table").replace("live (flapping)", "live(flapping)").splitlines()]
    since = "2026-11-25T11:00:00Z"
    assert {tuple(row[-2:]) for row in rows} == {("1", "?")}, "the default weight, and an unknown disk"
    rows = [row[:-2] for row in rows]
    assert header == COLUMNS
    assert rows[0] == ["n1", "live", since, "h1:8088", "zone=a", "1", "1284", "0", "0.1.0"]
    assert rows[1] == ["n2", "down", "?", "h2:8088", "-", "1", "?", "?", "?"]
    assert rows[2] == ["n3", "draining", since, "h3:8088", "-", "0", "1279", "5", "0.1.0"]
    assert rows[3][:2] == ["n4", "joining"]
    assert rows[3][2].startswith("20")
    assert rows[4] == ["n5", "unknown", "-", "h5:8088", "-", "0", "?", "?", "?"]
    assert rows[5][:3] == ["n6", "live(flapping)", since]
    assert rows[6] == ["n7", "removing", since, "h7:8088", "-", "0", "1287", "0", "0.1.0"]
    assert rows[7] == ["n8", "removed", "-", "h8:8088", "-", "0", "?", "?", "?"]


def test_the_wide_table() -> None:
    lines = render("wide").splitlines()
    assert lines[0].split() == [*COLUMNS, *WIDE]
    assert lines[1].split("0.1.0")[1].split() == [
        "1",
        "?",
        "h1:8188",
        "0000000000000abc",
        "no",
        "(0",
        "in",
        "10m)",
        "joined",
        *"????",
    ]
    assert "yes (3 in 10m)" in lines[6]
    assert lines[8].split()[-6:] == ["removed", "?", "0", "B", "?", "?"]


def test_the_json() -> None:
    document = json.loads(render("json"))
    validate(document)
    items = {item["id"]: item for item in document["items"]}
    assert all(list(item) == KEYS for item in items.values()), "the keys must not change"
    assert [item["condition"] for item in items.values()] == [
        "live", "down", "draining", "joining", "unknown", "live", "removing", "removed",
    ]  # fmt: skip
    assert (items["1"]["lag"], items["1"]["cacheAgeSeconds"], items["1"]["instance"]) == (0, 0, str(0xABC))
    assert (items["2"]["generation"], items["2"]["lag"], items["2"]["flapping"]) == (None, None, None)
    assert (items["3"]["lag"], items["3"]["cacheAgeSeconds"], items["3"]["state"]) == (5, 70, "draining")
    assert (items["6"]["flapping"], items["6"]["interruptions"], items["6"]["cacheAgeSeconds"]) == (True, 3, None)
    assert [items[number]["live"] for number in ("1", "2", "5", "8")] == [True, False, None, False]
    assert items["8"]["liveSince"] is None, "the reports of a removed node are ignored"


def test_old_data_does_not_tell_how_current_a_node_is() -> None:
    snapshot = nodes_in_all_states()
    item = make_node_listing(snapshot, snapshot.nodes(), is_current=False).items[0]
    assert (item.lag, item.cache_age_seconds) == (None, None)
    screen = format_node_details(snapshot, item, is_current=False)
    assert {"Generation:  1284 (last known)", "Cache:       unknown without etcd"} <= set(screen)


def test_the_details() -> None:
    snapshot = nodes_in_all_states()
    screens = [format_node_details(snapshot, item) for item in make_node_listing(snapshot, snapshot.nodes()).items]
    assert "State:       live" in screens[0]
    assert "Generation:  1284 (0 behind)" in screens[0]
    assert "Shard:       17  metrics.autogen  group 9  active" in screens[0]
    assert "Since:   ?" in screens[1]
    assert "Generation" not in screens[1]
    assert "Cache:       70 s old" in screens[2]
    assert "State:       live (flapping)" in screens[5]
    assert "Cache:       never up to date" in screens[5]
    assert "Restarts:    3 in the last 10 minutes outside maintenance, with lost leases" in screens[5]


def node_with_many_shards() -> Snapshot:
    """Node 1 owns 420 shards of two policies. Two are being copied, one has failed."""
    cluster = ClusterBuilder()
    add(cluster, 1, {"generation": SNAPSHOT_INFO.generation})
    statuses = {7: "copying", 11: "failed", 400: "copying"}
    for name, first, count in (("metrics", 1, 380), ("logs", 381, 40)):
        cluster.policy(name, "autogen", group_duration="1d")
        for shard in range(first, first + count):
            owned = [owner(1, statuses.get(shard, "active"), reason="disk full" if shard == 11 else ""), owner(2)]
            cluster.group(shard, (name, "autogen"), at("2026-11-16") - shard * DAY, {shard: owned}, length=DAY)
    return cluster.snapshot()


@pytest.mark.long
def test_a_node_with_many_shards_fits_the_terminal() -> None:
    snapshot = node_with_many_shards()
    (item,) = make_node_listing(snapshot, snapshot.nodes()).items
    lines = format_node_details(snapshot, item, 24)
    assert len(lines) <= 22
    assert lines[-7:] == [
        "Owns:        420 shards, size unknown",
        "Of:          metrics.autogen: 378 active, 1 copying, 1 failed",
        "Of:          logs.autogen: 39 active, 1 copying",
        "Shard:       11  metrics.autogen  group 11  failed (disk full)",
        "Shard:       7  metrics.autogen  group 7  copying",
        "Shard:       400  logs.autogen  group 400  copying",
        "             and 417 more; to list them: -o wide, or `etcdmeta shard status --node 1`",
    ]
    # All shards are listed if they fit, or if the output is not a terminal.
    for height in (None, 500):
        lines = format_node_details(snapshot, item, height)
        assert sum(line.startswith("Shard:") for line in lines) == 420
    # This also works with many problems and on a small terminal.
    cluster = ClusterBuilder()
    add(cluster, 1, None)
    for number in range(1, 41):
        cluster.policy(f"db{number}", "autogen")
        cluster.group(number, (f"db{number}", "autogen"), "2026-11-16", {number: [owner(1, "failed")]})
    (item,) = make_node_listing(cluster.snapshot(), cluster.snapshot().nodes()).items
    for height in (5, 24, 40):
        lines = format_node_details(cluster.snapshot(), item, height)
        assert len(lines) <= max(height - 2, 10 + 8)  # ten fields, and the least lines for shards
        named = sum(line.startswith("Shard:") for line in lines)
        assert named >= 3
        assert f"and {40 - named} more; " in lines[-1]
        assert any("more policies" in line for line in lines)


def test_exit_code_and_keys_of_the_json(etcd_cli: Cli) -> None:
    assert etcd_cli("node", "join", "--host", "a:8088").code == 0
    assert etcd_cli("node", "list", "--exit-code").code == 0
    listed = etcd_cli("node", "list", "-o", "json").items[0]
    assert list(listed) == KEYS
    assert listed["condition"] == "unknown"


def test_counted_shards_are_not_followed_by_more():
    cluster = ClusterBuilder()
    add(cluster, 1, None)
    cluster.policy("db", "autogen")
    cluster.group(1, ("db", "autogen"), "2026-11-16", {number: [owner(1)] for number in range(1, 141)})
    (item,) = make_node_listing(cluster.snapshot(), cluster.snapshot().nodes()).items
    *_, counted, hint = format_node_details(cluster.snapshot(), item, 24)
    assert counted.endswith("140 active")
    assert hint.strip().startswith("to list them")
