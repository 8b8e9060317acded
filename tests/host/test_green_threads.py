"""Beside gevent and eventlet, each part works or refuses at once. None hangs."""

import sys
from types import SimpleNamespace

import pytest

from etcdmeta import MetaStore, errors
from tests.sizes import soak


@pytest.mark.long
@pytest.mark.parametrize("way", ["first", "after-import", soak("own-init"), soak("real-queues")])
def test_with_gevent_a_store_works_and_an_agent_refuses(run_program, way):
    assert run_program("green_threads", way) == ["databases: 20", "agent: gevent True"]


@pytest.mark.long
def test_both_work_if_gevent_leaves_the_threads_alone(run_program):
    assert run_program("green_threads", "real-threads") == ["databases: 20", "started: both", "agent: runs"]


def test_with_the_threads_of_eventlet_a_store_refuses(etcd_cluster, etcd_prefix, monkeypatch):
    patched = {"socket"}
    monkeypatch.setitem(sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched=patched.__contains__))
    MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=60).close()
    patched.add("thread")
    with pytest.raises(errors.ConfigurationInvalid, match="eventlet has replaced the threads"):
        MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix)
