"""From a node's real storage problem to the screens, and along the commands that they print to a healthy cluster."""

import re
import shlex

import pytest

from etcdmeta.model.entities import StorageProblemKind
from tests.cli.conftest import cli, environ, etcd_cli
from tests.rigs.nodes import TIMEOUT, NodeRig, make_points, times
from tests.rigs.times import patient_times, without_patience
from tests.rigs.waiting import wait_until
from tests.stress.full_disks import SimulatedDisk

__all__ = ["cli", "environ", "etcd_cli"]
pytestmark = pytest.mark.long


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        yield site


@pytest.fixture
def run(etcd_cli):
    """Runs a command on a terminal, and answers its question with yes."""
    settings = {"ETCDMETA_TIMEOUT": "60s", "PAGER": "", "NO_COLOR": "1"}
    return lambda line: etcd_cli(*shlex.split(line), env=settings, stdin="y\n", terminal=True)


def follow_health(run, finding, code=10):
    """Checks the finding, and runs the remedies that `health` suggests. Returns them."""
    health = run("health")
    assert (health.code, finding in health.out) == (code, True), health.out
    commands = re.findall(r"etcdmeta (?!shard status)([^#\n]+?) +#", health.out)
    for command in commands:
        result = run(command)
        assert result.code == 0, result.out + result.err
    return commands


def test_a_hanging_node_is_named_and_drained_without_its_help(site, run):
    site.start_nodes(3)
    shard = site.create_shard(2, points=25)
    (hanging, partner), (spare,) = shard.owners, shard.others
    with hanging.storage.hold("scan") as reached:
        site.background.submit(list, hanging.read(shard.database))
        assert reached.wait(TIMEOUT)
        with without_patience(site.times):
            site.store.wait_for(lambda now: now.storage_hangs(hanging.node_id))
        site.store.wait_for(lambda now: list(now.all_storage_problems()) == [hanging.node_id])

        unwrapped = " ".join(run(f"node show {hanging.node_id}").out.split())
        assert "a call of scan() has not returned" in unwrapped
        assert run(f"node ok-to-stop {partner.node_id}").code != 0
        assert follow_health(run, f"storage hangs: n{hanging.node_id}") == [f"node drain {hanging.node_id}"]
        assert shard.statuses() == {partner.node_id: "active", spare.node_id: "active"}
        assert spare.storage.times(shard.id) == times(make_points(25))
    site.store.wait_for(lambda now: not now.all_storage_problems())
    assert run("health").code == 0


def test_a_running_copy_leaves_a_source_that_hangs(site):
    site.start_nodes(3)
    shard = site.create_shard(2, points=25)
    (hanging, _), (target,) = shard.owners, shard.others
    with hanging.storage.hold("scan") as reached:
        site.store.begin_copy(shard.id, hanging.node_id, target.node_id)
        assert reached.wait(TIMEOUT)
        hanging.report_storage_problem(StorageProblemKind.HANGS)
        shard.wait_until_all_serve()
    assert target.storage.times(shard.id) == times(make_points(25))


def test_a_full_node_is_named_and_emptied(site, run, monkeypatch):
    (full,) = site.start_nodes(1, times=patient_times(look=0.02))
    shard = site.create_shard(1, points=25)
    (spare,) = site.start_nodes(1)
    disk = SimulatedDisk(full.storage.folder.parent, monkeypatch)
    disk.lacks = "blocks"
    site.store.wait_for(lambda now: now.storage_problem(full.node_id))

    assert follow_health(run, "disk full: n1", code=11) == ["node drain 1", "cluster delete-files 1"]
    wait_until(lambda: not full.storage.rows, lambda: f"it keeps the shards {list(full.storage.rows)}")
    assert spare.storage.times(shard.id) == times(make_points(25))
    disk.lacks = None
    site.store.wait_for(lambda now: not now.all_storage_problems())
    assert run("health").code == 0
