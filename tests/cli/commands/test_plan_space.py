"""What the commands say about a plan that does not fit, on a real etcd. The copies are simulated."""

import re
import shlex

import pytest

from tests.cli.conftest import timing_out
from tests.services.applying.plans import add_nodes, create_shards, finishing_copies, owner_statuses
from tests.services.applying.space import MIB, report_disk, report_sizes, report_waiting
from tests.services.support import delete_liveness, report_live
from tests.store.conftest import world

__all__ = ["world"]
pytestmark = pytest.mark.parametrize("world", ["etcd"], indirect=True)


@pytest.fixture
def store(world):
    """Nodes 1 and 2 own shards of 30 and 10 MiB. Node 3 has room for 23 MiB."""
    store = world.open()
    create_shards(store, 2)
    add_nodes(store, 1)
    for node in (1, 2):
        report_sizes(world, node, 30, 10)
    for node in (1, 2, 3):
        report_disk(world, node, 72)
    return store


@pytest.fixture
def run(etcd_cli, store):
    def run(line, **more):
        return etcd_cli(*shlex.split(line), env={"ETCDMETA_CLUSTER": store.cluster_name, "COLUMNS": "80"}, **more)

    return run


def words(result):
    return " ".join((result.out + result.err).split())


def test_refusals(store, run):
    assert "not everything fits: n3 lacks 17 MiB" in run("plan decommission 2").messages
    assert "n3 lacks 17 MiB" in run("plan show 1").messages
    assert "n3 lacks 7.0 MiB" in run("shard copy 1 --from 1 --to 3 --dry-run").messages
    store.alter_policy("d", "autogen", replicas=3)
    generation = store.read_consistent().generation
    for line in ("node drain 2", "node replace 2 3", "plan apply 1", "plan replication --detach", "shard repair"):
        real, dry = run(f"{line} --yes --timeout 20s"), run(f"{line} --dry-run")
        assert (real.code, real) == (4, dry)
        assert "the plan does not fit: n3 lacks 17 MiB" in real.messages
        assert run(f"{line} --dry-run --force --reason soon").code == 0
    assert "n2 100 MiB 72 % 72 % 32 % n3 100 MiB 72 % 112 % 112 % 17 MiB" in words(run("node drain 2"))
    (item,) = run("node drain 2 --dry-run -o json").items
    assert (item["bytesTotal"], item["disks"][1]["missingBytes"]) == (40 * MIB, 17 * MIB)
    assert run("node drain 2 --force").code == 2
    for screen in map(words, map(run, ("shard status", "shard explain 1"))):
        assert "A repair does not fit (n3 lacks" in screen
        assert "shard repair" not in screen
    assert store.read_consistent().generation == generation

    assert run("plan apply 1 --force --reason soon --detach").code == 0
    assert "forced: soon" in run("history").out
    assert "shard repair" not in words(run("shard status")), "the plan has all shards"


@pytest.mark.long
def test_a_forced_drain_waits_and_can_be_undone(world, store, run):
    report_disk(world, 3, 171, total=200)  # Below the low watermark, the large shard would be tried, too.
    refusal = run("node remove 2 --yes").messages
    assert "add --force" not in refusal, "that would give up the node's copies"
    (drain,) = re.findall("`etcdmeta (.*?)`", refusal)
    with finishing_copies(store), timing_out(after="1 of 2 moves done"):
        waiting = run(f"{drain} --timeout 30m")
    assert (waiting.code, "of space on n3" in waiting.messages) == (124, True)
    report_disk(world, 3, 181, total=200)
    (item,) = run("plan list -o json").items
    assert (item["bytesDone"], item["bytesPerSecond"], item["secondsLeft"]) == (10 * MIB, None, None)
    assert "drain blocked 2 1 40 MiB 10 MiB" in words(run("plan list", terminal=True))
    for screen in [words(run(line)) for line in ("plan show 1", "shard status", "health")]:
        for text in ("waits for", "21 MiB", "add a node", "plan abort 1", "plan undo 1"):
            assert text in screen
    assert run("plan abort 1 --yes").code == 0
    report_disk(world, 2, 94)  # It still has the files, so it needs no space.
    with finishing_copies(store):
        assert run("plan undo 1 --apply").code == 0
    assert owner_statuses(store.read_consistent(), 2) == {1: "active", 2: "active"}


@pytest.mark.long
def test_a_waiting_copy_is_not_called_moving(world, store, run):
    store.begin_copy(1, 1, 3)
    report_waiting(world, store, 1, 3, missing=7)
    assert "moving:" not in run("shard status").out
    report_live(world, store, 3)
    delete_liveness(world, store, 3)
    screen = words(run("shard status", terminal=True))
    assert "1 shard, node down: n3" in screen
    assert "moving:" not in screen
