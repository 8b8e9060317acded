"""The heartbeat of a node, step by step: the tests call `Heartbeat._step` themselves and move the clock."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.agent.heartbeat import LEASE_EXPIRY_GRACE_SECONDS, Heartbeat, lease_seconds
from etcdmeta.agent.status import AgentInfo
from etcdmeta.cli.display.shard_screen import status_screen
from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import (
    ConfigurationInvalid,
    Defect,
    NodeAlreadyRunning,
    NodeIdentityRefused,
    NodeRemoved,
    PermissionDenied,
    Unavailable,
)
from etcdmeta.model.entities import Liveness, Node
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Delete, Header, Put, Transaction, Write
from etcdmeta.report.listing import SnapshotInfo
from etcdmeta.report.shard_status import ShardFilter, StatusView, evaluate_shards
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.ledger import encode_generation
from etcdmeta.testing.stores import serve_agent
from tests.agent.client import wait_until
from tests.late import late_watch
from tests.sizes import soak

DAY = 86_400 * 10**9
NOW = 1_700_000_000 * 10**9
TTL = 60.0
DEADLINE = 30.0
NODE = 1


class FakeClock:
    """A clock that the test moves."""

    def __init__(self) -> None:
        self.seconds = 1000.0

    def __call__(self) -> float:
        return self.seconds

    def now(self) -> int:
        return NOW + int(self.seconds * 1e9)


class Scenario:
    """A cluster in memory with one node that reports its liveness.

    `advance` moves the clock of the node and of etcd's leases.
    """

    def __init__(self, cluster_name: str) -> None:
        self.name = cluster_name
        self.keyspace = Keyspace(cluster_name)
        self.clock = FakeClock()
        self.cluster = LocalCluster(clock=lambda: 0.0)
        self.stores: list[MetaStore] = []
        self.strategy, self.store = self.open()
        self.store.init_cluster()
        self.join(NODE)

    def open(self) -> tuple[LocalStrategy, MetaStore]:
        """Opens another connection with its own store."""
        strategy = LocalStrategy(self.cluster)
        store = MetaStore(strategy, cluster=self.name, timeout=DEADLINE)
        self.stores.append(store)
        store.wait_live()
        return strategy, store

    def close(self) -> None:
        for store in self.stores:
            store.close()

    def join(self, node_id: int, **fields: Any) -> None:
        """Writes a node's record directly, in a valid commit."""
        record = Node(id=node_id, host=f"h{node_id}:8088", reports_liveness=True, **fields)
        generation = Put(self.absolute(keys.GENERATION), encode_generation(1, []))
        self.commit(Put(self.absolute(keys.node(node_id)), encode_record(record)), generation)
        self.current_snapshot()

    def commit(self, *writes: Write) -> None:
        assert self.cluster.transact(Transaction((), writes)).succeeded

    def absolute(self, key: bytes) -> bytes:
        return self.keyspace.absolute(key)

    def heartbeat(self, *, host: str = "h1:8088", store: MetaStore | None = None, **options: Any) -> Heartbeat:
        options = {"ttl": TTL, "clock": self.clock, "monotonic": self.clock, **options}
        return Heartbeat(store or self.store, NODE, host=host, version="1.2", agent_address="h1:8188", **options)

    def live_heartbeat(self, **options: Any) -> Heartbeat:
        heartbeat = self.heartbeat(**options)
        heartbeat._step()
        assert heartbeat.is_live
        return heartbeat

    def advance(self, seconds: float) -> None:
        self.clock.seconds += seconds
        self.cluster.advance(seconds)

    def stored(self) -> tuple[int, int, int, Liveness] | None:
        """Returns the stored liveness key: lease, create revision, mod revision and record."""
        kvs = self.cluster.read(self.absolute(keys.liveness(NODE)), None, revision=0, limit=0, keys_only=False).kvs
        if not kvs:
            return None
        kv = kvs[0]
        row = (kv.value, kv.mod_revision, kv.create_revision)
        return kv.lease, kv.create_revision, kv.mod_revision, self.store.snapshot().decode(Liveness, row, NODE)

    def take_over_key(self, seconds: int = 80, **fields: Any) -> int:
        """Another process writes the node's liveness key. Returns its lease."""
        lease = self.cluster.grant_lease(seconds)
        values = {"node_id": NODE, "instance": 7, "since": NOW, "host": "elsewhere:8088", **fields}
        self.commit(Put(self.absolute(keys.liveness(NODE)), encode_record(Liveness(**values)), lease))
        return lease

    def current_snapshot(self) -> Snapshot:
        revision = self.cluster.revision
        self.store.wait_for(lambda snapshot: snapshot.revision >= revision)
        return self.store.snapshot()


