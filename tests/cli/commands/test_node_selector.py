"""`--nodes`, and the screens that show a node selector and misplaced copies."""

import shlex
import time

import pytest

from etcdmeta import MetaStore
from etcdmeta.commands.node import DrainNode, SetNodeKind
from etcdmeta.model.entities import DiskUsage, Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, encode_record
from etcdmeta.version import __version__
from tests.cli.conftest import idle_steps
from tests.cli.etcd_choice import mostly_in_process
from tests.services.support import delete_liveness, report_live
from tests.store.worlds import World

pytestmark = [pytest.mark.long, mostly_in_process]

SSD, HDD = {"disk": "ssd"}, {"disk": "hdd"}


@pytest.fixture
def store(etcd_cli, etcd_cluster, etcd_prefix):
    """Nodes 1 and 2 own the only shard of ``d``, which has no selector yet. Only nodes 1 and 3 have an SSD."""
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix) as store:
        store.add_node("a:8088", SSD)
        store.add_node("b:8088", HDD)
        store.create_database("d", replicas=2)
        store.create_shard_group("d", "autogen", 0)
        store.add_node("c:8088", SSD)
        store.add_node("d:8088", HDD)
        yield store


@pytest.fixture
def world(store, etcd_prefix):
    """Writes the liveness of nodes with the store's connection."""
    return World("etcd", etcd_prefix, lambda: store.strategy, compact=None)


@pytest.fixture
def run(etcd_cli):
    """Runs a line that must succeed, and returns all that it has printed, with single spaces."""

    def run(line, code=0, **options):
        result = etcd_cli(*shlex.split(line), **options)
        assert result.code == code, result.out + result.err
        return " ".join((result.out + result.err).split())

    return run


def select(store, selector=SSD, **settings):
    store.alter_policy("d", "autogen", node_selector=selector, **settings)


def list_selectors(etcd_cli, **options):
    return [item["nodeSelector"] for item in etcd_cli("rp", "list", "-o", "json", **options).items]


# --- The setting


def test_it_is_set_replaced_and_turned_off(etcd_cli, run, store):
    both = {"disk": "ssd", "rack": "1"}
    assert "2 of 4 joined nodes match disk=ssd: n1, n3" in run("db create e --nodes disk=ssd")
    run("rp create e.p --duration 1d --replicas 1 --nodes rack=1 --nodes disk=ssd")
    assert "1 of 2 copies of d.autogen is misplaced" in run("rp alter d.autogen --nodes disk=ssd --dry-run")
    assert list_selectors(etcd_cli) == [{}, SSD, both]
    assert "prefers the nodes with disk=ssd,rack=1" in run("db show e")
    assert "prefers" not in run("db show d")

    run("rp alter e.p --nodes disk=hdd")
    run("rp alter e.autogen --nodes off")
    run("query 'ALTER RETENTION POLICY p ON e DURATION 2d REPLICATION 2'")
    assert list_selectors(etcd_cli) == [{}, {}, HDD]


@pytest.mark.parametrize("values", ["''", "disk=ssd disk=hdd", "off disk=ssd", "disk=ssd off", "disk=ssd rack"])
def test_each_value_must_be_valid_and_agree_with_the_others(run, store, values):
    options = " ".join(f"--nodes {value}" for value in values.split())
    run(f"rp alter d.autogen {options}", code=2)


@pytest.mark.parametrize("sizes", ["", "shard_size", "max_size", "shard_size max_size"])
def test_the_list_of_policies_fits_into_80_columns(etcd_cli, run, store, sizes):
    store.create_database("metrics")
    assert "NODES" not in run("rp list")
    select(store, **dict.fromkeys(sizes.split(), "500GiB"))
    lines = etcd_cli("rp", "list").lines
    assert [line.split()[-1] for line in lines] == ["NODES", "disk=ssd", "off"]
    assert max(map(len, lines)) <= 80, "\n".join(lines)


def test_watch_shows_the_old_and_the_new_selector(run, store):
    def change(session):
        select(session.store(), "rack=1,disk=ssd")
        select(session.store(), "off")

    with idle_steps(change):
        words = run("watch --timeout 30m")
    assert all(text in words for text in ("selector off → disk=ssd,rack=1", "selector disk=ssd,rack=1 → off")), words


@pytest.mark.parametrize(("save", "load"), [("backup", "restore"), ("export", "import")])
def test_it_is_saved_and_loaded(etcd_cli, etcd_prefix, run, store, tmp_path, save, load):
    select(store)
    run(f"{save} {tmp_path}/saved")
    env = {"ETCDMETA_CLUSTER": f"{etcd_prefix}-loaded"}
    run(f"{load} {tmp_path}/saved --yes", env=env)
    assert list_selectors(etcd_cli, env=env) == [SSD]
    assert etcd_cli("shard", "status", "-o", "json", env=env).json["summary"]["misplaced"] == 1


def test_an_export_for_influxdb_names_the_loss(run, store, tmp_path):
    select(store)
    assert "policy's node selector" in run(f"export {tmp_path}/out --format influxdb --dialect 0.10", code=4)


# --- Misplaced copies


