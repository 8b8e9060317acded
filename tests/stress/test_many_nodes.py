"""Counts etcd's writes in a large cluster of whole nodes.

Every node receives each write. So whatever makes all nodes write grows with the square of their number, and fails here.
"""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from etcdmeta.agent.cluster_clock import _monotonic_ns
from etcdmeta.agent.config import DEFAULT_SERVICES
from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE
from etcdmeta.consensus.lease import RENEWALS_PER_LEASE
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store.operations import SystemClock
from tests.rigs.nodes import NOW, NodeRig
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.long, pytest.mark.soak, pytest.mark.last]

NODES = 28
RENEWAL_SECONDS = 6
TTL = float(RENEWAL_SECONDS * RENEWALS_PER_LEASE)
FEW = NODES // 2
TIMES = patient_times(check=RENEWAL_SECONDS, look=RENEWAL_SECONDS)
"""All nodes share one interpreter. If they looked around as often as usual, a busy machine would cost them leases."""


@pytest.fixture
def steady_clock(monkeypatch):
    """A virtual machine's clock is stepped after a pause, and each step rightly makes all nodes ask for the time."""
    origin = time.time_ns() - _monotonic_ns()
    monkeypatch.setattr(SystemClock, "now", lambda _: origin + _monotonic_ns())


@contextmanager
def counting_writes(store, clock_reports):
    """Yields a `Counter` that has, after the block, the revisions by the kind of their first key.

    Questions and answers about the clocks are left out, because a busy machine decides how many answers are joined, and
    when a question is repeated. ``clock_reports`` keeps the last one of each node.
    """
    prefix, deadline = store.keyspace.prefix, time.monotonic() + 10 * TIMEOUT
    first = store.strategy.read(prefix, deadline=deadline).header.revision + 1
    writes = Counter()
    yield writes
    store.strategy.transact(Transaction((), (Put(prefix + b"end", b""),)), deadline=deadline)
    watch = store.strategy.watch(
        prefix, keys.prefix_end(prefix), from_revision=first, endpoint=store.strategy.endpoints[0]
    )
    kinds = {}
    for kv in (event.kv for response in watch for event in response.events):
        kind = kv.key.removeprefix(prefix).removeprefix(b"state/").decode().partition("/")[0]
        if kind == "end":
            break
        if kind == "live":
            report = pb.Liveness.FromString(kv.value).clock_report
            earlier, clock_reports[kv.key] = clock_reports.get(kv.key, report), report
            if report != earlier:
                continue
        kinds.setdefault(kv.mod_revision, kind)
    watch.cancel()
    writes.update(kinds.values())


def let_leases_be_renewed(nodes, times):
    """A node writes what is due when it renews its lease, at the latest half a TTL after its last write."""
    leases = [node._info.heartbeat.key for node in nodes]
    for _ in range(times):
        before = {lease: lease.renewals for lease in leases}
        wait_until(lambda before=before: all(lease.renewals > count for lease, count in before.items()))


@pytest.mark.usefixtures("steady_clock")
def test_the_writes_for_a_start_an_idle_minute_a_commit_and_a_new_group(
    etcd_cluster, etcd_prefix, tmp_path, monkeypatch
):
    monkeypatch.setenv(DISK_REPORT_VARIABLE, "off")  # other tests fill the same disk
    clock_reports = {}
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=TIMES) as site, ThreadPoolExecutor(NODES) as pool:
        nodes = [site.make_node(config={"services": DEFAULT_SERVICES, "ttl": TTL}) for _ in range(NODES)]
        with counting_writes(site.store, clock_reports) as start:
            list(pool.map(lambda node: node.start(2 * TIMEOUT), nodes))
            let_leases_be_renewed(nodes, 3)
        with counting_writes(site.store, clock_reports) as idle_minute:
            let_leases_be_renewed(nodes, 60 // RENEWAL_SECONDS)
        with counting_writes(site.store, clock_reports) as commit:
            database = site.create_database(replicas=3)
            let_leases_be_renewed(nodes, 2)
        with counting_writes(site.store, clock_reports) as new_group:
            site.store.create_shard_group(database, "", NOW)
            let_leases_be_renewed(nodes, 2)

    assert 3 * NODES <= start.total() <= 8 * NODES, start
    assert idle_minute.total() <= FEW, idle_minute
    assert 1 <= commit.total() <= FEW, commit
    assert 1 <= new_group.total() <= FEW, new_group
    assert sum(report.question for report in clock_reports.values()) <= 4 * NODES