@pytest.fixture
def scenario(etcd_prefix: str) -> Iterator[Scenario]:
    scenario = Scenario(etcd_prefix)
    try:
        yield scenario
    finally:
        scenario.close()


def create_revision(scenario: Scenario) -> int:
    stored = scenario.stored()
    assert stored is not None
    return stored[1]


# --- Start and stop.


def test_a_node_is_down_between_one_and_two_ttls() -> None:
    for ttl in (1.5, 2.0, 3.0, 5.0, 10.0, 30.0, 3600.0):
        just_before_a_renewal = lease_seconds(ttl) - ttl / 3
        just_after = lease_seconds(ttl)
        assert ttl <= just_before_a_renewal, "the node is down before the TTL"
        assert just_after <= 2 * ttl, "the node is down later than two TTLs"


@pytest.mark.parametrize("ttl", [0.0, 0.9, 3601.0, float("nan")])
def test_a_ttl_out_of_range_is_refused(scenario: Scenario, ttl: float) -> None:
    with pytest.raises(ConfigurationInvalid, match="invalid TTL"):
        scenario.heartbeat(ttl=ttl)


def test_a_node_is_live_until_its_heartbeat_stops(scenario: Scenario) -> None:
    assert scenario.current_snapshot().is_live(NODE) is False
    heartbeat = scenario.heartbeat()
    heartbeat.start()
    assert heartbeat.wait_live(DEADLINE)
    seen = scenario.current_snapshot().liveness(NODE)
    assert seen is not None
    assert (seen.host, seen.version, seen.agent_address) == ("h1:8088", "1.2", "h1:8188")
    assert (seen.instance, seen.since) == (heartbeat.instance, scenario.clock.now())
    assert (seen.generation, seen.cache_age, seen.interruptions) == (scenario.store.snapshot().generation, 0, ())
    assert seen.lease_seconds == lease_seconds(TTL)
    stored = scenario.stored()
    assert stored is not None
    assert stored[0] == heartbeat.key.lease_id
    heartbeat.stop(DEADLINE)
    assert scenario.stored() is None, "the node is down at once"
    assert not heartbeat.is_live
    assert heartbeat.key.lease_id == 0
    heartbeat.stop(DEADLINE)
    assert not heartbeat._thread.is_alive()


def test_stop_works_before_the_start_and_without_etcd(scenario: Scenario) -> None:
    scenario.heartbeat().stop()
    heartbeat = scenario.heartbeat()
    heartbeat.start()
    assert heartbeat.wait_live(DEADLINE)
    scenario.strategy.disconnect()
    heartbeat.stop(DEADLINE)
    assert not heartbeat.is_live
    assert scenario.stored() is not None, "the key stays until the lease expires"
    scenario.advance(lease_seconds(TTL))
    assert scenario.stored() is None


def test_a_closed_store_ends_the_heartbeat(scenario: Scenario) -> None:
    _, store = scenario.open()
    heartbeat = scenario.heartbeat(store=store)
    heartbeat.start()
    assert heartbeat.wait_live(DEADLINE)
    store.close()
    scenario.clock.seconds += TTL
    heartbeat.wake()
    heartbeat._thread.join(DEADLINE)
    assert not heartbeat.is_live


# --- Renewals and updates of the record.


def test_renewals_keep_the_lease_and_write_nothing(scenario: Scenario) -> None:
    heartbeat = scenario.live_heartbeat()
    before = scenario.stored()
    for _ in range(12):
        scenario.advance(TTL / 3)
        assert 0 < heartbeat._step() <= TTL / 3
    assert scenario.stored() == before, "without changes, only the lease is renewed"
    assert heartbeat.key.renewals == 12
    assert heartbeat.losses == 0


