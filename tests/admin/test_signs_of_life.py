"""`ok_to_stop` relies only on owners that still run, also if they cannot check their files."""

import itertools
import os
import signal
import time
from types import SimpleNamespace

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.admin.operator import AgentTls
from etcdmeta.admin.signs_of_life import SignsOfLife
from etcdmeta.errors import WaitTimedOut
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from tests.agent.processes import AgentProcess
from tests.cli.conftest import cli, environ  # noqa: F401
from tests.cli.sites import TIMEOUT, site  # noqa: F401
from tests.sizes import soak

# ruff: noqa: F811

pytestmark = pytest.mark.long


@pytest.fixture
def ask_briefly(site, monkeypatch):
    def ask(seconds):
        monkeypatch.setattr("etcdmeta.admin.signs_of_life.PATIENCE_SECONDS", seconds)
        return admin.ok_to_stop(site.store, 1)

    return ask


def open_through_agent(site):
    return MetaStore.open(f"agent://{site.agents[1].address}", cluster=site.store.cluster_name, timeout=TIMEOUT)


@pytest.mark.parametrize("fault", [signal.SIGKILL, soak(signal.SIGSTOP)])
def test_no_yes_if_the_other_owner_has_just_failed(site, ask_briefly, tmp_path, fault):
    site.start(1)
    options = "--data-dir", str(tmp_path / "db-2"), "--host", "db-2:8088", "--listen", "127.0.0.1:0", "--ttl", "1h"
    options += "--endpoints", site.etcd.endpoints[0], "--cluster", site.store.cluster_name, "--services", "none"
    with AgentProcess(tmp_path, *options) as other, open_through_agent(site) as client:
        site.store.wait_for(lambda snapshot: snapshot.is_live(2), TIMEOUT)
        site.create(nodes=0)
        assert admin.ok_to_stop(site.store, 1)
        assert admin.ok_to_stop(client, 1)

        other.process.send_signal(fault)
        os.waitid(os.P_PID, other.process.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
        answer = ask_briefly(0.5)
        assert (answer.ok, answer.examples, answer.unchecked_nodes) == (False, [1], ())
        assert "no answer from n2" in str(answer)
        with pytest.raises(WaitTimedOut):
            admin.ok_to_stop(client, 1, wait=True, timeout=1)
        assert admin.ok_to_stop(site.store, 2), "the failed node itself can be stopped"


def add_owner_elsewhere(site, lease_seconds):
    """Node 2 keeps its key and never writes it, like an idle agent. Node 1 answers at its address."""
    site.start(1)
    site.store.add_node("db-2:8088")
    site.create(nodes=0)
    record = Liveness(node_id=2, instance=1, since=1, agent_address=site.agents[1].address, lease_seconds=lease_seconds)
    write = Put(site.store.keyspace.absolute(keys.liveness(2)), encode_record(record))
    site.store.strategy.transact(Transaction((), (write,)), deadline=time.monotonic() + TIMEOUT)


def test_the_answer_of_another_node_does_not_count(site, ask_briefly):
    add_owner_elsewhere(site, lease_seconds=3600)
    assert "no answer from n2" in str(ask_briefly(0.5))


def test_an_owner_out_of_reach_counts_once_it_has_outlived_its_lease_under_one_leader(site, ask_briefly, monkeypatch):
    monkeypatch.setattr("etcdmeta.admin.signs_of_life.EXPIRY_SECONDS", 0)
    add_owner_elsewhere(site, lease_seconds=1)
    with open_through_agent(site) as client:
        assert admin.ok_to_stop(client, 1)

    read, terms = site.store.strategy.read, itertools.count(1)

    def read_after_an_election(*arguments, **options):
        return read(*arguments, **options)._replace(relayed_term=next(terms))

    monkeypatch.setattr(site.store.strategy, "read", read_after_an_election)
    assert "no answer from n2" in str(ask_briefly(4))


def test_one_lease_is_not_enough_because_an_election_may_have_extended_it(site, monkeypatch):
    add_owner_elsewhere(site, lease_seconds=10_000)
    site.store.wait_for(lambda now: now.liveness(2), TIMEOUT)
    signs = SignsOfLife(site.store, AgentTls(), lambda: TIMEOUT)

    def find_silent_after(seconds):
        clock = SimpleNamespace(monotonic=lambda: time.monotonic() + seconds)
        monkeypatch.setattr("etcdmeta.admin.signs_of_life.time", clock)
        return signs.find_silent(site.store.latest(), [2])

    assert [find_silent_after(seconds) for seconds in (0, 11_000, 15_000, 22_000)] == [{2}, {2}, {2}, set()]


def test_an_owner_without_an_agent_is_named_as_unknown(site):
    site.start(1)
    site.store.add_node("db-2:8088")
    site.create(nodes=0)
    answer = admin.ok_to_stop(site.store, 1)
    assert (answer.ok, answer.unchecked_nodes) == (True, (2,))
    assert "no agent can be asked on n2, so it is unknown whether the database runs there" in answer.warnings
