"""An operator follows `etcdmeta help recovery` after two of etcd's three members are lost for good."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from contextlib import closing, suppress

import pytest

from etcdmeta.demo.census import count_points
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import Writer
from etcdmeta.embedded.member import EtcdctlFailed, MemberProcess
from etcdmeta.embedded.reaper import Reaper
from tests.backup.disaster import TIMEOUT, Disaster, wait_until
from tests.backup.sample_cluster import DAY
from tests.backup.test_runbook import NEW, OLD, follow, read_points, write
from tests.docs.pages import ROOT

LATER, EARLIER = 10 * DAY, 50 * DAY
"""The ages of points whose groups are created after the recovery."""


class Site(Disaster):
    """Three members and three nodes. The first member is the survivor."""

    def start_nodes(self):
        self.nodes = self.enter_context(reference_nodes(3, self.directory))
        for node in self.nodes:
            node.start("--endpoints", ",".join(self.etcd.endpoints), wait=False)
        for node in self.nodes:
            node.wait_until_ready()
        self.cli("db", "create", "db", "--replicas", "2")
        self.writer = Writer([node.host for node in self.nodes], "db", self.directory / "points", batch=50)

    def let_survivor_lead(self):
        """The leader is the first to know of each commit, so no agent can be ahead of it."""
        status = json.loads(self.ask_survivor("endpoint", "status", "--write-out=json"))[0]["Status"]
        self.etcd.etcdctl("move-leader", f"{status['header']['member_id']:x}")

    def lose_majority(self):
        for member in self.etcd.members[1:]:
            member.kill()
            shutil.rmtree(member.data)

    def start_member(self, index, *flags):
        """Starts a member at its old addresses, with further flags."""
        old = self.etcd.members[index]
        reaper = self.enter_context(closing(Reaper()))
        member = MemberProcess(old.address, old.directory, [*old._command, *flags], None, reaper)
        self.callback(member.kill)
        member.start()
        return member

    def run_on_survivor(self, heading):
        """Runs the commands below a heading of the manual, with the survivor's directory and address."""
        page, survivor = (ROOT / "etcdmeta/docs/recovery.md").read_text(), self.etcd.members[0]
        section = page.partition(f"# {heading}\n")[2].partition("\n#")[0]
        script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
        assert script, f"the manual has no commands below {heading!r}"
        script = script.replace("/var/lib/etcd", str(survivor.data))
        script = script.replace("https://etcd-1:2380", survivor.address.peer_url)
        env = {"PATH": f"{self.etcd.binaries.etcdutl.parent}:{os.environ['PATH']}"}
        subprocess.run(["sh", "-ec", script], env=env, check=True, timeout=TIMEOUT)

    def restore_from_copy(self):
        """The survivor crashes, and cannot start with its log any more."""
        survivor = self.etcd.members[0]
        survivor.kill()
        self.run_on_survivor("Restart the survivor alone")
        shutil.rmtree(survivor.data / "member/wal")
        self.run_on_survivor("If the survivor does not start")
        self.etcd.restart(0)
        assert len(self.ask_survivor("member", "list").splitlines()) == 1

    def force_new_cluster(self):
        self.etcd.members[0].stop()
        forced = self.start_member(0, "--force-new-cluster")
        wait_until(lambda: forced.serves(1))
        forced.stop()
        self.etcd.restart(0)

    def ask_survivor(self, *words):
        """Returns None if etcd refuses, as it does until the last new member has been connected for some seconds."""
        with suppress(EtcdctlFailed):
            return self.etcd.etcdctl(*words, endpoints=self.etcd.endpoints[:1])
        return None

    def add_member(self, index):
        address = self.etcd.members[index].address
        add = ("member", "add", address.name, "--learner", f"--peer-urls={address.peer_url}")
        added = wait_until(lambda: self.ask_survivor(*add))
        cluster = re.search('ETCD_INITIAL_CLUSTER="(.*)"', added)[1]
        member = self.start_member(index, f"--initial-cluster={cluster}", "--initial-cluster-state=existing")
        wait_until(lambda: self.ask_survivor("member", "promote", added.split()[1]))
        wait_until(lambda: member.serves(1))

    def read_health(self):
        return " ".join(self.cli("health", "--timeout", "5s", code=None).out.split())

    def compare_with_agents(self):
        wait_until(lambda: self.cli("agent", "status", code=None).out.split().count("live") == len(self.nodes))
        return self.cli("cluster", "recover", "--dry-run", code=None)

    def check_points(self):
        with self.open_store() as store:
            shards = {node.id: node.shards for node in self.nodes}
            wait_until(lambda: count_points(store, "db", [self.writer.log], shards).is_complete)
        for node in self.nodes:
            assert read_points(node) >= set(self.writer.log.read_text().splitlines())


@pytest.fixture
def site(etcd_cluster_factory, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Site(etcd_cluster_factory(3), tmp_path) as site:
        site.start_nodes()
        write(site.writer, OLD)
        yield site


@pytest.mark.long
@pytest.mark.soak
def test_a_current_survivor_needs_no_recovery_and_grows_to_three_members(site):
    site.let_survivor_lead()
    write(site.writer, NEW)
    site.lose_majority()
    wait_until(lambda: "etcd has no majority" in site.read_health())
    assert "etcdmeta help recovery # if most members are lost for good" in site.read_health()
    for noun in ("db", "node"):  # The first fails, and the second shows what the agents know.
        messages = site.cli(noun, "list", "--timeout", "5s", code=None).messages
        assert "lost for good, follow `etcdmeta help recovery`" in messages

    site.force_new_cluster()

    assert "there is nothing to recover" in site.compare_with_agents().messages
    write(site.writer, OLD, NEW, LATER)
    site.check_points()
    assert "Never start a member with its old data" in site.read_health()

    site.add_member(1)
    site.add_member(2)
    wait_until(lambda: site.read_health().startswith("OK"))
    site.etcd.kill(0)
    write(site.writer, EARLIER)
    site.check_points()


@pytest.mark.long
@pytest.mark.soak
def test_a_current_survivor_that_is_restored_from_its_copy_needs_no_recovery(site):
    site.let_survivor_lead()
    write(site.writer, NEW)
    site.lose_majority()
    wait_until(lambda: "etcd has no majority" in site.read_health())
    site.restore_from_copy()

    assert "there is nothing to recover" in site.compare_with_agents().messages
    write(site.writer, OLD, NEW, LATER)
    site.check_points()
    site.add_member(1)


@pytest.mark.long
@pytest.mark.parametrize("restart", [Site.force_new_cluster, Site.restore_from_copy])
def test_the_agents_bring_back_what_the_survivor_had_missed(site, restart):
    site.etcd.members[0].stop()
    write(site.writer, NEW, OLD)
    site.lose_majority()
    restart(site)

    assert re.search(r"(?m)^etcd .* older$", site.compare_with_agents().out)
    wait_until(lambda: "etcd was restored" in site.read_health())
    site.cli("cluster", "recover", "--dry-run")
    assert "deleted from etcd" not in site.cli("cluster", "recover", "--yes").messages
    follow(site, "3")

    write(site.writer, OLD, NEW, LATER)
    site.check_points()
    assert [line for node in site.nodes for line in node.output().splitlines() if "Record(" in line] == []
