"""Whole nodes report what they cannot do, the screens show it, and each report ends by itself."""

import asyncio
import json
import re
import socket
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from unittest.mock import patch
from urllib.parse import urlencode

import pytest
from aiohttp import TCPConnector

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.times import AgentTimes
from etcdmeta.dataplane.wire import client
from etcdmeta.errors import ConcurrentDeletion, EtcdMetaError, LimitReached, NotAcknowledged, Unavailable
from etcdmeta.model.durations import DAY, MINUTE
from etcdmeta.model.times import format_time
from etcdmeta.node import DataPoint, Selection
from etcdmeta.reference.front import make_routes
from etcdmeta.report.cluster_health import count_nodes
from etcdmeta.store import SystemClock
from tests.rigs.nodes import NodeRig, make_points
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until

SOON = {"lasting_problem": 0.5, "problem_look": 0.1, "look": 0.1}


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(**SOON)) as rig:
        yield rig


def list_problems(rig):
    """By kind. The rig's nodes run no services."""
    items = count_nodes(rig.store.internal.read_with_liveness(), time.time_ns()).problems
    return {item.kind: item for item in items if item.kind != "no-services"}


def wait_for_problems(rig, *kinds):
    found = {}

    def has_these():
        found.clear()
        found.update(list_problems(rig))
        return set(found) == set(kinds)

    wait_until(has_these, lambda: found)
    return found


@contextmanager
def repeating(rig, request):
    """A client that tries again and again during the block."""
    ended = threading.Event()

    def repeat():
        while not ended.wait(0.02):
            with suppress(EtcdMetaError, KeyError):
                request()

    running = rig.background.submit(repeat)
    try:
        yield
    finally:
        ended.set()
        running.result(TIMEOUT)


def wait_for_screen(rig, command, code, *quotes):
    """On a busy machine, a pause of the client can end a report for a moment."""
    answers = []

    def is_shown():
        answers.append(rig.run(command))
        return answers[-1].code == code and all(quote in answers[-1].text for quote in quotes)

    wait_until(is_shown, lambda: answers[-1])
    return answers[-1].text


# --- A node that others cannot reach


@pytest.fixture
def names(monkeypatch):
    """What other nodes get for the address of a node: another address, or None if the name is unknown to them."""
    names = {}

    class Connector(TCPConnector):
        async def _resolve_host(self, host, port, traces=None):
            address = names.get(f"{host}:{port}", f"{host}:{port}")
            if address is None:
                raise OSError(-2, "Name or service not known")
            host, _, port = address.partition(":")
            return await super()._resolve_host(host, int(port), traces)

    monkeypatch.setattr(client, "TCPConnector", lambda **options: Connector(force_close=True, **options))
    return names


@pytest.mark.parametrize("leads_to", ["nothing", pytest.param("the asking node", marks=pytest.mark.long)])
def test_a_name_that_only_its_own_machine_knows(rig, names, leads_to):
    rig.start_nodes(2)
    shard = rig.create_shard(replicas=1)
    (owner,), (asker,) = shard.owners, shard.others
    why = "the name cannot be resolved" if leads_to == "nothing" else f"n{asker.node_id} answers there"
    names[owner.config.host] = None if leads_to == "nothing" else asker.config.host
    cause = f"n{asker.node_id} cannot reach n{owner.node_id} at {owner.config.host} ({why})"

    with repeating(rig, lambda: asker.write(shard.database, make_points(1), timeout=0.1)):
        failing = f"writes keep failing on n{asker.node_id} (database {shard.database})"
        wait_for_screen(rig, "health", 11, "UNAVAILABLE", cause, failing, "either end may be at fault")
        wait_for_screen(rig, "shard status", 11, cause, failing, "--host")
        wait_for_screen(rig, "health --lenient", 0, f"not counted: {cause}")
        assert "nothing to do" not in wait_for_screen(rig, f"shard explain {shard.id}", 0, cause, "--host")
        for node in (asker, owner):
            wait_for_screen(rig, f"node show {node.node_id}", 0, cause, "--host")

    wait_for_problems(rig, "unreachable")  # It needs no client to stay, but is only a warning then.
    wait_for_screen(rig, "health", 10, cause)
    names.clear()
    wait_for_problems(rig)


@pytest.mark.long
@pytest.mark.soak
def test_clients_that_give_up_waiting_for_a_silent_node(rig, names):
    rig.start_nodes(2)
    shard = rig.create_shard(replicas=1, points=1)
    (owner,), (asker,) = shard.owners, shard.others

    def ask_impatiently():
        with suppress(TimeoutError):
            asyncio.run(asyncio.wait_for(asker.write_async(shard.database, make_points(1)), 0.1))
        asker.list_series(shard.database, timeout=0.1)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        names[owner.config.host] = f"127.0.0.1:{silent.getsockname()[1]}"
        with repeating(rig, ask_impatiently):
            wait_for_screen(rig, "health", 11, "it is silent", "clients give up waiting", "reads keep failing")


