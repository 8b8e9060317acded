"""Sizes and rates on the screens of shards, databases and nodes."""

import csv
import json

import pytest

from etcdmeta.cli.commands.node import format_node_details
from etcdmeta.cli.display.shard_screen import status_screen
from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.model.entities import Liveness, NodeLoad
from etcdmeta.records import keys
from etcdmeta.report.nodes import make_node_listing
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from tests.cli.conftest import idle_steps
from tests.report.reported_sizes import report_sizes
from tests.report.snapshots import MIB, NOW, SNAPSHOT_INFO, contract_example


@pytest.fixture
def run(etcd_cli, etcd_store):
    """Each of four databases has one shard, with the ids 1 to 4, on both nodes."""
    for host in ("a:8088", "b:8088"):
        etcd_store.add_node(host)
    for name in ("unknown", "empty", "partly", "large"):
        etcd_store.create_database(name, replicas=2)
        etcd_store.create_shard_group(name, "autogen", NOW)
    report_sizes(etcd_store, 1, {2: 0, 3: 10 * MIB, 4: 20 * MIB, 99: 500 * MIB})
    report_sizes(etcd_store, 2, {2: 0, 4: 40 * MIB})
    return lambda line: etcd_cli(*line.split())


def words(text):
    return " ".join(text.split())


def test_shards(run):
    screen = run("shard status --sort size")
    assert "4 shards: 4 ok · ≥50 MiB, ≥70 MiB in all copies" in screen.lines
    assert [line.split(" ok ")[1].strip() for line in screen.lines[-4:]] == ["40 MiB", "10 MiB", "0 B", "?"]
    assert "1 shard: 1 ok · 40 MiB, 60 MiB in all copies" in run("shard status --db large").lines

    rows = csv.DictReader(run("shard status --sort size -o csv").lines)
    assert [(row["shardId"], row["sizeBytes"]) for row in rows][1:] == [("3", str(10 * MIB)), ("2", "0"), ("1", "")]
    summary = run("shard status -o json").json["summary"]
    assert (summary["sizeBytes"], summary["minSizeBytes"]) == (None, 50 * MIB)

    (item,) = run("shard show 3 -o json").items
    assert {owner["nodeId"]: owner["sizeBytes"] for owner in item["owners"]} == {"1": 10 * MIB, "2": None}
    details = words(run("shard show 1 4").out)
    for text in ("Size: unknown", "Size: 40 MiB", "a:8088 active, 20 MiB on disk", "b:8088 active, 40 MiB on disk"):
        assert text in details


@pytest.mark.long
def test_shard_status_has_the_bytes_of_a_plan(run, etcd_store):
    etcd_store.add_node("c:8088")
    report_sizes(etcd_store, 2, dict.fromkeys(range(1, 5), 40 * MIB))
    assert run("node drain 2 --yes --detach").code == 0
    assert "0 B of 160 MiB" in run("shard status").out


def test_databases(run):
    assert [words(line) for line in run("db list --sort size").lines[1:]] == [
        "large autogen 1 1 0 0 40 MiB 60 MiB",
        "partly autogen 1 1 0 0 10 MiB ≥10 MiB",
        "empty autogen 1 1 0 0 0 B 0 B",
        "unknown autogen 1 1 0 0 ? ?",
    ]
    assert [item["allCopiesBytes"] for item in run("db list -o json").items] == [None, 0, None, 60 * MIB]
    assert "Size: 10 MiB All copies: at least 10 MiB (unknown for 1 copy)" in words(run("db show partly").out)


@pytest.mark.long
def test_nodes(run, etcd_store):
    _, first, second = run("node list --sort size").lines
    assert (first[-7:], second[-7:]) == ("≥40 MiB", "≥30 MiB")
    assert etcd_store.snapshot().node_size(1).bytes is None
    etcd_store.drop_database("unknown")
    assert etcd_store.snapshot().node_size(1).bytes == 30 * MIB
    assert [item["sizeBytes"] for item in run("node list -o json").items] == [30 * MIB, None]
    details = words(run("node show 1").out)
    assert "Owns: 3 shards, size 30 MiB" in details
    assert "large.autogen group 4 active 20 MiB" in details


@pytest.mark.long
@pytest.mark.parametrize(("command", "key", "size"), [("shard status", "shard", 70), ("node list", "node", 80)])
def test_a_new_size_is_a_change_for_watch(run, etcd_store, monkeypatch, command, key, size):
    monkeypatch.setattr("etcdmeta.cli.runtime.session._REFRESH_SECONDS", 0.05)
    sizes = {1: 0, 2: 0, 3: 10 * MIB}
    report_sizes(etcd_store, 1, sizes)
    with idle_steps(lambda session: report_sizes(session.store(), 1, sizes | {4: 70 * MIB}), lambda _: None):
        events = map(json.loads, run(f"{command} --watch -o jsonl --timeout 30m").lines)
    assert [event[key]["sizeBytes"] for event in events if event["action"] == "changed"] == [size * MIB]


def test_sizes_and_rates_fit_into_80_columns():
    cluster = contract_example()
    cluster.sizes(1, {17: 1023 * MIB})
    load = NodeLoad(points_written_per_second=1_250_000.4, points_read_per_second=0.2)
    cluster.put(keys.liveness(1), Liveness(node_id=1, instance=1, since=NOW, load=load))
    snapshot, options = cluster.snapshot(), RenderOptions(width=80, marks=True)

    shards = status_screen(evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW), options)
    assert "17 metrics.autogen 2/2 ● n1 ● n2 ok 1023 MiB" in map(words, shards)
    listing = make_node_listing(snapshot, snapshot.nodes())
    nodes = render_table(listing.columns, listing.items, options)
    assert words(nodes[1]).endswith("≥1023 MiB 1,250,000")
    assert words(nodes[2]).endswith("? ?")
    assert max(map(len, shards + nodes)) <= 80
    assert "Rate: 1,250,000 points/s written, <1 read" in map(words, format_node_details(snapshot, listing.items[0]))


def test_a_narrow_list_gives_up_the_lag_before_the_rate():
    cluster = contract_example()
    position, load = cluster.snapshot().position, NodeLoad(points_written_per_second=80)
    behind = Liveness(node_id=1, instance=1, since=NOW, epoch=position.epoch, generation=1, load=load)
    cluster.put(keys.liveness(1), behind)
    snapshot = cluster.snapshot()
    listing = make_node_listing(snapshot, snapshot.nodes())
    assert listing.items[0].lag
    titles = [render_table(listing.columns, listing.items, RenderOptions(width=width))[0] for width in range(30, 120)]
    assert {"WRITTEN/S" in title for title in titles if "LAG" in title} == {True}
