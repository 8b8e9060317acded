"""`node ok-to-stop`, maintenance periods, and the rolling restart of the manual."""

import re
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import MetaStore, admin, errors
from etcdmeta.cli.manual import read_topic
from etcdmeta.demo.census import count_points
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import Writer
from etcdmeta.model.durations import DAY, HOUR
from etcdmeta.services.repair import RepairService
from etcdmeta.services.runner import ServiceRunner
from etcdmeta.services.stuck import find_stuck_copies
from etcdmeta.testing.stores import serve_agent
from tests.alerts.promtool import assert_alerts
from tests.cli.sites import TIMEOUT, _age_does_not_matter, miss_writes, site  # noqa: F401
from tests.late import late_watch
from tests.sizes import soak
from tests.store.worlds import wait_until

# ruff: noqa: F811


def test_only_complete_serving_copies_count(site, etcd_cli):
    def ask(arguments):
        result = etcd_cli("node", "ok-to-stop", *arguments.split(), "-o", "json")
        (item,) = result.items
        assert (result.code, item["examples"]) == ((0, []) if item["ok"] else (4, ["1"]))
        return "; ".join(item["reasons"]) or "yes"

    site.create(nodes=2)
    site.store.add_node("db-3:8088")
    assert ask("1") == ask("db-2:8088 n2 3") == "yes"
    assert "stop fewer nodes" in ask("1 2")
    assert "too few other nodes" in ask("1 --min-copies 2")
    site.store.begin_copy(1, 1, 3)
    assert "n3 is copying" in ask("1 2")
    site.store.set_owner_status(1, 2, "leaving")
    assert ask("1") == "yes"
    assert "n2 is leaving" in ask("1 3")
    site.store.set_owner_status(1, 2, "active")
    site.store.cancel_copy(1, 3)
    site.stop(2)
    assert (ask("2"), "n2 is down" in ask("1")) == ("yes", True)
    site.start(2)
    miss_writes(site)
    assert "n2 is catching-up" in ask("1")
    assert not admin.ok_to_stop(site.store, 1)
    site.follow(site.run("etcdmeta node ok-to-stop 1"), "shard explain")


@pytest.mark.long
def test_commands_in_the_json_answer_act_on_the_same_cluster(site, etcd_cli):
    site.create(nodes=1)
    name = site.store.cluster_name
    (item,) = etcd_cli("--cluster", name, "node", "ok-to-stop", "1", "-o", "json").items
    assert f"--cluster {name} shard explain 1`" in item["reasons"][0]


@pytest.mark.long
@pytest.mark.parametrize("through_agent", [soak(False), True])
def test_the_answer_waits_for_a_cache_that_has_not_seen_the_partner_stop_or_start(site, through_agent):
    site.create(nodes=2)
    target = f"agent://{site.store.snapshot().liveness(1).agent_address}" if through_agent else site.etcd.endpoints
    with MetaStore.open(target, cluster=site.store.cluster_name, timeout=TIMEOUT) as store:
        assert admin.ok_to_stop(store, 1)
        with late_watch(store):
            site.stop(2)
            assert "n2 is down" in str(admin.ok_to_stop(store, 1))
        with late_watch(store):
            site.start(2)
            assert admin.ok_to_stop(store, 1)


@pytest.mark.long
def test_waits_end_when_the_node_has_caught_up(site, etcd_cli, notes):
    site.create(nodes=2)
    admin.start_maintenance(site.store, 2)
    miss_writes(site)
    with pytest.raises(errors.WaitTimedOut):
        admin.end_maintenance(site.store, 2, wait=True, timeout=0.1)
    assert site.store.read_consistent().node(2).is_in_maintenance(time.time_ns())
    with ThreadPoolExecutor() as pool:
        lines = ("ok-to-stop", "1"), ("end-maintenance", "2")
        waits = [pool.submit(etcd_cli, "node", *line, "--wait", "--timeout", "60s") for line in lines]
        wait_until(lambda: sum("n2 is catching" in note for note in notes) == 2, "both wait")
        site.store.begin_copy(1, 1, 2)
        assert [wait.result().code for wait in waits] == [0, 0]
    assert not site.store.read_consistent().node(2).maintenance_until


