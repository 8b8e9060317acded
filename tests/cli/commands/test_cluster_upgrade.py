"""The rule for mixed versions, on a real etcd. `tests.compat.test_rolling_upgrade` runs the previous release itself."""

import socket
from contextlib import closing
from dataclasses import replace

import pytest

from etcdmeta import Agent, AgentConfig, MetaStore, errors
from etcdmeta.agent.times import DEFAULT_TIMES
from etcdmeta.commands.cluster import UpgradeSchema
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, encode_record
from etcdmeta.records.transaction import Delete, Put, Transaction
from etcdmeta.version import PREVIOUS_RELEASE, __version__
from tests.store.worlds import TIMEOUT, new_deadline, require_schema, wait_until

OLD_SCHEMA = SCHEMA_VERSION - 1
ASKS_FOR_UPGRADE = "etcdmeta cluster upgrade"
SHORT_ATTEMPTS = replace(DEFAULT_TIMES, attempt=0.1)


def write(store, key, record):
    key = store.keyspace.absolute(key)
    change = Delete(key) if record is None else Put(key, encode_record(record))
    store.strategy.transact(Transaction((), (change,)), deadline=new_deadline())


def report(store, node_id, version):
    """Writes what the agent of a release writes."""
    schema = SCHEMA_VERSION if version == __version__ else OLD_SCHEMA
    record = Liveness(node_id=node_id, instance=1, since=1, version=version, schema_version=schema)
    write(store, keys.liveness(node_id), record)


def read_schema(store):
    cluster = store.read_consistent().cluster
    return cluster.oldest_reader, cluster.oldest_writer


@pytest.fixture
def upgraded(etcd_store):
    for number in (1, 2):
        etcd_store.join_node(f"db-{number}:8088", bytes([number]) * 32)
    return etcd_store


@pytest.fixture
def rolling(upgraded):
    """A cluster that the previous release has created."""
    require_schema(upgraded, OLD_SCHEMA)
    return upgraded


@pytest.fixture
def config(etcd_cluster, etcd_store, tmp_path):
    place = {"endpoints": etcd_cluster.endpoints, "cluster": etcd_store.cluster_name}
    return AgentConfig(tmp_path / "db-3", "db-3:8088", "127.0.0.1:0", services=("none",), **place)


def test_a_new_cluster_begins_upgraded(upgraded, etcd_cli):
    assert read_schema(upgraded) == (SCHEMA_VERSION, SCHEMA_VERSION)
    assert f"already requires schema version {SCHEMA_VERSION}; nothing changed" in etcd_cli("cluster", "upgrade").out


def test_health_asks_for_the_upgrade_once_all_nodes_are_new(rolling, etcd_cli):
    report(rolling, 1, __version__)
    assert ASKS_FOR_UPGRADE not in etcd_cli("health").out, "the node that is down may be old"
    assert "can return only with this version: n2" in etcd_cli("cluster", "upgrade").messages

    report(rolling, 2, PREVIOUS_RELEASE)
    health, refused = etcd_cli("health"), etcd_cli("cluster", "upgrade", "--yes")
    assert (health.code, ASKS_FOR_UPGRADE in health.out) == (0, False)
    assert refused.code == 4
    assert PREVIOUS_RELEASE in etcd_cli("node", "list", terminal=True, env={"COLUMNS": "60"}).out
    assert f"schema version {SCHEMA_VERSION}: n2 (etcdmeta {PREVIOUS_RELEASE})" in refused.messages
    assert [line.split()[2] for line in refused.lines[1:]] == [__version__, PREVIOUS_RELEASE]

    report(rolling, 2, __version__)
    health = etcd_cli("health")
    assert (health.code, f"Next: {ASKS_FOR_UPGRADE}" in health.out) == (0, True), health.out
    assert "dry run: nothing was written" in etcd_cli("cluster", "upgrade", "--dry-run").err
    assert "add --yes" in etcd_cli("cluster", "upgrade").err
    assert read_schema(rolling) == (OLD_SCHEMA, OLD_SCHEMA)

    assert etcd_cli("cluster", "upgrade", "--yes").code == 0
    assert read_schema(rolling) == (SCHEMA_VERSION, SCHEMA_VERSION)
    assert ASKS_FOR_UPGRADE not in etcd_cli("health").out


