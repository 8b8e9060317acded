"""A start that the cluster refuses does not bind the next one, and loses nothing that a recovery needs."""

import re
import shutil
import subprocess
from contextlib import ExitStack

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.errors import NodeExists, WrongCluster
from etcdmeta.store.cache_file import load_snapshot, save_snapshot
from tests.docs.pages import CommandLine
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak


class Site:
    """Agents of one cluster on a real etcd. Their folders have a space in the path, for the printed commands."""

    def __init__(self, etcd, cluster, folder):
        self.etcd, self.cluster, self.folder = etcd, cluster, folder / "my nodes"

    def agent(self, name, host="a:1", **options):
        if "join" not in options:
            options.setdefault("endpoints", self.etcd.endpoints)
        options |= {"cluster": self.cluster, "timeout": TIMEOUT, "services": ()}
        return Agent(AgentConfig(self.folder / name, host, "127.0.0.1:0", **options))

    def run(self, name, host="a:1", **options):
        """Starts and stops an agent. Returns the node's id and the cluster's."""
        with self.agent(name, host, **options) as agent:
            current = agent.store.read_consistent()
            assert not current.has_unaccepted_restore
            return agent.node_id, current.cluster.cluster_id

    def remove_cluster(self):
        self.etcd.etcdctl("del", "--prefix", f"/etcdmeta/{self.cluster}/")

    def leave_cache(self, name):
        """What a refused start of 0.6.0 has left. Returns the file."""
        self.run("member")
        with pytest.raises(NodeExists):
            self.run(name)
        return shutil.copy(self.folder / "member" / "picture.cache", self.folder / name / "picture.cache")


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    return Site(etcd_cluster, etcd_prefix, tmp_path)


def paste_way_out(refusal):
    subprocess.run(re.search("run `(.*?)`", refusal.remedy)[1], shell=True, check=True)


def test_an_emptied_folder_joins_once_the_cluster_is_removed(site):
    with site.agent("member", metrics_listen="127.0.0.1:0") as member:
        member.store.wait_for(lambda now: now.is_live(1), TIMEOUT)
        assert (site.folder / "member" / "picture.cache").exists()
        with pytest.raises(NodeExists):
            site.run("emptied", metrics_listen="127.0.0.1:0")
    assert {file.name for file in (site.folder / "emptied").iterdir()} <= {"lock", "node.json", "token", "members.json"}
    site.remove_cluster()
    assert site.run("emptied")[0] == 1


@pytest.mark.long
@pytest.mark.parametrize("program", ["etcdmeta.reference", soak("etcdmeta agent run")])
def test_the_same_with_the_programs(site, tmp_path, program):
    with reference_nodes(1, tmp_path, program=("-m", *program.split())) as (node,):

        def start(words):
            node.start("--endpoints", site.etcd.endpoints[0], "--cluster", site.cluster, wait=False)
            wait_until(lambda: words in node.output() or "no current data" in node.output(), node.output)
            assert words in node.output()
            assert "from the cache file" not in node.output()

        start("ready: serving")
        node.stop()
        shutil.rmtree(node.folder)
        start("already registered as node 1")
        wait_until(lambda: node.exit_code == 4, node.output)
        site.remove_cluster()
        start("ready: serving")


@pytest.mark.long
def test_a_member_without_a_cache_file_saves_none_of_another_cluster(site, etcd_cluster_factory):
    own, other = site.run("member"), etcd_cluster_factory(1).endpoints
    site.run("stranger", endpoints=other)
    (site.folder / "member" / "picture.cache").unlink()
    with pytest.raises(WrongCluster):
        site.run("member", endpoints=other)
    assert not (site.folder / "member" / "picture.cache").exists()
    assert site.run("member") == own
    assert load_snapshot(site.folder / "member" / "picture.cache", site.cluster).snapshot.cluster.cluster_id == own[1]


@pytest.mark.long
@pytest.mark.parametrize("way", ["no cluster", "new cluster", "join", "delegate"])
def test_a_cache_file_of_an_older_release_is_kept_and_has_a_way_out(site, way):
    file = site.leave_cache("emptied")
    content = file.read_bytes()
    site.remove_cluster()
    with ExitStack() as stack:
        other = None if way == "no cluster" else stack.enter_context(site.agent("other", "b:1"))
        options = {"join": (other.address,), "delegate": way == "delegate"} if way in ("join", "delegate") else {}
        with pytest.raises(WrongCluster, match=r"picture\.cache has metadata that etcd lacks") as caught:
            site.agent("emptied", **options).start(timeout=10)
        assert file.read_bytes() == content
        paste_way_out(caught.value)
        assert site.run("emptied", **options)[0] == (1 if other is None else 2)
    [kept] = file.parent.glob("*/picture.cache")
    assert kept.read_bytes() == content


@pytest.mark.long
def test_such_a_file_recovers_the_cluster_and_then_lets_the_node_join(site):
    file = site.leave_cache("emptied")
    cluster_id = load_snapshot(file, site.cluster).snapshot.cluster.cluster_id
    site.remove_cluster()
    with pytest.raises(WrongCluster, match="etcdmeta help recovery"):
        site.agent("emptied", "b:1").start(timeout=10)
    terminal = CommandLine({"ETCDMETA_ENDPOINTS": site.etcd.endpoints[0], "ETCDMETA_CLUSTER": site.cluster})
    printed = terminal.run(f"etcdmeta cluster recover '{file}' --yes --save-to '{site.folder}'")
    assert terminal.exit_code == 0, printed
    assert site.run("emptied", "b:1")[1] == cluster_id


@pytest.mark.long
def test_such_a_file_is_not_replaced_by_an_older_state_of_its_cluster(etcd_cluster_factory, tmp_path):
    site = Site(etcd_cluster_factory(1), "prod", tmp_path)
    file = site.leave_cache("emptied")
    site.etcd.snapshot(tmp_path / "etcd.snapshot")
    with MetaStore.open(site.etcd.endpoints, cluster="prod", timeout=TIMEOUT) as store:
        store.create_database("newer")
        save_snapshot(file, "prod", store.snapshot(), age=0)
    site.etcd.restore(tmp_path / "etcd.snapshot")
    with pytest.raises(WrongCluster, match="etcd lacks"):
        site.agent("emptied", "b:1").start(timeout=10)
    assert load_snapshot(file, "prod").snapshot.find_database("newer")