@pytest.mark.long
def test_no_yes_after_a_restore_or_without_etcd(etcd_cluster_factory, cli, tmp_path):
    etcd = etcd_cluster_factory(1)
    with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
        store.add_node("db-1:8088")
        assert admin.ok_to_stop(store, 1)
        env = {"ETCDMETA_ENDPOINTS": etcd.endpoints[0], "ETCDMETA_TIMEOUT": "60s"}
        cli("backup", str(tmp_path / "b"), env=env)
        cli("restore", str(tmp_path / "b"), "--cluster", "again", "--yes", env=env)
        held = cli("node", "ok-to-stop", "1", "--cluster", "again", env=env)
        assert (held.code, "after a restore" in held.out) == (4, True)
        etcd.kill(0)
        for wait in (False, True):
            with pytest.raises((errors.Unavailable, errors.WaitTimedOut)):
                admin.ok_to_stop(store, 1, wait=wait, timeout=0.2)


@pytest.mark.long
def test_waits_outlast_an_etcd_that_is_away_at_their_start(etcd_cluster_factory, cli, notes, monkeypatch):
    monkeypatch.setattr("etcdmeta.admin.maintenance._READ_SECONDS", 1.0)
    monkeypatch.setattr("etcdmeta.cli.runtime.session.CONNECT_SECONDS", 1.0)
    etcd = etcd_cluster_factory(1)
    with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
        store.add_node("db-1:8088")
    etcd.kill(0)
    flags = ("--wait", "--timeout", "120s", "--endpoints", etcd.endpoints[0])
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(cli, "node", verb, "1", *flags) for verb in ("ok-to-stop", "end-maintenance")]
        wait_until(lambda: sum("waiting: no current metadata" in note for note in notes) == 2, "both wait")
        etcd.restart(0)
        assert [wait.result().code for wait in waits] == [0, 0]


@pytest.mark.long
def test_an_agent_without_etcd_is_named_as_the_cause_when_the_time_is_up(etcd_cluster_factory):
    etcd = etcd_cluster_factory(1)
    with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store, serve_agent(store) as agent:
        store.add_node("db-1:8088")
        with MetaStore.open(f"agent://{agent.address}", timeout=TIMEOUT) as client:
            etcd.kill(0)
            wait_until(lambda: "no connection to etcd" in str(client.freshness().problem), "the client knows")
            with pytest.raises(errors.Unavailable, match="has no connection to etcd"):
                admin.ok_to_stop(client, 1, timeout=0)


@pytest.mark.long
def test_bad_input_changes_nothing(etcd_store, etcd_cli):
    etcd_store.add_node("db-1:8088")
    before = etcd_store.latest().generation
    codes = {f"start-maintenance 1 --for={period}": 2 for period in ("0s", "INF", "8d", "-1h", "soon")}
    codes |= {"start-maintenance 1 9": 3, "ok-to-stop 9 --wait": 3, "ok-to-stop 1 --min-copies 0": 2}
    codes |= {"end-maintenance 1": 0, "start-maintenance 1 --dry-run": 0}
    assert {line: etcd_cli("node", *line.split()).code for line in codes} == codes
    with pytest.raises(errors.InvalidInput):
        admin.ok_to_stop(etcd_store)
    assert etcd_store.read_consistent().generation == before


