"""The warning about etcd's space names custom records if they take that space, and only then."""

import re
import time
from dataclasses import replace

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.model.custom_records import MAX_TEXT_BYTES
from etcdmeta.model.durations import HOUR, SECOND
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.report.compaction import COMPACTION_FLAGS
from etcdmeta.report.etcd_warnings import DEFAULT_QUOTA_BYTES
from etcdmeta.report.record_space import find_record_warnings
from etcdmeta.store.ledger import decode_entry
from etcdmeta.store.operations import make_operation_id
from etcdmeta.testing.stores import serve_agent
from tests.sizes import soak

QUOTA = 8 << 20
LARGE = "x" * 60_000


@pytest.fixture
def etcd(etcd_cluster_factory):
    # etcd updates its size only when it writes its file. With its usual batches, a test could overshoot the quota.
    return etcd_cluster_factory(1, quota_bytes=QUOTA, extra_args=["--backend-batch-limit=1"])


@pytest.fixture
def store(etcd):
    with MetaStore.open(etcd.endpoints, timeout=60) as store:
        store.add_node("a:1")
        store.create_database("metrics")
        yield store


def read_member(store):
    (member,) = store.members().values()
    return member


def fill(store, change):
    for number in range(1000):
        if read_member(store).db_size > 0.8 * QUOTA:
            return
        change(number)
    pytest.fail("etcd does not grow")


def read_warnings(store):
    return "\n".join(text for text in admin.health(store, timeout=60, quota=QUOTA).reasons if "MiB" in text)


def report_member(store, monkeypatch, **fields):
    member = replace(read_member(store), **fields)
    monkeypatch.setattr(MetaStore, "members", lambda *_, **__: {member.endpoint: member})


def test_the_advised_history_has_room_for_the_largest_records():
    assert int(COMPACTION_FLAGS.rpartition("=")[2]) * MAX_TEXT_BYTES < DEFAULT_QUOTA_BYTES / 2


@pytest.mark.parametrize("together", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_large_records_are_named_and_the_advice_helps(etcd, store, together):
    def change(number):
        store.execute_all([SetRecord.of(f"large{part}", LARGE, database="metrics") for part in range(together)])
        store.set_record("small", number)

    fill(store, change)
    warnings = read_warnings(store)
    assert re.search(r"custom records take about [4-6]\.\d MiB.*'large\d' of database 'metrics'", warnings)
    assert not read_member(store).alarms

    kept = int(re.search(r"--auto-compaction-retention=(\d+)", warnings)[1])
    etcd.compact(store.latest().revision - kept)
    etcd.etcdctl("defrag")
    assert not read_warnings(store)


@pytest.mark.long
def test_records_are_not_blamed_for_other_data(store):
    def change(number):
        store.create_continuous_query("metrics", f"q{number}", LARGE)
        store.set_record("frequent", number)

    store.set_record("large", LARGE)
    fill(store, change)
    warnings = read_warnings(store)
    assert "stops accepting writes" in warnings
    assert "record" not in warnings


@pytest.mark.long
def test_records_are_named_if_etcd_hides_its_size(store, monkeypatch):
    fill(store, lambda _: store.set_record("large", LARGE))
    report_member(store, monkeypatch, version="", db_size=0, db_size_in_use=None, quota=None)
    assert "'large' of the cluster" in read_warnings(store)
    assert "record" not in str(admin.health(store, timeout=60).reasons), "the default quota has room"


@pytest.mark.long
def test_compaction_is_not_advised_against_the_ledger(etcd, store, monkeypatch):
    for number in range(75):
        store.execute_all([SetRecord.of(f"count{part}", number) for part in range(40)])
    etcd.compact(store.latest().revision)
    etcd.etcdctl("defrag")
    report_member(store, monkeypatch, quota=read_member(store).db_size)
    warnings = read_warnings(store)
    assert re.search("custom records take.*ledger.*less often.*--quota-backend-bytes", warnings)
    assert "auto-compaction" not in warnings


# --- The estimate


def put(store, *keys_and_values):
    """One revision that has no commit, like a report of liveness."""
    writes = [Put(store.keyspace.absolute(key), value) for key, value in keys_and_values]
    store.strategy.transact(Transaction((), tuple(writes)), deadline=time.monotonic() + 60)


def read_ledger(store):
    start, end = map(store.keyspace.absolute, keys.LEDGER_RANGE)
    return [kv for page in store.strategy.list(start, end, deadline=time.monotonic() + 60) for kv in page.kvs]


def add_entries(store, command, times):
    """Copies the command's entry in the ledger to each of these times."""
    entry = next(kv.value for kv in read_ledger(store) if decode_entry(kv).command == command)
    for start in range(0, len(times), 50):
        put(store, *((keys.ledger(make_operation_id(at)), entry) for at in times[start : start + 50]))


def estimate_kib(store, members=()):
    """Every estimate exceeds a quota of one byte."""
    (warning,) = find_record_warnings(store, members, 1, time.monotonic() + 60)
    number, unit = re.search(r"take about ([\d.]+) ([KMG])iB", warning).groups()
    return float(number) * 1024 ** "KMG".index(unit)


BURST = range(0, 1000 * 1_000_000, 1_000_000)
STEADY = range(0, 300 * HOUR, HOUR // 10)
DAILY_BURSTS = [day * 24 * HOUR + at for day in range(10) for at in BURST[:300]]


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize(
    ("changes", "others"),
    [
        soak(BURST, (), id="burst"),
        pytest.param(BURST, range(10 * SECOND, HOUR, SECOND), id="burst before other commands"),
        pytest.param(DAILY_BURSTS, (), id="daily bursts"),
        soak(STEADY, (), id="steady"),
        pytest.param(STEADY, STEADY, id="steady among other commands"),
    ],
)
def test_the_estimate_follows_the_entries_and_not_the_revisions(etcd_cluster_factory, changes, others):
    etcd = etcd_cluster_factory(1)
    with MetaStore.open(etcd.endpoints, timeout=60) as store:
        store.add_node("a:1")
        store.set_record("count", 1)
        other_command = decode_entry(read_ledger(store)[0]).command
        start = time.time_ns() - 301 * HOUR
        add_entries(store, SetRecord.NAME, [start + at for at in changes])
        add_entries(store, other_command, [start + at for at in others])
        store.create_database("later")
        for _ in range(300):
            put(store, (b"other", b""))
        entries = [kv for kv in read_ledger(store) if decode_entry(kv).command == SetRecord.NAME]
        expected_kib = 2 * sum(len(kv.key) + len(kv.value) for kv in entries) / 1024  # with etcd's overhead

        assert estimate_kib(store) == pytest.approx(expected_kib, rel=0.2)
        with serve_agent(store) as agent, MetaStore.open(f"agent://{agent.address}", timeout=60) as remote:
            assert estimate_kib(remote) == pytest.approx(expected_kib, rel=0.2)


@pytest.mark.long
@pytest.mark.soak
def test_a_burst_of_changes_is_not_blamed_for_later_revisions(store):
    for number in range(20):
        store.execute_all([SetRecord.of(f"count{part}", number) for part in range(40)])
    fill(store, lambda _: put(store, (b"other", bytes(8000))))
    warnings = read_warnings(store)
    assert "stops accepting writes" in warnings
    assert "record" not in warnings


def test_the_estimate_never_exceeds_the_size_of_etcd(store):
    store.set_record("large", LARGE)
    assert estimate_kib(store) > 50
    assert estimate_kib(store, [replace(read_member(store), db_size=20 << 10, quota=20 << 10)]) == 20