def test_shard_status_counts_misplaced_copies_and_stays_ok(etcd_cli, run, store):
    store.create_database("other")
    store.create_shard_group("other", "autogen", 0)
    assert "misplaced" not in run("shard status")
    select(store)
    for options in ("", "--db d", "--node 2"):
        words = run(f"shard status {options}")
        assert (words.startswith("OK"), "ok · 1 copy misplaced" in words) == (True, True), words
        assert "etcdmeta plan rebalance" in words.partition("Next")[2], words
    assert "misplaced" not in run("shard status --db other")

    document = etcd_cli("shard", "status", "--db", "d", "-o", "json").json
    assert (document["summary"]["verdict"], document["summary"]["misplaced"]) == ("ok", 1)
    (shard,) = document["items"]
    assert {owner["nodeId"]: owner["misplaced"] for owner in shard["owners"]} == {"1": False, "2": True}


def fill_disk(world, store):
    report_live(world, store, 3)
    liveness = Liveness(
        node_id=3,
        instance=3,
        since=1,
        disk=DiskUsage(used_bytes=80 << 30, free_bytes=20 << 30),
        version=__version__,
        schema_version=SCHEMA_VERSION,
    )
    world.put_record(keys.liveness(3), encode_record(liveness))


def stop(world, store):
    report_live(world, store, 3)
    delete_liveness(world, store, 3)


@pytest.mark.parametrize(
    ("change", "places"),
    [
        (lambda _, store: store.label_node(3, HDD), "No further node matches, and enough copies come first."),
        (lambda _, store: store.execute(DrainNode(node_id=3)), "can take a copy now: n3 (draining)."),
        (stop, "can take a copy now: n3 (down)."),
        (fill_disk, "can take a copy now: n3 (its disk would be more than 75 % full)."),
    ],
    ids=["no further node", "draining", "down", "full"],
)
def test_shard_explain_says_why_a_copy_stays_and_no_screen_advises_a_rebalance(run, store, world, change, places):
    select(store)
    change(world, store)
    explained = run("shard explain 1")
    assert (places in explained, "plan rebalance" in explained) == (True, False), explained
    advice = run("shard status", code=10 if store.latest().is_live(3) is False else 0).partition("Next")[2]
    assert ("etcdmeta shard explain 1" in advice, "plan rebalance" in advice) == (True, False), advice
    assert "nothing to move" in run("plan rebalance", code=8)


def test_shard_explain_names_the_labels_that_differ_and_the_nodes_that_are_free(run, store):
    store.label_node(3, {"rack": "1"})
    select(store, "disk=ssd,rack=1")
    words = run("shard explain 1")
    for text in (
        "d.autogen prefers the nodes with disk=ssd,rack=1",
        "The copy on n1 is misplaced: that node has no label rack.",
        "The copy on n2 is misplaced: that node has disk=hdd and no label rack.",
        "Matching nodes that can take a copy: n3.",
        "etcdmeta plan rebalance",
    ):
        assert text in words


@pytest.mark.parametrize(("selector", "surplus"), [(SSD, 2), (HDD, 1)])
def test_a_misplaced_owner_is_the_surplus_one(run, store, selector, surplus):
    select(store, selector, replicas=1)
    assert f"etcdmeta shard remove-owner 1 {surplus}" in run("shard explain 1")


def test_a_rebalance_says_that_it_moves_misplaced_copies(etcd_cli, run, store):
    select(store)
    words = run("plan rebalance")
    assert all(text in words for text in ("1 misplaced copy moves to matching nodes", "SHARE")), words
    (plan,) = etcd_cli("plan", "rebalance", "--dry-run", "-o", "json").items
    assert plan["balance"]["misplacedMoved"] == 1

    assert "cause: 1 copy is misplaced" in run("plan rebalance --detach", terminal=True, stdin="y\n")
    assert "plan rebalance" not in run("shard status")


def test_a_plan_that_is_only_stored_warns_of_misplaced_copies(run, store):
    select(store)
    store.label_node(3, HDD)
    assert "1 copy of d.autogen will be misplaced" in run("plan decommission 1")


def test_a_replacement_that_does_not_match_is_obeyed_with_a_warning(run, store):
    select(store)
    warning = "1 copy of d.autogen will be misplaced, because n4 does not match disk=ssd"
    assert "misplaced" not in run("node replace 1 3", code=2)
    assert warning in run("node replace 1 4", code=2)
    assert run("node replace 1 4 --yes --detach").count(warning) == 1
    assert [(move.from_node, move.to_node) for move in store.read_consistent().plan_moves(1)] == [(1, 4)]


# --- Warnings


def test_too_few_nodes_are_a_warning_that_fails_no_check(run, store):
    warning = "d.autogen wants 2 copies, but only 1 joined node matches disk=ssd"
    select(store)
    assert "matches" not in run("health --any-version")
    assert "n3 no longer matches d.autogen" in run("node label 3 disk-")
    assert warning in run("health --any-version")
    run("check --any-version")


def test_only_matching_nodes_are_said_to_get_no_writes(run, store, world, monkeypatch):
    monkeypatch.setattr("etcdmeta.report.idle_nodes._find_largest_copy", lambda _: 1 << 30)
    select(store, replicas=1)
    store.create_shard_group("d", "autogen", time.time_ns())
    for node_id in (1, 2, 3, 4):
        report_live(world, store, node_id)
        store.execute(SetNodeKind(node_id=node_id, has_rows=True))
    assert "no writes" not in run("node list")
    store.label_node(4, SSD)
    assert "n4 gets no writes" in run("node list")