@pytest.mark.long
def test_absence_alone_raises_no_alert_until_the_period_ends(site):
    site.create(nodes=2)
    agent = site.store.snapshot().liveness(1).agent_address
    with MetaStore.open(f"agent://{agent}", cluster=site.store.cluster_name, timeout=20) as client:
        client.read_consistent()  # the command gets the agent's data, which may not have the second node yet
    assert site.run(f"etcdmeta node start-maintenance 2 --for 40m --reason fan --endpoints agent://{agent}").code == 0
    site.store.add_node("db-3:8088")
    site.store.begin_copy(1, 2, 3)
    site.stop(2)
    for command, code in {"check --any-version": 0, "health": 0, "shard status": 10, "node list": 0}.items():
        screen = site.run(f"etcdmeta {command}")
        assert (screen.code, "maintenance" in screen.out) == (code, True), screen
    assert re.search(r"until \S+: fan", site.run("etcdmeta node show 2").out)
    later = [time.time_ns() + HOUR // 2, time.time_ns() + HOUR]
    assert [len(list(find_stuck_copies(site.store.latest(), now))) for now in later] == [0, 1]
    assert_alerts(site.store, [])
    site.store.cancel_copy(1, 3)
    miss_writes(site)
    assert_alerts(site.store, [])
    assert_alerts(site.store, ["EtcdmetaNodeDown"], minutes=41)
    admin.end_maintenance(site.store, 2)
    assert site.run("etcdmeta check --any-version").code == 1
    admin.start_maintenance(site.store, 1, 2)
    site.stop(1)
    assert_alerts(site.store, ["EtcdmetaShardsUnavailable"])


def read_maintenance_section():
    return read_topic("operating").partition("\n## Planned maintenance\n")[2]


@pytest.mark.long
@pytest.mark.timeout(600)
def test_rolling_restart_of_the_manual(etcd_cluster, etcd_store, etcd_cli, tmp_path):
    """Under writes, and with an automatic repair that has no delay."""
    store = etcd_store
    loop = re.search(r"for node in \$nodes; do\n(.*?)\n *done", read_maintenance_section(), re.DOTALL)[1]
    repair = ServiceRunner(store, [RepairService(interval=0.05, delay=0)], holder="test")

    def owners():
        snapshot = store.read_consistent()
        return {shard.id: {owner.node_id for owner in snapshot.shard(shard.id).owners} for shard in shards}

    def restart(node):
        node.stop()
        store.wait_for(lambda snapshot: not snapshot.is_live(node.id), TIMEOUT)
        store.wait_for(lambda now: any(owner.is_catching_up for _, _, owner in now.shards_of(node.id)), TIMEOUT)
        passes = repair.status()[0].passes
        wait_until(lambda: repair.status()[0].passes > passes + 1, "the repair has seen the node down")
        writer.wait_for_more(20)
        node.start(wait=False)

    with reference_nodes(3, tmp_path) as nodes:
        for node in nodes:
            options = "--cluster", store.cluster_name, "--ttl", "60s"
            node.start("--endpoints", etcd_cluster.endpoints[0], *options, wait=False)
        for node in nodes:
            node.wait_until_ready()
        store.wait_for(lambda snapshot: all(snapshot.is_live(node.id) for node in nodes), TIMEOUT)
        store.create_database("db", replicas=2)
        ages = 0, 7 * DAY, 14 * DAY
        shards = [s for age in ages for s in store.create_shard_group("db", "autogen", at=time.time_ns() - age).shards]
        before, by_name = owners(), {str(node.id): node for node in nodes}
        writer = Writer([node.host for node in nodes], "db", tmp_path / "points", ages=ages)
        repair.start()
        try:
            with writer:
                for name in etcd_cli("node", "list", "-o", "name").lines:
                    for line in loop.replace("$node", name).splitlines():
                        program, *arguments = shlex.split(line, comments=True)
                        if program == "etcdmeta":
                            result = etcd_cli(*arguments)
                            assert result.code == 0, result
                        else:
                            restart(by_name[name])
        finally:
            repair.stop()
        assert (owners(), list(store.latest().plans())) == (before, [])

        def census():
            return count_points(store, "db", [writer.log], {node.id: node.shards for node in nodes})

        assert census().lost == 0
        wait_until(lambda: census().is_complete, "all files are read, and have all points")
        assert census().acknowledged >= 60


@pytest.mark.parametrize("step", ["list", "ok-to-stop", "start-maintenance", "restart", "end-maintenance"])
def test_the_rolling_restart_of_the_manual_fails_with_its_first_failing_step(step):
    script = re.search(r"```sh\n(.*?)```", read_maintenance_section(), re.DOTALL)[1]
    programs = f"""
        run() {{ echo "$1" >&2; [ "$1" != {step} ] || return 4; echo 1 2; }}
        etcdmeta() {{ run "$2"; }}
        ./restart-node() {{ run restart; }}
    """
    done = subprocess.run(["bash", "-c", programs + script], capture_output=True, text=True, check=False)
    steps = done.stderr.split()
    assert (done.returncode, steps[-1], steps.count(step)) == (4, step, 1)


def test_the_rolling_restart_of_the_manual_leaves_the_options_of_the_shell_alone():
    """With `set -e` left on, the next degraded `shard status` would end the operator's shell."""
    script = re.search(r"```sh\n(.*?)```", read_maintenance_section(), re.DOTALL)[1]
    pasted = f"etcdmeta() {{ :; }}\n{script}false\necho still here"
    assert subprocess.run(["bash", "-c", pasted], capture_output=True, text=True, check=False).stdout == "still here\n"


def test_the_restart_node_of_the_manual_reaches_the_machine_of_the_node(etcd_store, etcd_cli):
    node = etcd_store.add_node("db-1.db.example:8088")
    shown = etcd_cli("node", "show", str(node.id), "-o", "json").out
    script = re.search(r"```sh\n(#!/bin/sh.*?)```", read_maintenance_section(), re.DOTALL)[1]
    programs = f"""
        etcdmeta() {{ [ "$*" = "node show {node.id} -o json" ] && cat; }}
        python3() {{ {shlex.quote(sys.executable)} "$@"; }}
        ssh() {{ echo "$@"; }}
    """
    printed = subprocess.check_output(["sh", "-c", programs + script, "sh", str(node.id)], input=shown, text=True)
    assert printed == "db-1.db.example systemctl restart etcdmeta-agent\n"