@pytest.mark.long
def test_a_node_that_is_down_gets_no_second_report(rig):
    rig.start_nodes(2)
    shard = rig.create_shard(replicas=1)
    (owner,), (asker,) = shard.owners, shard.others
    owner.stop()
    asker.store.wait_for(lambda snapshot: not snapshot.is_live(owner.node_id))
    for _ in range(8):
        with pytest.raises(NotAcknowledged):
            asker.write(shard.database, make_points(1), timeout=0.15)
        assert not list_problems(rig)


# --- Requests that fail for any other cause


@pytest.mark.long
def test_reads_keep_failing_although_all_owners_are_active(rig):
    (node,) = rig.start_nodes(1)
    shard = rig.create_shard(replicas=1, points=3)
    node.storage.fail("scan", KeyError("s3cret"))
    with repeating(rig, lambda: list(node.read(shard.database))):
        screen = wait_for_screen(
            rig, "health", 11, "reads keep failing on n1", "the storage failed in scan", "KeyError"
        )
        assert "s3cret" not in screen
        wait_for_screen(rig, "node list", 0, "live (problem)")
        node.storage.before.clear()
        wait_for_screen(rig, "health", 0)


@pytest.mark.long
def test_a_callers_mistakes_and_deliberate_refusals_do_not_count(rig, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.asking.writing.MAX_NEW_GROUPS", 0)

    def check(_node, database, _rows):
        if database == over_quota:
            raise LimitReached("over quota")
        if database == failing:
            raise Unavailable("postgres://u:s3cret@registry is down")

    def broken_points():
        yield from make_points(1)
        raise KeyError

    (node,) = rig.start_nodes(1, check_write=check)
    over_quota, careless, backfilled, failing = (rig.create_database(1) for _ in range(4))
    node.store.read_consistent()

    def write_to_each():
        with suppress(KeyError):
            node.write(careless, broken_points())
        for database, points in {over_quota: 2000, backfilled: 2000, failing: 1}.items():
            with pytest.raises(NotAcknowledged):
                node.write(database, make_points(points))

    with repeating(rig, write_to_each):
        screen = wait_for_screen(rig, "health", 11, f"(database {failing}): check_write has raised Unavailable")
    assert "s3cret" not in screen


# --- A check that hangs


def count_threads_of_checks():
    return sum(thread.name == "etcdmeta-checks" for thread in threading.enumerate())


def test_a_check_that_hangs_for_one_database_spares_the_others(rig, caplog):
    released = threading.Event()

    def check(_node, database, _rows):
        if database == hanging:
            released.wait(4 * TIMEOUT)

    (node,) = rig.start_nodes(1, check_write=check, times=patient_times(**SOON, hang=2))
    hanging, other = rig.create_database(1), rig.create_database(1)
    node.store.read_consistent()

    async def write(number):
        with pytest.raises(NotAcknowledged):
            await node.write_async(hanging, make_points(1, number), timeout=0.2)

    async def flood():
        await asyncio.gather(*map(write, range(1100)))

    try:
        asyncio.run(flood())
        with repeating(rig, lambda: node.write(hanging, make_points(1), timeout=0.1)):
            cause = f"check_write hangs on n1 (database {hanging})"
            wait_for_screen(rig, "health", 11, cause, "give that a timeout")
            node.write(other, make_points(1), timeout=TIMEOUT)
            assert count_threads_of_checks() < 128
            assert cause in caplog.messages
    finally:
        released.set()
    wait_until(lambda: "check-hangs" not in list_problems(rig))
    node.write(hanging, make_points(1), timeout=TIMEOUT)
    wait_for_problems(rig)


# --- Services


def test_no_agent_runs_the_services(rig, tmp_path, needed_services):
    config = AgentConfig(endpoints=rig.endpoints, cluster=rig.name, listen="127.0.0.1:0", ttl=TIMEOUT)
    of_node = replace(config, data_dir=tmp_path / "db-1", host="db-1:8088", services=("none",))
    with Agent(of_node, times=AgentTimes(**SOON)):
        warning = "no agent runs these services, so old data is not deleted: retention, ledger"
        for command in ("health", "shard status", "node show 1"):
            wait_for_screen(rig, command, 0 if "node" in command else 10, warning, "--services all")
        assert rig.run("check").code == 1
        assert "tiering" not in rig.run("health").text
        rig.store.create_database("tiered", move_after="7d", move_to="disk=hdd")
        wait_for_screen(rig, "health", 10, "old shards do not move: no agent runs the service tiering")
        assert rig.run("check").code == 1
        with Agent(replace(config, services=("tiering",))):
            wait_for_screen(rig, "health", 10, "old shards do not move: no agent runs the service plans")
        with Agent(config):  # It has no node, and so no liveness record.
            rig.wait_for(lambda snapshot: not snapshot.liveness(1).problems)


# --- Versions that are ahead


def all_clocks_ahead():
    return patch.object(SystemClock, "now", lambda _: time.time_ns() + DAY)


def write_ahead(rig, **options):
    """Returns a node with a point whose version is a day ahead, the database, and that version. No owner counts it."""
    (node,) = rig.start_nodes(1, **options)
    database, version = rig.create_database(1), time.time_ns() + DAY
    node.write(database, [DataPoint(time.time_ns(), "cpu", {}, {"load": "0"})])
    node.write(database, [DataPoint(time.time_ns(), "cpu", {}, {"load": "1"}, version)])
    return node, database, version


def write_new_point(node, database):
    node.write(database, [DataPoint(time.time_ns(), "cpu", {}, {"load": "2"})])


def test_versions_of_the_previous_release_are_reported_while_they_are_ahead(rig):
    node, database, version = write_ahead(rig)
    node.stop()
    issued = {"version": 1, "databases": {rig.store.read_consistent().database(database).id: str(version)}}
    (node.config.data_dir / "versions.json").write_text(json.dumps(issued))
    rig.make_successor(node).start()
    problem = wait_for_problems(rig, "versions-ahead")["versions-ahead"]
    assert 0 < problem.until - version <= MINUTE
    warning = f"versions of points are ahead until {format_time(problem.until)} (database {database})"
    wait_for_screen(rig, "health", 10, warning, f"etcdmeta group truncate {database} --at now")
    assert rig.run("check").code == 1
    rig.store.add_node("without-rows:8088")
    assert "truncate" not in wait_for_screen(rig, "health", 10, warning, "Send overwrites again")
    with all_clocks_ahead():
        wait_for_problems(rig)
    wait_for_problems(rig, "versions-ahead")
    rig.store.drop_database(database)
    wait_for_problems(rig)


@pytest.mark.long
def test_a_deletion_warns_that_it_refuses_new_points_and_its_way_around_works(rig, monkeypatch):
    node, database, version = write_ahead(rig)
    trial = node.delete(database, selection=Selection("cpu"), dry_run=True)
    assert trial.refuses_writes_until == version
    assert f"would refuse writes of the selected series and times until {format_time(version)}" in trial.warning
    assert "WHERE time < now()" in trial.warning

    result = node.delete(database, selection=Selection("cpu"))
    with pytest.raises(NotAcknowledged) as refusal:
        write_new_point(node, database)
    assert isinstance(refusal.value.__cause__, ConcurrentDeletion)
    with repeating(rig, lambda: write_new_point(node, database)):
        wait_for_screen(rig, "health", 11, "writes keep failing", format_time(version))
    (command,) = re.findall("`etcdmeta (.*)`", result.warning)
    rig.do(f"{command} --yes")
    node.store.read_consistent()
    write_new_point(node, database)
    assert [row.value for row in node.read(database)] == ["2"]

    monkeypatch.setattr("etcdmeta.node.asking.deletion.run.all_nodes_have_rows", lambda _: False)  # as beside 0.7.0
    node.write(database, [DataPoint(time.time_ns(), "cpu", {}, {"load": "3"}, version)])
    assert node.delete(database, selection=Selection("cpu")).warning.endswith("write such points after that time")


@pytest.mark.long
def test_a_deletion_up_to_the_present_lets_new_points_pass(rig):
    node, database, version = write_ahead(rig, routes=make_routes)

    def delete(statement, parameters=""):
        _, body = node.request("POST", f"/query?{urlencode({'db': database, 'q': statement})}{parameters}")
        (result,) = json.loads(body)["results"]
        return {series["name"]: series["values"] for series in result["series"]}, json.dumps(result["messages"])

    tables, messages = delete("DELETE FROM cpu", "&dry_run=true")
    assert tables == {"would_delete": [[1, 2]], "refuses_writes": [[format_time(version)]]}
    assert "WHERE time < now()" in messages
    tables, messages = delete("DELETE FROM cpu WHERE time < now()")
    assert (tables["deleted"], "truncate" in messages) == ([[1, 2]], False)
    write_new_point(node, database)
    assert node.delete(database, selection=Selection("cpu"), dry_run=True).warning == ""
