"""`--move-after` and `--move-to`, and the screens that show the rule, its plans and overdue moves."""

import re
import time

import pytest

from etcdmeta import MetaStore
from etcdmeta.commands.retarget import RetargetMoves
from etcdmeta.model.durations import DAY, WEEK
from etcdmeta.model.plans import Move, PlanKind
from tests.cli.commands.test_node_selector import run  # noqa: F401
from tests.cli.conftest import idle_steps
from tests.cli.etcd_choice import mostly_in_process
from tests.services.applying.plans import make_draft, start_plan
from tests.sizes import soak

# ruff: noqa: F811 - the fixture `run` is imported

pytestmark = [pytest.mark.long, mostly_in_process]

SSD, HDD = {"disk": "ssd"}, {"disk": "hdd"}
RULE = "--move-after 7d --move-to disk=hdd"
ON, OFF = (WEEK, HDD), (None, {})


@pytest.fixture
def store(etcd_cli, etcd_cluster, etcd_prefix):
    """Only node 1 has an SSD. It owns the only shard of ``d``, which has ended 29 to 30 days ago. There is no rule."""
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix) as store:
        store.add_node("a:8088", SSD)
        store.create_database("d", replicas=1, group_duration="1d")
        store.create_shard_group("d", "autogen", time.time_ns() - 30 * DAY)
        store.add_node("b:8088", HDD)
        yield store


def set_rule(store, **settings):
    store.alter_policy("d", "autogen", **{"node_selector": SSD, "move_after": "7d", "move_to": HDD} | settings)


def start_move(store):
    return start_plan(store, make_draft(Move(1, 1, 2), kind=PlanKind.TIERING))


def list_rules(etcd_cli, **options):
    return [(item["moveAfterNs"], item["moveTo"]) for item in etcd_cli("rp", "list", "-o", "json", **options).items]


# --- The setting


def test_it_is_set_changed_and_turned_off(etcd_cli, run, store):
    run(f"db create e {RULE}")
    run("rp create e.p --duration 30d --replicas 1 --move-after 1d --move-to rack=1 --move-to disk=hdd")
    assert "1 copy of d.autogen (size unknown) will move" in run(
        f"rp alter d.autogen --nodes disk=ssd {RULE} --dry-run"
    )
    assert list_rules(etcd_cli) == [OFF, ON, (DAY, HDD | {"rack": "1"})]
    assert [item["moveAfter"] for item in etcd_cli("rp", "list", "-o", "json").items] == [None, "168h0m0s", "24h0m0s"]
    assert "moves its groups after 1w to the nodes with disk=hdd" in run("db show e")
    assert "moves" not in run("db show d")

    run("rp alter e.p --move-after 7d")
    run("rp alter e.p --move-to disk=hdd")
    run("query 'ALTER RETENTION POLICY p ON e DURATION 60d REPLICATION 2'")
    run("query 'CREATE RETENTION POLICY p ON e DURATION 60d REPLICATION 2'")
    assert list_rules(etcd_cli) == [OFF, ON, ON]
    run("rp alter e.autogen --move-after OFF")
    run("rp alter e.p --move-to off")
    assert list_rules(etcd_cli) == [OFF] * 3


def test_half_a_rule_and_invalid_values_are_refused_and_change_nothing(run, store):
    generation = store.read_consistent().generation
    for half in ("--move-after 7d", "--move-to disk=hdd", "--move-after 0s --move-to disk=hdd"):
        assert f"give both, as in {RULE}" in run(f"rp alter d.autogen --nodes disk=ssd {half}", code=2)
    for invalid in ("7 --move-to disk=hdd", "INF --move-to disk=hdd", "7d --move-to hdd"):
        run(f"rp alter d.autogen --move-after {invalid}", code=2)
    assert store.read_consistent().generation == generation


@pytest.mark.parametrize("sizes", ["", soak("shard_size"), soak("max_size"), "shard_size max_size"])
def test_the_list_of_policies_fits_into_80_columns(etcd_cli, run, store, sizes):
    store.create_database("metrics")
    assert "MOVE" not in run("rp list")
    set_rule(store, **dict.fromkeys(sizes.split(), "500GiB"))
    lines = etcd_cli("rp", "list").lines
    assert max(map(len, lines)) <= 80, "\n".join(lines)
    if not sizes:
        assert [line.split()[-3:] for line in lines[1:]] == [["disk=ssd", "1w", "disk=hdd"], ["off"] * 3]
    assert all(text in run("rp list -o wide") for text in ("MOVE AFTER MOVE TO", "disk=ssd 1w disk=hdd"))


def test_watch_shows_the_old_and_the_new_rule(run, store):
    with idle_steps(lambda session: set_rule(session.store())):
        words = run("watch --timeout 30m")
    assert all(text in words for text in ("move after off → 1w", "move to off → disk=hdd")), words