@pytest.mark.parametrize(("cluster", "version"), [("upgraded", PREVIOUS_RELEASE), ("rolling", "0.6.0")])
def test_an_agent_that_is_too_old_is_named(cluster, version, etcd_cli, request):
    """The first was cut off from etcd during the upgrade. The second has started after the others."""
    store = request.getfixturevalue(cluster)
    report(store, 1, __version__)
    report(store, 2, version)
    health = etcd_cli("health")
    assert (health.code, f"too old for this cluster: n2 (etcdmeta {version})" in health.out) == (10, True)
    assert etcd_cli("cluster", "upgrade", "--yes").code == 4


def test_the_upgrade_is_refused_if_an_agent_starts_meanwhile(rolling, monkeypatch):
    transact = rolling.strategy.transact

    def transact_late(transaction, **options):
        monkeypatch.undo()
        report(rolling, 1, PREVIOUS_RELEASE)
        return transact(transaction, **options)

    monkeypatch.setattr(rolling.strategy, "transact", transact_late)
    with pytest.raises(errors.OldAgentsRunning, match="n1 "):
        rolling.execute(UpgradeSchema(version=SCHEMA_VERSION))
    assert read_schema(rolling) == (OLD_SCHEMA, OLD_SCHEMA)


def test_an_agent_does_not_start_beside_one_from_before_the_previous_release(rolling, config):
    report(rolling, 1, "0.6.0")
    report(rolling, 2, "0.10.0")
    with pytest.raises(errors.OldAgentsRunning, match=r"beside n1 \(etcdmeta 0\.6\.0\);.* stop all agents and nodes"):
        Agent(config).start()
    assert len(rolling.read_consistent().nodes()) == 2

    report(rolling, 1, PREVIOUS_RELEASE)
    with Agent(config) as agent:
        assert agent.node_id == 3

    report(rolling, 1, "0.6.0")
    with pytest.raises(errors.OldAgentsRunning):  # Its cache file does not show that.
        Agent(config).start()

    write(rolling, keys.liveness(1), None)
    with Agent(config) as agent:  # Now its cache file has the old node.
        assert agent.fence() is not None


def test_an_agent_waits_for_the_lease_of_its_own_old_process(rolling, config, caplog):
    with Agent(config):
        pass
    report(rolling, 3, "0.6.0")
    with Agent(config, times=SHORT_ATTEMPTS):
        wait_until(lambda: "is not live yet" in caplog.text, "the agent waits")
        write(rolling, keys.liveness(3), None)
        rolling.wait_for(lambda snapshot: (live := snapshot.liveness(3)) and live.version == __version__, TIMEOUT)


def test_an_agent_that_reaches_only_a_peer_goes_by_its_data(rolling, config):
    with closing(socket.socket()) as unused, Agent(config) as peer:
        unused.bind(("127.0.0.1", 0))
        sources = {"endpoints": (f"127.0.0.1:{unused.getsockname()[1]}",), "join": (peer.address,)}
        cut_off = AgentConfig(listen="127.0.0.1:0", cluster=config.cluster, **sources)
        with Agent(cut_off, times=SHORT_ATTEMPTS) as agent:
            assert len(agent.store.snapshot().nodes()) == 3

        report(rolling, 1, "0.6.0")
        with MetaStore.open(f"agent://{peer.address}", cluster=config.cluster, timeout=TIMEOUT) as client:
            client.wait_for(lambda snapshot: snapshot.is_live(1))
        with pytest.raises(errors.OldAgentsRunning):
            Agent(cut_off, times=SHORT_ATTEMPTS).start()
