"""The warning about etcd's space names custom records if they take that space, and only then."""

import re
from dataclasses import replace

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.model.custom_records import MAX_TEXT_BYTES
from etcdmeta.report.compaction import COMPACTION_FLAGS
from etcdmeta.report.etcd_warnings import DEFAULT_QUOTA_BYTES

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
    return "\n".join(text for text in admin.health(store, timeout=60, quota=QUOTA).warnings if "MiB" in text)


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
    assert "record" not in str(admin.health(store, timeout=60).warnings), "the default quota has room"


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