@pytest.mark.parametrize(("save", "load"), [("backup", "restore"), ("export", "import")])
def test_it_is_saved_and_loaded(etcd_cli, etcd_prefix, run, store, tmp_path, save, load):
    set_rule(store)
    run(f"{save} {tmp_path}/saved")
    env = {"ETCDMETA_CLUSTER": f"{etcd_prefix}-loaded"}
    run(f"{load} {tmp_path}/saved --yes", env=env)
    assert list_rules(etcd_cli, env=env) == [ON]


# --- Old shards


def test_the_screens_of_shards_count_an_old_copy_as_misplaced_and_advise_no_rebalance(etcd_cli, run, store):
    store.alter_policy("d", "autogen", node_selector=SSD)
    store.create_shard_group("d", "autogen", time.time_ns())
    set_rule(store)
    words = run("shard status")
    assert (words.startswith("OK"), "1 copy misplaced" in words) == (True, True), words
    assert "etcdmeta shard explain 1" in words.partition("Next")[2]
    items = etcd_cli("shard", "status", "-o", "json").items
    assert sorted(owner["misplaced"] for item in items for owner in item["owners"]) == [False, True]
    explained = run("shard explain 1")
    assert "prefers the nodes with disk=hdd for groups older than 1w" in explained
    assert "plan rebalance" not in words + explained

    set_rule(store, duration="30d")
    assert "The group expires soon, so it does not move by itself." in run("shard explain 1")


@pytest.mark.parametrize(
    "line",
    [
        "plan decommission 2",
        "plan replication",
        "node drain 2 --yes --detach",
        "node remove 2 --yes --detach",
        "node replace 2 3 --yes --detach",
    ],
)
def test_the_commands_that_plan_keep_an_old_shard_on_the_cheap_nodes(run, store, line):
    """No node reports its clock, so the command must use its own."""
    store.add_node("c:8088", HDD)
    store.create_database("e", replicas=2, node_selector=SSD, move_after="7d", move_to=HDD)
    store.create_shard_group("e", "autogen", 0)
    store.add_node("d:8088", SSD)
    store.add_node("e:8088", HDD)
    if line == "plan replication":
        store.alter_policy("e", "autogen", replicas=3)
    run(line)
    assert [move.to_node for move in store.read_consistent().plan_moves(1)] == [5]


def test_a_label_says_that_the_service_moves_the_old_copies(run, store):
    set_rule(store, node_selector=HDD, move_to=SSD)
    assert "so 1 of its copies is misplaced; the service tiering moves them" in run("node label 1 disk-")


# --- Plans


def test_the_screens_of_plans_name_the_kind(etcd_cli, run, store):
    set_rule(store)
    start_move(store)
    assert all("tiering" in run(line) for line in ("plan list", "plan show 1"))
    (plan,) = etcd_cli("plan", "show", "1", "-o", "json").items
    assert (plan["kind"], plan["balance"]["misplacedMoved"]) == ("tiering", 1)
    store.execute(RetargetMoves(plan_id=1, targets=((0, 0),)))
    assert "it was given up; a later plan" in run("plan show 1 -o wide")


@pytest.mark.parametrize("name", ["autogen", "it's a.b"])
def test_the_command_that_an_abort_prints_turns_the_rule_off(etcd_cli, run, store, name):
    set_rule(store, new_name=name)
    start_move(store)
    (command,) = re.findall(r"to turn the rule off, run `etcdmeta (.*?)`", run("plan abort 1 --yes --detach"))
    run(command)
    assert list_rules(etcd_cli) == [OFF]


def test_an_undo_that_is_only_stored_says_how_to_turn_the_rule_off(run, store):
    set_rule(store)
    start_move(store)
    store.begin_copy(1, source=1, target=2)
    store.finish_copy(1, 2, store.latest().shard(1).owner(2).attempt)
    store.remove_owner(1, 1)
    store.finish_plan(1)
    assert "`etcdmeta rp alter d.autogen --move-after off`" in run("plan undo 1")


# --- Overdue moves


def test_only_a_move_that_is_stuck_fails_the_check(run, store):
    overdue = "the move of 1 shard of d.autogen to disk=hdd is overdue: "
    assert "overdue" not in run("health --any-version")
    set_rule(store)
    assert f"{overdue}the service tiering has not started a plan yet" in run("health --any-version")
    assert run("check --any-version").startswith("ETCDMETA OK")

    store.label_node(2, SSD)
    assert run("health --any-version", code=10).count(f"{overdue}no joined node matches") == 1
    assert f"{overdue}no joined node matches" in run("check --any-version", code=1)