@pytest.mark.long
def test_the_record_is_updated_at_most_every_half_ttl(scenario: Scenario) -> None:
    heartbeat = scenario.live_heartbeat()
    first_revision = create_revision(scenario)
    mods = set()
    for turn in range(60):  # each turn takes a tenth of a TTL
        scenario.store.create_database(f"d{turn}")
        scenario.advance(TTL / 10)
        heartbeat._step()
        stored = scenario.stored()
        assert stored is not None
        mods.add(stored[2])
    assert stored[3].generation == scenario.store.snapshot().generation, "the last update has the newest generation"
    assert create_revision(scenario) == first_revision
    assert 11 <= len(mods) <= 13


def test_the_record_has_the_age_of_old_data(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    heartbeat = scenario.live_heartbeat()
    real = scenario.store.freshness

    def age_after_update(age: float) -> int:
        monkeypatch.setattr(scenario.store, "freshness", lambda: _with_age(real(), age))
        scenario.advance(TTL / 2)
        heartbeat._step()
        stored = scenario.stored()
        assert stored is not None
        return stored[3].cache_age

    assert age_after_update(TTL - 1) == 0
    assert age_after_update(90.7) == 90 * 10**9
    assert age_after_update(float("inf")) == 2**63 - 1
    assert age_after_update(0.0) == 0


def _with_age(fresh: Any, age: float) -> Any:
    return type(fresh)(**{name: getattr(fresh, name) for name in fresh.__slots__} | {"age": age})


# --- Another holder of the key.


def test_a_second_process_of_a_live_node_is_refused(scenario: Scenario) -> None:
    first = scenario.live_heartbeat()
    before = scenario.stored()
    refusals: list[NodeIdentityRefused] = []
    second = scenario.heartbeat(host="h9:8088", on_refused=refusals.append, store=scenario.open()[1])
    assert 0 < second._step() <= 1.0
    assert not second.is_live
    for _ in range(int(lease_seconds(TTL) + LEASE_EXPIRY_GRACE_SECONDS) - 1):
        scenario.advance(1)
        first._step()
        second._step()
    assert not second.is_live
    scenario.advance(2)
    first._step()
    second.start()
    with pytest.raises(NodeAlreadyRunning, match=r"h1:8088.*this process is at h9:8088") as caught:
        second.wait_live(DEADLINE)
    assert "2023-" in str(caught.value), "the error has the time since which the other process is live"
    second._thread.join(DEADLINE)
    assert refusals == [caught.value]
    assert not second.is_live
    assert scenario.stored() == before, "the first process is not affected"
    assert first.losses == 0


def test_a_process_waits_for_the_lease_of_a_dead_one(scenario: Scenario) -> None:
    lease = scenario.take_over_key(80)
    heartbeat = scenario.heartbeat()
    for _ in range(79):
        heartbeat._step()
        scenario.advance(1)
        stored = scenario.stored()
        assert stored is not None
        assert stored[0] == lease, "the key is not overwritten"
    assert not heartbeat.is_live
    scenario.advance(1)
    heartbeat._step()
    assert heartbeat.is_live
    stored = scenario.stored()
    assert stored is not None
    assert stored[3].instance == heartbeat.instance


def test_a_late_renewal_of_a_killed_process_does_not_end_its_successor(scenario: Scenario) -> None:
    killed = scenario.live_heartbeat()
    successor = scenario.heartbeat(store=scenario.open()[1])
    successor._step()
    scenario.advance(lease_seconds(TTL) - 1)
    killed._step()  # The network has delayed this renewal.
    for _ in range(lease_seconds(TTL) + 1):
        scenario.advance(1)
        successor._step()
    assert successor.is_live


def test_a_second_process_with_the_same_host_is_refused_after_two_leases(scenario: Scenario) -> None:
    first = scenario.live_heartbeat()
    second = scenario.heartbeat(store=scenario.open()[1])
    for _ in range(int(2 * lease_seconds(TTL) + LEASE_EXPIRY_GRACE_SECONDS)):
        second._step()
        scenario.advance(1)
        first._step()
    with pytest.raises(NodeAlreadyRunning):
        second._step()


def test_the_wait_lasts_as_long_as_the_lease_of_the_holder(scenario: Scenario) -> None:
    scenario.take_over_key(200, lease_seconds=200)
    heartbeat = scenario.heartbeat()
    for _ in range(20):
        heartbeat._step()
        scenario.advance(10)
    heartbeat._step()
    assert heartbeat.is_live


def test_the_wait_starts_again_after_an_outage_or_an_election(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario.take_over_key(100_000)
    heartbeat = scenario.heartbeat()
    wait_seconds = lease_seconds(TTL) + LEASE_EXPIRY_GRACE_SECONDS
    heartbeat._step()
    scenario.advance(wait_seconds - 1)
    scenario.strategy.disconnect()
    heartbeat._step()
    assert isinstance(heartbeat._last_error, Unavailable)
    scenario.strategy.reconnect()
    heartbeat._step()
    scenario.advance(wait_seconds - 1)
    heartbeat._step()
    read = scenario.strategy.read
    monkeypatch.setattr(
        scenario.strategy,
        "read",
        lambda *args, **options: read(*args, **options)._replace(header=Header(1, raft_term=2)),
    )
    scenario.advance(1)
    heartbeat._step()
    scenario.advance(wait_seconds - 1)
    heartbeat._step()
    assert not heartbeat.is_live
    scenario.advance(1)
    with pytest.raises(NodeAlreadyRunning, match="elsewhere"):
        heartbeat._step()


def test_an_unreadable_record_belongs_to_another_process(scenario: Scenario) -> None:
    lease = scenario.cluster.grant_lease(100_000)
    scenario.commit(Put(scenario.absolute(keys.liveness(NODE)), b"\xff\xff", lease))
    heartbeat = scenario.heartbeat()
    heartbeat._step()
    scenario.advance(lease_seconds(TTL) + LEASE_EXPIRY_GRACE_SECONDS)
    with pytest.raises(NodeAlreadyRunning, match="cannot be decoded"):
        heartbeat._step()


def test_another_process_creates_the_key_first(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    heartbeat = scenario.heartbeat()
    grant = scenario.strategy.grant_lease
    granted = []

    def grant_slowly(ttl: int, *, deadline: float) -> int:
        granted.append(grant(ttl, deadline=deadline))
        scenario.take_over_key()
        return granted[-1]

    monkeypatch.setattr(scenario.strategy, "grant_lease", grant_slowly)
    heartbeat._step()
    heartbeat._step()
    assert not heartbeat.is_live
    assert heartbeat.key.lease_id == 0
    assert scenario.cluster.keep_alive(granted[0]) == 0, "the unused lease is revoked"
    stored = scenario.stored()
    assert stored is not None
    assert stored[3].host == "elsewhere:8088"


# --- Losing the key.


def test_a_paused_process_becomes_live_again(scenario: Scenario) -> None:
    heartbeat = scenario.live_heartbeat()
    first, since = create_revision(scenario), heartbeat._live_since
    scenario.advance(3 * TTL)
    assert scenario.stored() is None
    assert not heartbeat.is_live, "the status is right even before the next step"
    heartbeat._step()
    assert heartbeat.losses == 1
    heartbeat._step()
    assert heartbeat.is_live
    assert create_revision(scenario) > first
    stored = scenario.stored()
    assert stored is not None
    assert (stored[0], stored[3].instance) == (heartbeat.key.lease_id, heartbeat.instance)
    assert stored[3].since > since
    assert stored[3].interruptions == (stored[3].since,)


def test_a_paused_process_gives_up_if_another_one_is_the_node_now(scenario: Scenario) -> None:
    refusals: list[NodeIdentityRefused] = []
    heartbeat = scenario.live_heartbeat(on_refused=refusals.append)
    scenario.advance(3 * TTL)
    lease = scenario.take_over_key(100_000)
    heartbeat._step()
    heartbeat._step()
    assert not heartbeat.is_live
    scenario.advance(lease_seconds(TTL) + LEASE_EXPIRY_GRACE_SECONDS)
    heartbeat.start()
    with pytest.raises(NodeAlreadyRunning, match="elsewhere:8088"):
        heartbeat.wait_live(DEADLINE)
    heartbeat._thread.join(DEADLINE)
    assert [type(error) for error in refusals] == [NodeAlreadyRunning]
    stored = scenario.stored()
    assert stored is not None
    assert stored[0] == lease, "the other process is not affected"


def test_the_fence_exists_only_while_the_lease_is_valid(scenario: Scenario) -> None:
    heartbeat = scenario.heartbeat()
    assert heartbeat.key.fence() is None
    heartbeat._step()
    first = Fence(keys.liveness(NODE), create_revision(scenario), f"the liveness of node {NODE}")
    assert heartbeat.key.fence() == first
    scenario.clock.seconds += lease_seconds(TTL) - 1
    assert heartbeat.key.fence() == first
    scenario.clock.seconds += 1  # the lease may have expired
    assert heartbeat.key.fence() is None
    heartbeat._step()
    assert heartbeat.key.fence() == first  # the step has renewed the lease
    scenario.advance(3 * TTL)
    lease = scenario.take_over_key(100_000)
    heartbeat._step()
    assert heartbeat.key.fence() is None  # another process holds the key
    scenario.cluster.revoke_lease(lease)
    heartbeat._step()
    heartbeat._step()
    again = heartbeat.key.fence()
    assert again is not None
    assert again.create_revision == create_revision(scenario) > first.create_revision
    heartbeat.key.release()
    assert heartbeat.key.fence() is None


@pytest.mark.parametrize("lease_expired", [True, False])
def test_an_outage_of_etcd(scenario: Scenario, lease_expired: bool) -> None:
    heartbeat = scenario.live_heartbeat()
    before = scenario.stored()
    scenario.strategy.disconnect()
    scenario.clock.seconds += TTL / 3
    pauses = [heartbeat._step() for _ in range(12)]
    assert all(0 < pause <= TTL / 3 for pause in pauses)
    assert (heartbeat.is_live, heartbeat.failures) == (True, 12)
    assert isinstance(heartbeat._last_error, Unavailable)
    scenario.clock.seconds += lease_seconds(TTL)
    if lease_expired:
        scenario.cluster.advance(lease_seconds(TTL) + TTL)
    assert not heartbeat.is_live, "the lease may have expired"
    heartbeat._step()
    scenario.strategy.reconnect()
    heartbeat._step()
    heartbeat._step()
    assert (heartbeat.is_live, heartbeat._last_error) == (True, None)
    assert heartbeat.losses == (1 if lease_expired else 0)
    assert (scenario.stored() == before) is not lease_expired


def test_a_deleted_key_is_created_again(scenario: Scenario) -> None:
    heartbeat = scenario.live_heartbeat()
    scenario.commit(Delete(scenario.absolute(keys.liveness(NODE))))
    assert scenario.current_snapshot().is_live(NODE) is False
    heartbeat._step()
    heartbeat._step()
    assert heartbeat.is_live
    assert heartbeat.losses == 1
    assert scenario.current_snapshot().is_live(NODE) is True


def test_a_deleted_key_is_noticed_at_once(scenario: Scenario) -> None:
    """With this TTL, the next regular step would be in twenty minutes."""
    heartbeat = scenario.heartbeat(ttl=3600.0)
    heartbeat.start()
    assert heartbeat.wait_live(DEADLINE)
    first = create_revision(scenario)
    scenario.current_snapshot()
    scenario.commit(Delete(scenario.absolute(keys.liveness(NODE))))
    again = scenario.store.wait_for(lambda snapshot: _created_after(snapshot, first), timeout=DEADLINE)
    assert again.instance == heartbeat.instance
    assert heartbeat.losses == 1
    heartbeat.stop(DEADLINE)


def _created_after(snapshot: Snapshot, revision: int) -> Liveness | None:
    """The node's liveness record if it was created after that revision."""
    found = snapshot.liveness(NODE)
    return found if found is not None and found.create_revision > revision else None


def test_an_overwritten_key_belongs_to_another_process(scenario: Scenario) -> None:
    heartbeat = scenario.live_heartbeat()
    own_lease = heartbeat.key.lease_id
    lease = scenario.take_over_key()
    scenario.current_snapshot()
    heartbeat._step()
    heartbeat._step()
    assert not heartbeat.is_live
    assert scenario.cluster.keep_alive(own_lease) == 0
    stored = scenario.stored()
    assert stored is not None
    assert stored[0] == lease


def test_the_heartbeat_of_a_removed_node_ends(scenario: Scenario) -> None:
    heartbeat = scenario.live_heartbeat()
    heartbeat.start()
    scenario.join(NODE, state=NodeState.REMOVED)
    heartbeat.wake()
    heartbeat._thread.join(DEADLINE)
    with pytest.raises(NodeRemoved, match="was removed"):
        heartbeat.wait_live(DEADLINE)
    assert scenario.stored() is None


# --- Failures.


@pytest.mark.parametrize("fault", ["lose_answer", "lose_request"])
def test_a_lost_answer_to_an_update(scenario: Scenario, fault: str) -> None:
    heartbeat = scenario.live_heartbeat()
    first_revision = create_revision(scenario)
    scenario.store.create_database("metrics")
    scenario.advance(TTL / 2)
    getattr(scenario.strategy, fault)()
    getattr(scenario.strategy, fault)()
    heartbeat._step()
    assert heartbeat.failures == 1
    scenario.clock.seconds += 1
    heartbeat._step()
    stored = scenario.stored()
    assert stored is not None
    assert (stored[1], stored[3].generation) == (first_revision, scenario.store.snapshot().generation)


def test_the_heartbeat_continues_after_refusals_and_defects(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    heartbeat = scenario.heartbeat()
    errors = itertools.chain([PermissionDenied("no role"), ZeroDivisionError("a bug")], itertools.repeat(None))
    grant = scenario.strategy.grant_lease

    def failing(ttl: int, *, deadline: float) -> int:
        error = next(errors)
        if error is not None:
            raise error
        return grant(ttl, deadline=deadline)

    monkeypatch.setattr(scenario.strategy, "grant_lease", failing)
    for expected in (PermissionDenied, Defect):
        assert heartbeat._step() > 0
        assert type(heartbeat._last_error) is expected
    assert "bug" not in str(heartbeat._last_error)
    heartbeat._step()
    assert heartbeat.is_live


# --- Flapping.


def test_a_node_that_restarts_often_is_flapping(scenario: Scenario, tmp_path: Path) -> None:
    starts = tmp_path / "starts.json"
    for restarts in range(4):
        heartbeat = scenario.live_heartbeat(starts=starts)
        seen = scenario.current_snapshot().liveness(NODE)
        assert seen is not None
        assert len(seen.interruptions) == len(heartbeat._interruptions.interruptions()) == restarts
        assert seen.is_flapping(scenario.clock.now()) == (restarts >= 3)
        heartbeat.key.release()
        scenario.advance(60)
    assert starts.stat().st_mode & 0o777 == 0o600
    assert [path.name for path in tmp_path.iterdir()] == ["starts.json"]
    assert not seen.is_flapping(scenario.clock.now() + 600 * 10**9)


@pytest.mark.parametrize("is_first_start_planned", [False, True])
@pytest.mark.parametrize("has_expired", [False, True], ids=["ended", "expired"])
def test_only_restarts_outside_a_maintenance_count(
    scenario: Scenario, tmp_path: Path, is_first_start_planned: bool, has_expired: bool
) -> None:
    def restart() -> Liveness:
        scenario.advance(10)
        heartbeat = scenario.live_heartbeat(starts=tmp_path / "starts.json")
        seen = scenario.current_snapshot().liveness(NODE)
        assert seen is not None
        heartbeat.key.release()
        return seen

    if not is_first_start_planned:
        restart()
    scenario.join(NODE, maintenance_until=scenario.clock.now() + 60 * 10**9)
    assert [restart().interruptions for _ in range(4)] == [()] * 4
    if has_expired:
        scenario.advance(20)
    else:
        scenario.join(NODE)
    assert [restart().is_flapping(scenario.clock.now()) for _ in range(3)] == [False, False, True]


@pytest.mark.parametrize(
    "content", [soak(b""), b"{", b"[]", soak(b'{"becameLive": 3}'), b'{"becameLive": ["x"]}', b"\xff"]
)
def test_a_damaged_history_file_is_replaced(scenario: Scenario, tmp_path: Path, content: bytes) -> None:
    starts = tmp_path / "starts.json"
    starts.write_bytes(content)
    heartbeat = scenario.live_heartbeat(starts=starts)
    assert len(heartbeat._interruptions.interruptions()) == 0
    heartbeat.key.release()
    assert len(scenario.live_heartbeat(starts=starts)._interruptions.interruptions()) == 1


def test_a_node_is_live_even_if_the_history_cannot_be_saved(scenario: Scenario, tmp_path: Path) -> None:
    heartbeat = scenario.live_heartbeat(starts=tmp_path / "gone" / "starts.json")
    assert len(heartbeat._interruptions.interruptions()) == 0


def test_flapping_is_three_interruptions_in_ten_minutes() -> None:
    minute = 60 * 10**9
    for minutes, flapping in (((0, 5, 9), True), ((0, 5, 10), False), ((-1, 0, 1), False), ((9, 9), False)):
        record = Liveness(node_id=1, instance=1, since=NOW, interruptions=tuple(NOW - m * minute for m in minutes))
        assert record.is_flapping(NOW) is flapping, minutes


# --- Through an agent.


@pytest.mark.long
def test_a_node_without_a_connection_to_etcd(scenario: Scenario) -> None:
    """It holds its lease through an agent."""
    with (
        serve_agent(scenario.store, facts=AgentInfo(node_id=1)) as serving,
        MetaStore.open(f"agent://{serving.address}", cluster=scenario.name, timeout=DEADLINE) as store,
    ):
        heartbeat = scenario.live_heartbeat(store=store)
        lease = heartbeat.key.lease_id
        stored = scenario.stored()
        assert stored is not None
        assert (stored[0], stored[3].instance) == (lease, heartbeat.instance)
        second = scenario.heartbeat(store=store, host="h9:8088")
        second._step()
        assert not second.is_live
        scenario.store.create_database("metrics")
        generation = scenario.store.snapshot().generation
        store.wait_for(lambda snapshot: snapshot.generation == generation)
        scenario.advance(TTL / 2)
        heartbeat._step()
        stored = scenario.stored()
        assert stored is not None
        assert stored[3].generation == generation
        assert (heartbeat.key.renewals, heartbeat.failures) == (1, 0)
        scenario.advance(3 * TTL)
        heartbeat._step()
        heartbeat._step()
        assert (heartbeat.is_live, heartbeat.losses) == (True, 1)
        assert heartbeat.key.lease_id != lease
        serving.stop()
        scenario.clock.seconds += TTL
        heartbeat._step()
        assert isinstance(heartbeat._last_error, Unavailable)
        serving.start()

        def step_succeeds() -> bool:
            heartbeat._step()
            return heartbeat._last_error is None

        wait_until(step_succeeds, "the agent is reached again")
        heartbeat.key.release()
        assert scenario.stored() is None


# --- The effect on `shard status`.


def test_shard_status_depends_on_liveness(scenario: Scenario) -> None:
    scenario.join(2)
    store = scenario.store
    store.create_database("metrics", duration="30d", replicas=2)
    store.create_shard_group("metrics", "autogen", at=NOW // DAY * DAY)
    first = scenario.live_heartbeat()
    second = Heartbeat(store, 2, host="h2:8088", version="1", ttl=TTL, clock=scenario.clock, monotonic=scenario.clock)
    second._step()
    header, rows = shard_status(scenario)
    assert "2 nodes ·" in header
    assert (rows.ready, rows.health, rows.reason) == (2, "ok", "")

    scenario.advance(TTL / 3)
    first._step()
    assert shard_status(scenario)[1].ready == 2, "the node counts as live until its lease expires"
    scenario.advance(lease_seconds(TTL) - TTL / 3)
    header, rows = shard_status(scenario)
    assert "2 nodes, 1 down" in header
    assert (rows.ready, rows.health, rows.reason) == (1, "degraded", "n2: down")

    second._step()
    second._step()
    assert shard_status(scenario)[1].health == "ok"
    assert second.losses == 1

    first.key.release()
    second.key.release()
    header, rows = shard_status(scenario)
    assert "2 nodes, 2 down" in header
    assert (rows.health, rows.reason) == ("unavailable", "n1: down · n2: down")


def shard_status(scenario: Scenario) -> tuple[str, Any]:
    snapshot = scenario.current_snapshot()
    picture = SnapshotInfo(1, snapshot.generation, snapshot.revision, NOW, 0.0)
    view: StatusView = evaluate_shards(snapshot, picture, ShardFilter(), now=NOW)
    lines = status_screen(view, RenderOptions(width=None, marks=False, colour=False))
    return "\n".join(lines[:3]), view.statuses[0]


def test_a_short_return_ends_the_outage(scenario: Scenario) -> None:
    scenario.join(NODE, down_since=NOW)
    assert scenario.current_snapshot().down_since(NODE) == NOW
    with late_watch(scenario.store):
        scenario.live_heartbeat().key.release()
    snapshot = scenario.current_snapshot()
    assert (snapshot.is_live(NODE), snapshot.down_since(NODE)) == (False, None)
