"""How soon agents write their liveness records, and that a large cluster limits the rate of routine reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from unittest.mock import Mock

import pytest

from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.cli.commands.node import format_node_details
from etcdmeta.errors import Unavailable
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import NEVER_CURRENT, DiskUsage, Liveness, NodeLoad, StorageProblem
from etcdmeta.model.epochs import generations_behind
from etcdmeta.model.liveness_reports import MAX_UPDATE_INTERVAL_SECONDS, Urgency, urgency_of_change
from etcdmeta.report.nodes import make_node_listing
from etcdmeta.store import MetaStore
from tests.agent.test_liveness import NOW, FakeClock

TTL = 10.0
STEP = 0.25
TIMEOUT = 60.0


def disk(percent: int, revision: int = 1) -> DiskUsage:
    return DiskUsage(used_bytes=percent, free_bytes=100 - percent, revision=revision)


@pytest.mark.parametrize(
    ("stored", "new", "urgency"),
    [
        ({"clock": 4}, {"clock": 5}, Urgency.NONE),
        ({"clock": 4}, {}, Urgency.NONE),
        ({}, {"clock": 5}, Urgency.AT_ONCE),
        ({}, {"generation": 9}, Urgency.NONE),
        ({"generation": 9}, {"generation": 8}, Urgency.SOON),
        ({"epoch": 1}, {"epoch": 2, "generation": 9}, Urgency.SOON),
        ({}, {"cache_age": 10}, Urgency.SOON),
        ({"cache_age": 10}, {"cache_age": 19}, Urgency.ROUTINE),
        ({"cache_age": 10}, {"cache_age": 20}, Urgency.ROUTINE),
        ({"cache_age": 10}, {}, Urgency.ROUTINE),
        ({"cache_age": NEVER_CURRENT}, {"cache_age": 10}, Urgency.ROUTINE),
        ({"interruptions": (1,)}, {}, Urgency.NONE),
        ({"load": NodeLoad()}, {"load": NodeLoad(points_written_per_second=9)}, Urgency.ROUTINE),
        ({"load": NodeLoad()}, {"load": NodeLoad(refused_fraction=0.001)}, Urgency.ROUTINE),
        ({"load": NodeLoad()}, {"load": NodeLoad(refused_fraction=0.5)}, Urgency.SOON),
        ({"load": NodeLoad(refused_fraction=0.5)}, {"load": NodeLoad()}, Urgency.SOON),
        ({}, {"database_problem": "refused"}, Urgency.AT_ONCE),
        ({"storage_problems": (StorageProblem(kind="full"),)}, {}, Urgency.AT_ONCE),
        ({}, {"disk": disk(10)}, Urgency.AT_ONCE),
        ({"disk": disk(10)}, {}, Urgency.AT_ONCE),
        ({"disk": disk(10)}, {"disk": disk(11, revision=2)}, Urgency.SOON),
        ({"disk": disk(85)}, {"disk": disk(86)}, Urgency.AT_ONCE),
        ({"disk": disk(91)}, {"disk": disk(90)}, Urgency.AT_ONCE),
        ({"disk": disk(86)}, {"disk": disk(86, revision=2)}, Urgency.SOON),
        ({"disk": disk(91)}, {"disk": disk(91, revision=2)}, Urgency.AT_ONCE),
        ({"disk": disk(91)}, {"disk": disk(92)}, Urgency.SOON),
        ({"disk": disk(91)}, {"disk": disk(91), "generation": 9}, Urgency.NONE),
    ],
)
def test_the_urgency_of_a_change(stored, new, urgency):
    same = {"node_id": 1, "instance": 7, "since": NOW}
    assert urgency_of_change(Liveness(**same, **stored), Liveness(**same, **new)) is urgency


@pytest.mark.parametrize("agents", [21, 100, 1000])
def test_four_agents_have_their_turn_in_each_second(agents):
    node_ids = [number * number for number in range(1, agents + 1)]  # removed nodes leave gaps
    waits = sorted(
        ClusterSize(node_ids).time_until_liveness_turn(node_id, NOW + 1, is_soon=False) for node_id in node_ids
    )
    assert waits == [number * SECOND // 4 - 1 for number in range(1, agents + 1)]


class Heartbeats:
    """Heartbeats on a real etcd that share a store and a simulated clock. Each takes its steps when it asks to."""

    def __init__(self, store: MetaStore, count: int, without=()) -> None:
        self.store = store
        self.clock = FakeClock()
        self.disk: DiskUsage | None = None
        self.load: NodeLoad | None = None
        self._heartbeats = {}
        for node_id in sorted(set(range(1, count + 1)).difference(without)):
            # The lease is real, so it is long enough for a busy machine.
            heartbeat = Heartbeat(
                store, node_id, host="h:1", version="1", ttl=TTL, clock=self.clock, monotonic=self.clock,
                disk=self._find_disk if node_id == 1 else lambda: None, load=lambda: self.load,
            )  # fmt: skip
            heartbeat.key.lease._seconds = 600
            heartbeat._step()
            self._heartbeats[node_id] = heartbeat
            store.internal.read_with_liveness()
        self._next_steps = dict.fromkeys(self._heartbeats, 0.0)
        self._revisions = self._read_revisions()

    def _find_disk(self) -> DiskUsage | None:
        return self.disk

    def _read_revisions(self) -> dict[int, int]:
        snapshot = self.store.internal.read_with_liveness()
        return {node_id: snapshot.liveness(node_id).mod_revision for node_id in self._heartbeats}

    def run(self, seconds: int, each_second: Callable[[], object] = lambda: None) -> list[list[int]]:
        """Returns for each second the nodes whose records were written."""
        writers = []
        for _ in range(seconds):
            each_second()
            for _ in range(round(1 / STEP)):
                self.clock.seconds += STEP
                for node_id, heartbeat in self._heartbeats.items():
                    if self._next_steps[node_id] <= self.clock.seconds:
                        self._next_steps[node_id] = self.clock.seconds + heartbeat._step()
            before, self._revisions = self._revisions, self._read_revisions()
            writers.append([node_id for node_id in before if before[node_id] != self._revisions[node_id]])
        return writers

    def commit(self) -> None:
        self.store.create_database(f"d{self.store.snapshot().generation}")

    def clocks(self) -> dict[int, int]:
        """What every release takes the time for retention from."""
        snapshot = self.store.snapshot()
        return {node_id: clock for node_id in self._heartbeats if (clock := snapshot.liveness(node_id).clock)}

    def stop(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self._heartbeats.pop(node_id).key.release()
        self._revisions = self._read_revisions()

    def fail_for_a_while(self, monkeypatch) -> None:
        """As in an outage of etcd that the leases survive."""
        with monkeypatch.context() as patch:
            patch.setattr(self.store.strategy, "keep_alive", Mock(side_effect=Unavailable("no leader")))
            self.run(5)

    def lags(self) -> set[int | None]:
        snapshot = self.store.snapshot()
        return {generations_behind(snapshot, snapshot.liveness(node_id)) for node_id in self._heartbeats}


@pytest.fixture
def store(etcd_cluster, etcd_prefix, monkeypatch):
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=TIMEOUT) as store:
        store.init_cluster()
        set_cache_age(store, monkeypatch, 0.0)  # on a busy machine, the real one could exceed the TTL
        yield store


def set_cache_age(store, monkeypatch, seconds):
    monkeypatch.setattr(store, "freshness", lambda: replace(MetaStore.freshness(store), age=seconds))


def test_a_small_cluster_reports_a_commit_within_half_a_ttl(store):
    heartbeats = Heartbeats(store, 20)
    heartbeats.commit()
    assert heartbeats.lags() == {1}
    heartbeats.run(5)
    assert heartbeats.lags() == {0}


def count_writes(seconds):
    return Counter(node_id for second in seconds for node_id in second)


@pytest.mark.long
def test_in_a_large_cluster_only_the_witnesses_report_a_commit(store):
    heartbeats = Heartbeats(store, 24)
    heartbeats.commit()
    assert heartbeats.lags() == {None}
    assert count_writes(heartbeats.run(12)) == dict.fromkeys(range(1, 6), 1)
    assert heartbeats.lags() == {0, None}


@pytest.mark.long
def test_a_large_cluster_writes_four_routine_reports_a_second(store):
    heartbeats = Heartbeats(store, 40)
    heartbeats.run(6)

    def change_load():
        heartbeats.load = NodeLoad(points_written_per_second=heartbeats.clock.seconds)

    seconds = [[node_id for node_id in second if node_id > 5] for second in heartbeats.run(15, change_load)]
    assert max(map(len, seconds)) == 4
    assert count_writes(seconds).keys() == set(range(6, 41))


@pytest.mark.parametrize("agents", [21, 1000])
def test_news_that_all_agents_have_at_once_is_spread(agents):
    node_ids = range(1, agents + 1)
    waits = sorted(ClusterSize(node_ids).time_until_liveness_turn(node_id, NOW, is_soon=True) for node_id in node_ids)
    assert waits == [number * SECOND // 40 for number in range(agents)]


@pytest.mark.long
def test_the_list_of_nodes_tells_a_pending_report_from_a_lag(store, monkeypatch):
    def read_lag(**options):
        snapshot = store.snapshot()
        listing = make_node_listing(snapshot, snapshot.nodes(), **options)
        [column] = [column for column in listing.columns if column.title == "LAG"]
        return column.text(listing.items[0]), listing.items[0].lag

    heartbeats = Heartbeats(store, 21)
    store.add_node("h:1")
    assert read_lag() == ("current", None)
    snapshot = store.snapshot()
    [item] = make_node_listing(snapshot, snapshot.nodes()).items
    assert "not reported while its cache is up to date" in "\n".join(format_node_details(snapshot, item))
    assert read_lag(is_current=False) == ("?", None)

    set_cache_age(store, monkeypatch, 30.0)
    heartbeats.run(5)
    heartbeats.commit()
    assert read_lag() == ("1", 1)


@pytest.mark.long
def test_a_node_of_a_large_cluster_that_is_behind_shows_no_number(store, monkeypatch):
    for number in range(21):
        store.add_node(f"db-{number}:1")
    heartbeats = Heartbeats(store, 21)
    set_cache_age(store, monkeypatch, 30.0)
    heartbeats.run(5)
    heartbeats.commit()
    snapshot = store.snapshot()
    listing = make_node_listing(snapshot, snapshot.nodes())
    [column] = [column for column in listing.columns if column.title == "LAG"]
    assert (column.text(listing.items[-1]), listing.items[-1].lag) == ("behind", None)


@pytest.mark.long
def test_a_large_cluster_has_five_fresh_clocks_and_no_old_ones(store):
    heartbeats = Heartbeats(store, 26)
    heartbeats.clock.seconds += MAX_UPDATE_INTERVAL_SECONDS
    heartbeats.run(8)
    assert list(heartbeats.clocks()) == [1, 2, 3, 4, 5]

    heartbeats.clock.seconds += MAX_UPDATE_INTERVAL_SECONDS
    refreshed_at = heartbeats.clock.now()
    assert count_writes(heartbeats.run(8)) == dict.fromkeys(range(1, 6), 1)
    assert min(heartbeats.clocks().values()) >= refreshed_at

    heartbeats.stop(1, 2, 3)
    heartbeats.run(4)
    assert list(heartbeats.clocks()) == [4, 5, 6, 7, 8]

    heartbeats.stop(4, 5, 6)
    heartbeats.run(4)
    assert list(heartbeats.clocks()) == list(range(7, 27)), "the cluster is small again"


@pytest.mark.long
def test_a_large_cluster_does_not_report_that_its_caches_are_old_right_after_an_outage(store, monkeypatch):
    for number in range(21):
        store.add_node(f"db-{number}:1")
    heartbeats = Heartbeats(store, 21)
    heartbeats.run(6)
    heartbeats.fail_for_a_while(monkeypatch)
    set_cache_age(store, monkeypatch, 30.0)
    assert count_writes(heartbeats.run(5)) == {}
    assert len(count_writes(heartbeats.run(10))) == 21, "they have stayed old"


@pytest.mark.long
def test_an_old_cache_and_a_disk_do_not_wait_for_a_routine_turn(store, monkeypatch):
    heartbeats = Heartbeats(store, 40)
    heartbeats.disk = disk(50)
    assert heartbeats.run(1) == [[1]]

    heartbeats.disk = disk(52)
    heartbeats.run(5)
    assert store.snapshot().liveness(1).disk == disk(52)

    set_cache_age(store, monkeypatch, 30.0)
    heartbeats.run(5)
    snapshot = store.snapshot()
    assert {snapshot.liveness(node_id).cache_age for node_id in range(1, 41)} == {30 * SECOND}
