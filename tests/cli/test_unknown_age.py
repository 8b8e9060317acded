"""Metadata that was never known to be current has no age. Nothing shows it as infinite, or as decades."""

import json
import logging
import math
import re

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.times import AgentTimes
from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import TooStale
from etcdmeta.store.cache_file import load_snapshot, save_snapshot

WRONG_AGE = re.compile(r"\b(inf|Infinity|\d{10}\.?\d* s|\d{5} days)\b")


@pytest.fixture
def no_etcd():
    lease = PortLease("127.0.0.1", 1)
    yield f"127.0.0.1:{lease.ports[0]}"
    lease.release()


def forget_age(file):
    """As 0.6.0 saves a snapshot before it is known to be current."""
    line, _, body = file.read_bytes().partition(b"\n")
    header = json.loads(line) | {"provenAt": 1_500_000}
    del header["headerSha256"]
    file.write_bytes(json.dumps(header).encode() + b"\n" + body)


def test_a_cache_file_keeps_an_unknown_age(meta_store, tmp_path, no_etcd):
    file, cluster = tmp_path / "cache", meta_store.cluster_name
    save_snapshot(file, cluster, meta_store.snapshot(), age=math.inf)
    assert load_snapshot(file, cluster).age == math.inf
    forget_age(file)
    with MetaStore.open(no_etcd, cluster=cluster, cache_file=file, max_age=60, wait=False) as store:
        assert store.freshness().age == math.inf
        with pytest.raises(TooStale, match="has no known age"):
            store.snapshot()


@pytest.mark.long
def test_no_log_or_screen_shows_it_as_a_number(cli, etcd_cluster, etcd_prefix, tmp_path, no_etcd, caplog):
    def make_agent(endpoint, **options):
        config = AgentConfig(tmp_path / "a", "a:1", "127.0.0.1:0", endpoints=(endpoint,), cluster=etcd_prefix)
        return Agent(config, **options)

    def run(line, endpoint):
        result = cli(*line.split(), env={"ETCDMETA_ENDPOINTS": endpoint, "ETCDMETA_CLUSTER": etcd_prefix})
        return result.out + result.err

    etcd = etcd_cluster.endpoints[0]
    with make_agent(etcd) as agent:
        agent.store.create_database("d")
        agent.store.create_shard_group("d", "autogen", 10**18)
        agent.store.add_node("b:1")
        run("plan decommission 1", etcd)
        agent.store.read_consistent().plan(1)
    forget_age(tmp_path / "a" / "picture.cache")
    with caplog.at_level(logging.WARNING), make_agent(no_etcd, times=AgentTimes(attempt=0.1)) as agent:
        lines = ("cluster info", "plan verify 1", "shard status", "node list", "health", "check", "agent status")
        screens = {line: run(f"{line} --timeout 1s", f"agent://{agent.address}") for line in lines}
    assert "serving data from the cache file, of unknown age," in caplog.text
    assert {line: screen for line, screen in screens.items() if WRONG_AGE.search(screen)} == {}
    assert re.search(r"Behind:? +unknown", screens["cluster info"])
    assert "the data is of unknown age" in screens["plan verify 1"]
    assert "age unknown" in screens["health"]
