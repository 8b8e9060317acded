"""A store keeps working while an etcd member is stopped, killed, paused or disconnected.

Afterwards the store's cache equals the data in etcd, and every command was committed exactly once.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

import pytest

from etcdmeta.cache.diff import list_records
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.errors import EtcdMetaError
from etcdmeta.records.keys import Keyspace
from etcdmeta.store import Change, MetaStore
from tests.docker.compose import NAMES, Compose

pytestmark = [pytest.mark.docker, pytest.mark.xdist_group("docker"), pytest.mark.timeout(240)]

SECONDS = 60.0
"""Long enough for an election in etcd on a busy machine."""

Action = Callable[[Compose, str], None]
FAULTS: dict[str, tuple[Action, Action]] = {
    "stop": (lambda c, n: c.docker("stop", n), lambda c, n: c.docker("start", n)),
    "kill": (lambda c, n: c.docker("kill", n), lambda c, n: c.docker("start", n)),
    "pause": (lambda c, n: c.docker("pause", n), lambda c, n: c.docker("unpause", n)),
    "network": (lambda c, n: c.disconnect(n), lambda c, n: c.connect(n)),
}


@pytest.fixture
def store(compose: Compose, etcd_prefix: str) -> Iterator[MetaStore]:
    endpoints = [compose.endpoints[name] for name in NAMES]
    with MetaStore.open(endpoints, cluster=etcd_prefix, timeout=SECONDS, actor="test", sync=False) as opened:
        for host in ("db-1:8088", "db-2:8088"):
            opened.add_node(host)
        opened.create_database("metrics", replicas=2)
        yield opened


def records_in_etcd(compose: Compose, cluster: str, revision: int) -> list[tuple[bytes, bytes, int, int]]:
    """Reads all records directly from etcd, without the store."""
    keyspace = Keyspace(cluster)
    strategy = EtcdStrategy(",".join(compose.endpoints.values()))
    try:
        pages = strategy.list(*keyspace.state_range, revision=revision, deadline=time.monotonic() + SECONDS)
        return [
            (keyspace.relative(kv.key), kv.value, kv.mod_revision, kv.create_revision)
            for page in pages
            for kv in page.kvs
        ]
    finally:
        strategy.close()


def check_cache(compose: Compose, store: MetaStore) -> None:
    snapshot = store.read_consistent()
    assert list_records(snapshot) == records_in_etcd(compose, store.cluster_name, snapshot.revision)


def watched_member(compose: Compose, store: MetaStore) -> str:
    store.wait_live()
    endpoint = store.freshness().endpoint
    return next(name for name in NAMES if compose.endpoints[name] == endpoint)


def leader(compose: Compose, store: MetaStore) -> str:
    """Waits for the end of an election, which a member can cause that the previous test has repaired."""
    deadline = time.monotonic() + SECONDS
    while True:
        statuses = store.members()
        for name in NAMES:
            status = statuses[compose.endpoints[name]]
            if not isinstance(status, EtcdMetaError) and status.is_leader:
                return name
        assert time.monotonic() < deadline, f"no leader: {statuses}"


class Listener:
    """Collects the names of the queries whose creation a store reports, in that order."""

    def __init__(self, store: MetaStore) -> None:
        self.seen: list[str] = []
        self._changes = store.changes(since=store.snapshot(), timeout=SECONDS)
        self._thread = threading.Thread(target=self._listen, name="listener", daemon=True)
        self._until = ""

    def _listen(self) -> None:
        for item in self._changes:
            if isinstance(item, Change) and item.kind == "query":
                assert item.action == "created"
                self.seen.append(item.where)
                if item.where == self._until:
                    return

    def start(self, until: str) -> None:
        self._until = until
        self._thread.start()

    def finish(self) -> list[str]:
        self._thread.join(SECONDS)
        assert not self._thread.is_alive(), f"the last change is missing; received: {self.seen}"
        return self.seen


def write(store: MetaStore, names: list[str]) -> None:
    for name in names:
        store.create_continuous_query("metrics", name, "SELECT 1")


@pytest.mark.parametrize(
    ("fault", "target"),
    [
        ("kill", "watched"),
        pytest.param("pause", "watched", marks=[pytest.mark.long, pytest.mark.soak]),
        pytest.param("stop", "leader", marks=[pytest.mark.long, pytest.mark.soak]),
        pytest.param("network", "leader", marks=[pytest.mark.long, pytest.mark.soak]),
    ],
)
def test_a_store_loses_and_repeats_nothing_while_a_member_fails(
    compose: Compose, store: MetaStore, fault: str, target: str
) -> None:
    break_member, repair_member = FAULTS[fault]
    before, during, after = ([f"{phase}{number}" for number in range(3)] for phase in ("before", "during", "after"))
    first_generation = store.snapshot().generation
    with MetaStore.open(store._strategy.endpoints, cluster=store.cluster_name, timeout=SECONDS) as other:
        listener = Listener(other)
        listener.start(until=f"metrics {after[-1]}")
        write(store, before)
        member = leader(compose, store) if target == "leader" else watched_member(compose, other)
        break_member(compose, member)
        try:
            write(store, during)
            check_cache(compose, store)
            check_cache(compose, other)
        finally:
            repair_member(compose, member)
        compose.wait_for_health(member)
        write(store, after)
        for checked_store in (store, other):
            check_cache(compose, checked_store)
            checked_store.wait_live()
        assert listener.finish() == [f"metrics {name}" for name in (*before, *during, *after)]
    assert store.snapshot().generation == first_generation + 9, "each command was committed once"
