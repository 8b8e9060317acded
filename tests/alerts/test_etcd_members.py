"""A member of etcd that fails shows in the metrics, while the others keep the majority."""

import time
from unittest import mock

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import etcd_usage
from etcdmeta.agent.cluster_metrics import etcd_metrics
from etcdmeta.agent.metrics import AgentMetrics
from etcdmeta.agent.status import AgentInfo
from etcdmeta.consensus.base import MemberStatus
from tests.alerts.promtool import assert_alerts, scrape
from tests.store.worlds import TIMEOUT, wait_until


@pytest.fixture(autouse=True)
def _ask_at_each_scrape(monkeypatch):
    monkeypatch.setattr(etcd_usage, "STATUS_INTERVAL_SECONDS", 0)


def read_up(metrics):
    samples = (sample for family in metrics.collect() for sample in family.samples)
    return {sample.labels["endpoint"]: sample.value for sample in samples if sample.name == "etcdmeta_etcd_member_up"}


def wait_for_members(metrics, expected):
    wait_until(lambda: read_up(metrics) == expected, f"the members are {expected}")


@pytest.mark.long
def test_a_member_that_hangs_dies_or_has_no_leader(etcd_cluster_factory, monkeypatch):
    etcd = etcd_cluster_factory(3)
    with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
        store.add_node("db-1:8088")
        leader = etcd.leader()
        failing, second = (index for index in range(3) if index != leader)
        up, endpoint = dict.fromkeys(etcd.endpoints, 1), etcd.endpoints[failing]
        wait_for_members(AgentMetrics(AgentInfo(store=store)), up)

        etcd.freeze(failing)
        with monkeypatch.context() as patch:
            patch.setattr(etcd_usage, "TIMEOUT_SECONDS", 10 * TIMEOUT)
            others = {each: 1 for each in up if each != endpoint}
            metrics = AgentMetrics(AgentInfo(store=store))
            wait_until(lambda: read_up(metrics).items() >= others.items(), "the others have answered")
        etcd.kill(failing)
        store.label_node(1, {"rack": "a"})  # After this, the cache follows a member that runs.
        wait_for_members(metrics, up | {endpoint: 0})
        monkeypatch.setattr(etcd_usage, "SCRAPE_WAIT_SECONDS", TIMEOUT)
        found = [sample.labels for sample in scrape(store) if sample.name == "etcdmeta_cluster_trouble"]
        assert found == [{"trouble": "endpoint-down", "severity": "warning"}]
        assert_alerts(store, ["EtcdmetaEtcdMemberDown"], minutes=6)

        etcd.kill(second)
        monkeypatch.setattr(etcd_usage, "SCRAPE_WAIT_SECONDS", 0.1)
        probe = etcd_usage.EtcdUsageProbe()  # An agent asks only while its own member has a leader.
        wait_for_members(
            mock.Mock(collect=lambda: etcd_metrics(probe.read(store, is_brief=False), store.freshness())),
            dict.fromkeys(up, 0),
        )

        # The last member still answers. It must not get a transaction for that, whose outcome would be unknown.
        transport, deadline = store.strategy._transport, time.monotonic() + TIMEOUT
        transport.picker.mark_failed(etcd.endpoints[leader], time.monotonic())
        assert store.strategy.status(etcd.endpoints[leader], deadline=deadline).leader == 0
        assert transport.picker.recently_reached(time.monotonic()) != etcd.endpoints[leader]


@pytest.mark.parametrize(("is_speaker", "asked"), [(True, ["a", "b", "c"]), (False, ["b"])])
def test_most_agents_of_a_large_cluster_ask_only_their_member(monkeypatch, is_speaker, asked):
    monkeypatch.setattr(etcd_usage, "SCRAPE_WAIT_SECONDS", TIMEOUT)
    monkeypatch.setattr(etcd_usage, "read_kept_revisions", lambda *_: None)
    store = mock.Mock(**{"freshness.return_value.endpoint": "b", "strategy.endpoints": ("a", "b", "c")})
    store.strategy.status.return_value = MemberStatus("b", "3.6.18", 1, member_id=1, leader=1)
    usage = etcd_usage.EtcdUsageProbe().read(store, is_brief=not is_speaker)
    calls = store.strategy.status.call_args_list
    assert sorted((call.args[0], call.kwargs["is_brief"]) for call in calls) == [(a, not is_speaker) for a in asked]
    assert (usage.member.endpoint, bool(usage.members)) == ("b", is_speaker)
