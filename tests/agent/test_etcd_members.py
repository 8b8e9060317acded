"""Stores and agents find the members of a real etcd, and outlive them (F20)."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.sources import can_use_etcd, follow_members
from etcdmeta.agent.times import AgentTimes
from etcdmeta.consensus.etcd import EtcdStrategy, members
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.member import EtcdctlFailed, MemberAddress, MemberProcess
from etcdmeta.embedded.ports import PortLease
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.testing.plugin import ClusterFactory
from etcdmeta.testing.proxy import Proxy
from tests.store.worlds import TIMEOUT, new_deadline, wait_until

PASSWORD = "correct-horse"
NO_WAITING = "--strict-reconfig-check=false"
"""Otherwise etcd refuses to change its members until all of them have been connected for 5 s."""


@pytest.fixture(autouse=True)
def frequent_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members, "SYNC_INTERVAL_SECONDS", 0.2)


def node(directory: Path, **options: Any) -> AgentConfig:
    return AgentConfig(data_dir=directory, host=f"{directory.name}:1", listen="127.0.0.1:0", timeout=TIMEOUT, **options)


def add_member(etcd: Cluster, stack: ExitStack) -> MemberProcess:
    """Adds a second member, at new ports. It starts as a learner, so that etcd keeps its majority."""
    ports = PortLease("127.0.0.1", 2)
    stack.callback(ports.release)
    old, new = etcd.members[0].address, MemberAddress("new", "127.0.0.1", ports.ports[0], ports.ports[1], "http")
    added = etcd.etcdctl("member", "add", new.name, "--learner", f"--peer-urls={new.peer_url}", "--write-out=json")
    command = [
        str(etcd.binaries.etcd),
        f"--name={new.name}",
        f"--data-dir={etcd.directory / new.name / 'data'}",
        f"--listen-client-urls={new.client_url}",
        f"--advertise-client-urls={new.client_url}",
        f"--listen-peer-urls={new.peer_url}",
        f"--initial-advertise-peer-urls={new.peer_url}",
        f"--initial-cluster={old.name}={old.peer_url},{new.name}={new.peer_url}",
        "--initial-cluster-state=existing",
        "--enable-grpc-gateway=false",
        NO_WAITING,
    ]
    member = MemberProcess(new, etcd.directory / new.name, command, None, stack.enter_context(closing(Reaper())))
    stack.callback(member.kill)
    member.start()

    def promote() -> bool:
        try:
            etcd.etcdctl("member", "promote", f"{json.loads(added)['member']['ID']:x}")
        except EtcdctlFailed:  # it has not caught up yet
            return False
        return True

    wait_until(promote, "the learner is promoted")
    member.wait_until_serving(new_deadline())
    return member


def saved_members(directory: Path) -> list[str]:
    file = directory / "members.json"
    return json.loads(file.read_text())["members"] if file.exists() else []


@pytest.mark.long
def test_clients_outlive_all_members_that_they_were_given(etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    etcd = etcd_cluster_factory(1, extra_args=[NO_WAITING])
    old_id = json.loads(etcd.etcdctl("member", "list", "--write-out=json"))["members"][0]["ID"]
    with ExitStack() as stack:
        first = stack.enter_context(Agent(node(tmp_path / "first", endpoints=etcd.endpoints)))
        joined = stack.enter_context(Agent(node(tmp_path / "joined", join=(first.address,))))
        stores = [first.store, joined.store, stack.enter_context(MetaStore.open(etcd.endpoints, timeout=TIMEOUT))]
        fixed = stack.enter_context(MetaStore.open(etcd.endpoints, timeout=TIMEOUT, sync=False))
        fixed_agent = stack.enter_context(Agent(node(tmp_path / "fixed", endpoints=etcd.endpoints, sync=False)))

        new = add_member(etcd, stack)
        wait_until(lambda: all(new.endpoint in each.strategy.endpoints for each in stores), "all know the new member")
        assert new.endpoint not in (*fixed.strategy.endpoints, *fixed_agent.store.strategy.endpoints)
        fixed_agent.stop()
        etcd.etcdctl("member", "remove", f"{old_id:x}", endpoints=[new.endpoint])
        etcd.kill(0)
        wait_until(
            lambda: saved_members(tmp_path / "first") == saved_members(tmp_path / "joined") == [new.address.client_url],
            "the agents have saved the new list",
        )
        for number, store in enumerate(stores):
            store.create_database(f"db{number}")
        wait_until(lambda: all(each.freshness().endpoint == new.endpoint for each in stores), "all follow it")

        first.stop()
        joined.stop()
        for stopped in (joined, first):  # one at a time, so that each has only its data directory
            with Agent(stopped.config, times=AgentTimes(attempt=1.0)) as again:
                again.store.wait_live()
                again.store.create_database(f"restarted{again.node_id}")


def test_proxy_to_a_local_member_is_not_bypassed(etcd_cluster: Cluster, proxy_factory: Callable[[str], Proxy]) -> None:
    proxy = proxy_factory(etcd_cluster.endpoints[0])
    lists: SimpleQueue[tuple[str, ...]] = SimpleQueue()
    with closing(EtcdStrategy(proxy.address)) as etcd:
        etcd.follow_members(on_change=lambda _, urls: lists.put(urls))
        assert lists.get(timeout=TIMEOUT) == (f"http://{proxy.address}",)


@pytest.mark.long
def test_saved_members_are_ignored_if_damaged_or_for_other_endpoints(
    etcd_cluster_factory: ClusterFactory, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    etcd_cluster = etcd_cluster_factory(3)
    caplog.set_level(logging.DEBUG, "etcdmeta.members")
    file = tmp_path / "members.json"
    file.write_text('{"members": []}')
    with closing(EtcdStrategy(etcd_cluster.endpoints[0])) as etcd:
        follow_members(etcd, file)
        assert "therefore ignored" in caplog.text
        wait_until(lambda: len(saved_members(tmp_path)) == 3, "all members are saved")
    with closing(EtcdStrategy("127.0.0.1:1")) as other:
        follow_members(other, file)
        wait_until(lambda: caplog.text.count("member list at 127.0.0.1:1:") > 1, "a round is complete")
        assert other.endpoints == ("127.0.0.1:1",)


def test_joining_node_does_not_use_another_etcd(etcd_cluster: Cluster, etcd_store: MetaStore) -> None:
    config = AgentConfig(join=("a:1",), cluster=etcd_store.cluster_name)
    cluster_id = etcd_store.freshness().cluster_id or 0
    assert can_use_etcd(config, etcd_cluster.endpoints, cluster_id, TIMEOUT)
    assert not can_use_etcd(config, etcd_cluster.endpoints, cluster_id + 1, TIMEOUT)
    assert not can_use_etcd(replace(config, cluster="absent"), etcd_cluster.endpoints, cluster_id, TIMEOUT)


@pytest.mark.long
def test_joining_agent_signs_in_to_etcd(etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    etcd = etcd_cluster_factory(1, extra_args=["--bcrypt-cost=4"])
    etcd.etcdctl("role", "add", "writer")
    etcd.etcdctl("role", "grant-permission", "writer", "--prefix=true", "readwrite", "/etcdmeta/")
    etcd.etcdctl("user", "add", "ann", "--interactive=false", stdin=f"{PASSWORD}\n")
    etcd.etcdctl("user", "grant-role", "ann", "writer")
    etcd.enable_auth(PASSWORD)
    with Agent(node(tmp_path / "first", endpoints=etcd.endpoints, user="root", password=PASSWORD)) as first:
        config = node(tmp_path / "joined", join=(first.address,), user="ann", password=PASSWORD)
        with pytest.raises(errors.ConfigurationInvalid, match="no effect"):
            replace(config, delegate=True)
        with pytest.raises(errors.Unauthenticated, match="--token-file"), Agent(config):
            pass
        with_token = replace(config, token_file=tmp_path / "first" / "token")
        with pytest.raises(errors.Unauthenticated, match="password"), Agent(replace(with_token, password="wrong")):
            pass
        with Agent(config) as joined:  # It has joined, so its own token is enough.
            assert etcd.endpoints[0] in joined.store.strategy.endpoints
            wait_until(lambda: saved_members(tmp_path / "joined"), "a user other than root reads the member list")
