"""What `restore`, `cluster recover` and agents do when they meet a second real etcd. `test_move.py` adds the points."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

import pytest

from etcdmeta import admin
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.times import AgentTimes
from etcdmeta.backup.file import read_backup_file
from etcdmeta.backup.restore import restore_backup
from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import ReadOnly, Refused
from tests.agent.test_liveness_reports import Heartbeats
from tests.backup.disaster import Disaster, wait_until
from tests.backup.sample_cluster import NOW
from tests.sizes import soak

pytestmark = pytest.mark.long

TIMES = AgentTimes(attempt=3, look=0.05, other_etcd_pause=0.2)


def restore_unchecked(site, file):
    """As an older release does, which does not look for another etcd."""
    store = site.open_store(wait=False)
    restore_backup(store.strategy, store.keyspace, read_backup_file(Path(file)), source=file, actor="test", now=NOW)


def start_agent(site, number, endpoints=None, times=TIMES, **options):
    config = AgentConfig(
        data_dir=site.directory / f"agent-{number}",
        host=f"db-{number}:8088",
        listen=f"127.0.0.1:{site.ports[number - 1]}",
        endpoints=endpoints or site.etcd.endpoints,
        timeout=30,
        reconnect_delay=0.1,
        services=("none",),  # The tests count the commits.
        **options,
    )
    site.agents[number] = site.enter_context(Agent(config, times=times))
    return site.agents[number]


@pytest.fixture
def sites(etcd_cluster_factory, tmp_path, monkeypatch):
    """The old etcd with two agents, and an empty new one."""
    monkeypatch.chdir(tmp_path)
    lease = PortLease("127.0.0.1", 3)
    with Disaster(etcd_cluster_factory(1), tmp_path) as old, Disaster(etcd_cluster_factory(1), tmp_path) as new:
        old.callback(lease.release)
        old.ports = new.ports = lease.ports
        start_agent(old, 1)
        start_agent(old, 2)
        yield old, new


def ask_problem(site, agent):
    (item,) = site.cli("agent", "status", agent.address, "-o", "json").items
    return item["problem"] or ""


def test_only_the_last_state_of_a_read_only_etcd_is_restored_or_recovered(sites):
    old, new = sites
    old.cli("backup", "early.backup")
    for words in (("early.backup",), ("--agent", old.agents[1].address)):
        assert "which accepts changes" in new.cli("cluster", "recover", *words, "--yes", code=4).messages
    for command in (("restore",), ("cluster", "recover")):
        assert "which accepts changes" in new.cli(*command, "early.backup", code=4).messages  # before any question
        warnings = new.cli(*command, "early.backup", "--dry-run").messages
        assert "would be refused: the cluster still runs on another etcd" in warnings
    store = new.open_store(wait=False)
    restore, recovery = admin.prepare_restore(store, "early.backup"), admin.prepare_recovery(store, "early.backup")
    for prepared, arguments in ((restore, ()), (recovery, (".",))):
        assert "would be refused" in prepared.review()[1][0]
        with pytest.raises(Refused, match="which accepts changes"):
            prepared.run(*arguments)
    new.cli("restore", "early.backup", "--cluster", "trial", "--yes")

    old.cli("db", "create", "late")
    old.cli("cluster", "read-only", "on", "--yes")
    assert "has changes that the backup lacks" in new.cli("restore", "early.backup", "--yes", code=4).messages
    assert not new.etcd.etcdctl("get", "--prefix", "--keys-only", "/etcdmeta/default/").strip()

    recovered = new.cli("cluster", "recover", "--agent", old.agents[1].address, "--yes").messages
    assert "the nodes still use the old etcd" in recovered
    assert "not following" not in recovered
    old.stop_agent(1)
    assert start_agent(new, 1).store.snapshot().find_database("late") is not None


@pytest.mark.parametrize("is_read_only", [soak(False), True])
def test_the_last_agent_does_not_leave_the_changes_of_the_old_etcd_behind(sites, is_read_only):
    old, new = sites
    old.cli("backup", "early.backup")
    old.cli("db", "create", "late")
    old.cli("cluster", "read-only", "on" if is_read_only else "off", "--yes")
    old.stop_agent(1)
    old.stop_agent(2)
    assert "if the old etcd still runs" in new.cli("restore", "early.backup", "--yes").messages

    with pytest.raises(Refused, match="has changes that etcd at .* lacks" if is_read_only else "accepts changes"):
        start_agent(new, 1)

    assert not start_agent(old, 1).store.read_consistent().has_unaccepted_restore


def test_the_other_agents_tell_of_an_old_etcd_that_demands_a_user(sites):
    old, new = sites
    old.cli("backup", "early.backup")
    restore_unchecked(new, "early.backup")
    old.stop_agent(1)
    old.stop_agent(2)
    old.etcd.etcdctl("user", "add", "root:secret")
    old.etcd.etcdctl("user", "grant-role", "root", "root")
    old.etcd.etcdctl("auth", "enable")
    start_agent(old, 1, user="root", password="secret")
    peer = start_agent(old, 2, user="root", password="secret")
    old.agents[1].store.internal.read_with_liveness()
    old.stop_agent(1)

    with pytest.raises(Refused, match=f"accepts changes .* at {peer.address}"):
        start_agent(new, 1)


def test_an_agent_that_delegates_is_not_taken_for_another_etcd(sites):
    old, _ = sites
    delegating = {"join": (old.agents[1].address,), "delegate": True}
    start_agent(old, 3, **delegating)
    old.stop_agent(2)
    start_agent(old, 2, **delegating)
    old.stop_agent(2)
    assert old.etcd.endpoints[0] in start_agent(old, 2).store.strategy.endpoints


@pytest.mark.soak
def test_a_copy_by_the_tools_of_etcd_is_another_etcd(sites, tmp_path):
    """It has the same epoch and the same records."""
    old, new = sites
    old.stop_agent(1)
    old.etcd.snapshot(tmp_path / "etcd.db")
    new.etcd.restore(tmp_path / "etcd.db")
    with pytest.raises(Refused, match="accepts changes"):
        start_agent(new, 1)


def test_an_agent_ends_if_the_new_etcd_answers_only_after_its_start(sites):
    old, new = sites
    old.cli("backup", "early.backup")
    restore_unchecked(new, "early.backup")
    old.stop_agent(1)
    new.etcd.kill(0)
    agent = start_agent(new, 1, times=replace(TIMES, look=8))  # the store reaches etcd before the next check
    new.etcd.restart(0)
    wait_until(lambda: not agent.health.is_ready)
    with pytest.raises(Refused, match="accepts changes"):
        agent.stop()
    with pytest.raises(Refused, match="accepts changes"):
        start_agent(new, 1)


def test_an_etcd_that_is_gone_prevents_no_restore_and_the_node_names_the_lost_changes(sites, caplog):
    old, new = sites
    old.cli("backup", "early.backup")
    old.cli("db", "create", "late")
    generation = old.agents[1].store.read_consistent().generation
    old.etcd.stop()

    new.cli("restore", "early.backup", "--yes")
    old.stop_agent(1)
    agent = start_agent(new, 1)

    assert agent.store.read_consistent().is_held
    (warning,) = (record for record in caplog.records if "this node has moved" in record.message)
    assert warning.levelno == logging.WARNING
    assert f"lacks changes up to generation {generation}" in warning.message


def test_another_address_of_the_same_etcd_is_no_move(sites, caplog):
    old, _ = sites
    caplog.set_level(logging.INFO, "etcdmeta.agent")
    old.stop_agent(1)
    agent = start_agent(old, 1, [endpoint.replace("127.0.0.1", "localhost") for endpoint in old.etcd.endpoints])
    assert agent.fence() is not None
    assert "has moved" not in caplog.text


@pytest.mark.parametrize("delegate", [soak(False), True])
def test_an_agent_that_only_joins_moves_with_the_others(sites, delegate):
    old, new = sites
    config = AgentConfig(
        data_dir=old.directory / "joining",
        host="db-3:8088",
        listen="127.0.0.1:0",
        join=(old.agents[1].address,),
        delegate=delegate,
        services=("none",),
    )
    with Agent(config, times=TIMES):
        old.cli("cluster", "read-only", "on", "--yes")
        old.cli("backup", "move.backup")
        new.cli("restore", "move.backup", "--yes")
    for number in (1, 2):
        old.stop_agent(number)
        start_agent(new, number)
    new.cli("cluster", "read-only", "off")
    with Agent(config, times=TIMES) as joining:
        joining.store.create_database("moved")
        assert new.open_store().snapshot().is_live(joining.node_id)


@pytest.mark.soak
def test_agents_on_both_sides_name_each_other_until_all_have_moved(sites, caplog):
    old, new = sites
    old.cli("cluster", "read-only", "on", "--yes")
    old.cli("backup", "move.backup")
    assert "the nodes still use the old etcd" in new.cli("restore", "move.backup", "--yes").messages
    old.agents[1].store.internal.read_with_liveness()
    old.stop_agent(1)
    moved, left = start_agent(new, 1), old.agents[2]

    wait_until(lambda: left.address in ask_problem(new, moved))
    wait_until(lambda: moved.address in ask_problem(old, left))
    assert 'another etcd runs this cluster, too: see "Move to a new etcd"' in caplog.text

    old.stop_agent(2)
    start_agent(new, 2)
    wait_until(lambda: not ask_problem(new, moved))


def test_in_a_large_cluster_only_the_nodes_with_the_lowest_ids_look_for_another_etcd(sites):
    old, new = sites
    store = old.open_store()
    for number in range(4):
        store.add_node(f"other-{number}:8088")
    seventh = start_agent(old, 3)
    heartbeats = Heartbeats(store, 24, without={agent.node_id for agent in old.agents.values()})
    old.cli("cluster", "read-only", "on", "--yes")
    old.cli("backup", "move.backup")
    new.cli("restore", "move.backup", "--yes")
    old.stop_agent(1)
    moved = start_agent(new, 1)

    wait_until(lambda: moved.address in ask_problem(old, old.agents[2]))
    assert not ask_problem(old, seventh)
    heartbeats.stop(3)
    wait_until(lambda: moved.address in ask_problem(old, seventh))


def test_a_forgotten_node_does_not_lead_the_operator_to_open_the_old_etcd(sites, monkeypatch):
    monkeypatch.setattr("etcdmeta.model.health.JOINING_TIMEOUT", 0)  # Otherwise a new node is joining, not down.
    old, new = sites
    old.cli("cluster", "read-only", "on", "--yes")
    old.cli("backup", "move.backup")
    new.cli("restore", "move.backup", "--yes")
    old.stop_agent(1)
    moved, forgotten = start_agent(new, 1), old.agents[2]
    wait_until(lambda: forgotten.address in ask_problem(new, moved))
    wait_until(lambda: moved.address in ask_problem(old, forgotten))

    def read_health(site):
        result = site.cli("health", code=None)
        return " ".join((result.out + result.err).split())

    wait_until(lambda: "two etcds" in read_health(new))
    assert "n2 runs on another one" in new.cli("cluster", "read-only", "off").messages
    new.cli("cluster", "release", "--yes")
    wait_until(lambda: "two etcds" in read_health(old))

    with pytest.raises(ReadOnly) as write:
        forgotten.store.create_database("lost")
    refusal = old.cli("cluster", "read-only", "off", code=4).messages
    for text in (str(write.value), read_health(old), refusal):
        assert "restart n2 with the new endpoints" in text
        assert "read-only off" not in text
    with pytest.raises(Refused, match="n1 runs on a newer one"):
        old.open_store(forgotten).set_read_only(False)
    assert forgotten.store.read_consistent().cluster.read_only
    for site, node_id in ((old, 1), (new, 2)):
        wait_until(lambda site=site: "down:" in read_health(site))
        for text in (read_health(site), " ".join(site.cli("node", "show", node_id, code=None).out.split())):
            assert f"n{node_id} (db-{node_id}:8088) runs on another etcd" in text
            assert "Move to a new etcd" in text
            assert "start its agent" not in text
            assert "node remove" not in text

    old.stop_agent(2)
    start_agent(new, 2)
    assert "two etcds" not in read_health(new)


def test_the_old_etcd_can_be_opened_again_when_the_new_one_is_stopped(sites):
    old, new = sites
    old.cli("cluster", "read-only", "on", "--yes")
    old.cli("backup", "move.backup")
    new.cli("restore", "move.backup", "--yes")
    old.stop_agent(1)
    start_agent(new, 1)
    wait_until(lambda: old.cli("cluster", "read-only", "off", "--dry-run", code=None).code == 4)
    new.etcd.stop()
    wait_until(lambda: old.cli("cluster", "read-only", "off", code=None).code == 0)
