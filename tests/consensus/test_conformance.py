"""Every test here runs on the strategies for a real and for a local etcd, and must have the same result."""

from __future__ import annotations

import itertools
import math
import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from etcdmeta import errors
from etcdmeta.consensus.base import Compacted, FutureRevision
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.records.transaction import (
    DELETE_EVENT,
    PUT_EVENT,
    Compare,
    CompareTarget,
    Delete,
    DeleteRange,
    Put,
    Read,
    Transaction,
)
from tests.consensus.conftest import Client
from tests.sizes import soak
from tests.store.worlds import SHORT_TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.consensus.conftest import EtcdClient

# --- compares


@pytest.mark.parametrize("target", CompareTarget)
def test_compare_of_one_key(etcd: EtcdClient, target: CompareTarget) -> None:
    etcd.put("k")
    etcd.put("k")
    kv = etcd.get("k")
    assert kv is not None
    actual = {
        CompareTarget.CREATE: kv.create_revision,
        CompareTarget.MOD: kv.mod_revision,
        CompareTarget.VERSION: kv.version,
    }[target]
    for less, offset in itertools.product((False, True), (-1, 0, 1)):
        result = etcd.commit(when=(Compare(etcd.key("k"), target, actual + offset, less=less),))
        assert result.succeeded == (actual < actual + offset if less else offset == 0), (less, offset)


@pytest.mark.parametrize(
    ("target", "number", "less", "holds"),
    [
        (CompareTarget.CREATE, 0, False, True),
        (CompareTarget.MOD, 0, False, True),
        (CompareTarget.VERSION, 0, False, True),
        (CompareTarget.CREATE, 7, False, False),
        (CompareTarget.MOD, 7, True, True),
        (CompareTarget.MOD, 0, True, False),
    ],
)
def test_compares_of_missing_keys_use_counters_of_zero(
    etcd: EtcdClient, target: CompareTarget, number: int, less: bool, holds: bool
) -> None:
    start, end = etcd.range
    for range_end in (None, end):
        compare = Compare(start + b"x", target, number, less=less, range_end=range_end)
        assert etcd.commit(when=(compare,)).succeeded is holds, range_end


def test_range_compare_must_hold_for_every_key(etcd: EtcdClient) -> None:
    etcd.put("a")
    seen = etcd.put("b")
    start, end = etcd.range
    assert etcd.commit(when=(Compare.unchanged_range(start, end, seen),)).succeeded
    assert not etcd.commit(when=(Compare.unchanged_range(start, end, seen - 1),)).succeeded
    assert not etcd.commit(when=(Compare.empty_range(start, end),)).succeeded
    etcd.put("a")
    assert not etcd.commit(when=(Compare.unchanged_range(start, end, seen),)).succeeded


def test_range_compare_does_not_notice_a_deletion(etcd: EtcdClient) -> None:
    etcd.put("a")
    seen = etcd.put("b")
    etcd.commit(Delete(etcd.key("b")))
    start, end = etcd.range
    assert etcd.commit(when=(Compare.unchanged_range(start, end, seen),)).succeeded
    etcd.commit(Delete(etcd.key("a")))
    assert etcd.commit(when=(Compare.unchanged_range(start, end, seen),)).succeeded
    assert etcd.commit(when=(Compare.empty_range(start, end),)).succeeded


def test_end_of_a_range_does_not_belong_to_it(etcd: EtcdClient) -> None:
    etcd.put("b")
    assert etcd.commit(when=(Compare.empty_range(etcd.key("a"), etcd.key("b")),)).succeeded
    assert not etcd.commit(when=(Compare.empty_range(etcd.key("a"), etcd.key("b\0")),)).succeeded


def test_all_compares_must_hold(etcd: EtcdClient) -> None:
    etcd.put("a")
    both = (Compare.absent(etcd.key("x")), Compare.absent(etcd.key("a")))
    assert not etcd.commit(Put(etcd.key("x"), b"1"), when=both).succeeded
    assert etcd.get("x") is None


# --- writes


def test_failed_compare_reads_instead_of_writing(etcd: EtcdClient) -> None:
    first = etcd.put("a", b"1")
    start, end = etcd.range
    result = etcd.commit(
        Put(etcd.key("a"), b"2"),
        when=(Compare.absent(etcd.key("a")),),
        otherwise=(Read(etcd.key("a")), Read(start, end, keys_only=True), Read(etcd.key("nothing"))),
    )
    assert not result.succeeded
    assert result.previous == {}
    one, many, none = result.reads
    assert [(kv.key, kv.value, kv.mod_revision) for kv in one] == [(etcd.key("a"), b"1", first)]
    assert [(kv.key, kv.value, kv.create_revision) for kv in many] == [(etcd.key("a"), b"", first)]
    assert len(none) == 0
    assert etcd.get("a").value == b"1"  # type: ignore[union-attr]


def test_transaction_is_one_revision(etcd: EtcdClient) -> None:
    before = etcd.put("gone")
    result = etcd.commit(Put(etcd.key("a"), b"1"), Put(etcd.key("b"), b"2"), Delete(etcd.key("gone")))
    assert result.succeeded
    assert result.header.revision == before + 1
    assert [etcd.get(name).mod_revision for name in "ab"] == [before + 1] * 2  # type: ignore[union-attr]
    assert etcd.names() == ["a", "b"]


def test_version_counts_changes_since_creation(etcd: EtcdClient) -> None:
    created = etcd.put("k")
    for version in (2, 3):
        etcd.put("k")
        kv = etcd.get("k")
        assert kv is not None
        assert (kv.version, kv.create_revision) == (version, created)
    etcd.commit(Delete(etcd.key("k")))
    again = etcd.put("k")
    kv = etcd.get("k")
    assert kv is not None
    assert (kv.version, kv.create_revision, kv.mod_revision) == (1, again, again)


def test_result_contains_requested_previous_values(etcd: EtcdClient) -> None:
    etcd.put("old", b"1")
    result = etcd.commit(
        Put(etcd.key("old"), b"2", return_previous=True),
        Put(etcd.key("new"), b"2", return_previous=True),
        Put(etcd.key("other"), b"2"),
    )
    assert list(result.previous) == [etcd.key("old")]
    assert (result.previous[etcd.key("old")].value, result.previous[etcd.key("old")].version) == (b"1", 1)


def test_delete_range_excludes_its_end(etcd: EtcdClient) -> None:
    for name in ("a", "b", "c"):
        etcd.put(name)
    etcd.commit(DeleteRange(etcd.key("a"), etcd.key("c")))
    assert etcd.names() == ["c"]


def test_transaction_without_changes_has_no_revision(etcd: EtcdClient) -> None:
    before = etcd.put("a")
    result = etcd.commit(Delete(etcd.key("nothing")), DeleteRange(etcd.key("x"), etcd.key("z")))
    assert result.succeeded
    assert result.header.revision == before


@pytest.mark.parametrize(
    "writes",
    [
        pytest.param(lambda k: (Put(k("a"), b""), Put(k("a"), b"")), id="put twice"),
        pytest.param(lambda k: (Put(k("a"), b""), Delete(k("a"))), id="put and deleted"),
        pytest.param(lambda k: (Delete(k("a")), Put(k("a"), b"")), id="deleted and put"),
        pytest.param(lambda k: (Put(k("b"), b""), DeleteRange(k("a"), k("c"))), id="put in a deleted range"),
        pytest.param(lambda k: (DeleteRange(k("a"), k("c")), Put(k("b"), b"")), id="put after deleting its range"),
    ],
)
def test_transaction_may_write_each_key_only_once(etcd: EtcdClient, writes: Callable[..., tuple[Any, ...]]) -> None:
    with pytest.raises(errors.InvalidInput):
        etcd.commit(*writes(etcd.key))
    assert etcd.names() == []


def test_key_may_be_deleted_twice_or_put_at_the_end_of_a_deleted_range(etcd: EtcdClient) -> None:
    etcd.put("a")
    end = etcd.key("c")
    assert etcd.commit(Delete(etcd.key("a")), DeleteRange(etcd.key("a"), end), Put(end, b"")).succeeded
    assert etcd.names() == ["c"]


@pytest.mark.parametrize("part", ["compares", "writes", "reads"])
def test_transaction_is_limited_to_128_operations(etcd: EtcdClient, part: str) -> None:
    make: dict[str, Callable[[int], Any]] = {
        "compares": lambda n: Compare.absent(etcd.key(f"x{n}")),
        "writes": lambda n: Put(etcd.key(f"{n:03}"), b""),
        "reads": lambda n: Read(etcd.key(f"{n}")),
    }
    empty: dict[str, Any] = {"compares": (), "writes": (), "reads": ()}

    def of(count: int) -> Transaction:
        return Transaction(**{**empty, part: tuple(make[part](n) for n in range(count))})

    assert etcd.strategy.transact(of(128), deadline=etcd.new_deadline()).succeeded
    before = etcd.names()
    with pytest.raises(errors.CommandTooLarge):
        etcd.strategy.transact(of(129), deadline=etcd.new_deadline())
    assert etcd.names() == before


def test_request_is_limited_to_1_5_mib(etcd: EtcdClient) -> None:
    with pytest.raises(errors.RecordTooLarge) as caught:
        etcd.put("a", b"x" * 1_572_864)
    assert caught.value.rule is not None
    assert etcd.names() == []
    etcd.put("a", b"x" * 1_500_000)
    assert etcd.names() == ["a"]


def test_empty_key_is_refused(etcd: EtcdClient) -> None:
    for txn in (
        Transaction((), (Put(b"", b""),)),
        Transaction((), (Delete(b""),)),
        Transaction((Compare.absent(b""),), ()),
    ):
        with pytest.raises(errors.InvalidInput):
            etcd.strategy.transact(txn, deadline=etcd.new_deadline())
    with pytest.raises(errors.InvalidInput):
        etcd.strategy.read(b"", deadline=etcd.new_deadline())


def test_key_may_contain_any_byte(etcd: EtcdClient) -> None:
    key = etcd.prefix + bytes(range(256))
    etcd.commit(Put(key, bytes(range(256))))
    (kv,) = etcd.strategy.read(key, deadline=etcd.new_deadline()).kvs
    assert (kv.key, kv.value) == (key, bytes(range(256)))


# --- reads


def test_read_at_a_past_revision(etcd: EtcdClient) -> None:
    first = etcd.put("a", b"1")
    second = etcd.put("a", b"2")
    etcd.put("b")
    gone = etcd.commit(Delete(etcd.key("a"))).header.revision
    assert etcd.get("a", first).value == b"1"  # type: ignore[union-attr]
    assert etcd.get("a", second).value == b"2"  # type: ignore[union-attr]
    assert etcd.get("a", gone) is None
    assert etcd.names(second) == ["a"]
    assert etcd.names(gone) == ["b"]


def test_read_at_a_future_revision_is_refused(etcd: EtcdClient) -> None:
    revision = etcd.put("a")
    with pytest.raises(FutureRevision):
        etcd.get("a", revision + 1_000_000)


def test_read_at_a_compacted_revision_is_refused(etcd: EtcdClient) -> None:
    first = etcd.put("a")
    second = etcd.put("a", b"2")
    etcd.put("a", b"3")
    etcd.compact(second)
    assert etcd.get("a", second).value == b"2"  # type: ignore[union-attr]
    with pytest.raises(Compacted):
        etcd.get("a", first)
    with pytest.raises(Compacted):
        list(etcd.strategy.list(*etcd.range, revision=first, deadline=etcd.new_deadline()))


def test_compaction_keeps_existing_keys_and_forgets_deleted_ones(etcd: EtcdClient) -> None:
    etcd.put("stays")
    etcd.put("goes")
    etcd.commit(Delete(etcd.key("goes")))
    revision = etcd.put("other")
    etcd.compact(revision)
    assert etcd.names(revision) == ["other", "stays"]
    assert etcd.put("goes") == revision + 1
    assert etcd.get("goes").version == 1  # type: ignore[union-attr]


def test_limited_read_reports_whether_there_is_more(etcd: EtcdClient) -> None:
    for name in "abc":
        etcd.put(name)
    start, end = etcd.range
    read = etcd.strategy.read
    some = read(start, range_end=end, limit=2, keys_only=True, deadline=etcd.new_deadline())
    assert [kv.key for kv in some.kvs] == [etcd.key("a"), etcd.key("b")]
    assert [kv.value for kv in some.kvs] == [b"", b""]
    assert some.more
    assert not read(start, range_end=end, limit=3, deadline=etcd.new_deadline()).more


def test_all_pages_of_a_list_have_the_same_revision(etcd: EtcdClient) -> None:
    for n in range(10):
        etcd.put(f"{n}", b"old")
    pages = []
    for page in etcd.strategy.list(*etcd.range, page=3, deadline=etcd.new_deadline()):
        pages.append([(kv.key, kv.value) for kv in page.kvs])
        etcd.put("9", b"new")
        etcd.put("55", b"new")
        etcd.commit(Delete(etcd.key("7")))
    assert [len(page) for page in pages] == [3, 3, 3, 1]
    assert [kv for page in pages for kv in page] == [(etcd.key(f"{n}"), b"old") for n in range(10)]


@pytest.mark.parametrize("count", [0, 3, 6])
def test_last_page_reports_the_end_of_the_range(etcd: EtcdClient, count: int) -> None:
    for n in range(count):
        etcd.put(f"{n}")
    pages = list(etcd.strategy.list(*etcd.range, page=3, deadline=etcd.new_deadline()))
    assert sum(len(page.kvs) for page in pages) == count
    assert [page.more for page in pages] == [True] * (len(pages) - 1) + [False]


@pytest.mark.long
def test_list_may_take_longer_than_the_timeout_of_a_page(etcd: EtcdClient) -> None:
    for n in range(5):
        etcd.put(f"{n}")
    found = []
    for page in etcd.strategy.list(*etcd.range, page=1, page_timeout=SHORT_TIMEOUT, deadline=math.inf):
        found += page.kvs
        time.sleep(SHORT_TIMEOUT / 4)
    assert len(found) == 5


def test_abandoned_list_leaves_no_thread(etcd: EtcdClient) -> None:
    for n in range(5):
        etcd.put(f"{n}")
    pages = etcd.strategy.list(*etcd.range, page=1, deadline=etcd.new_deadline())
    next(pages)
    pages.close()  # type: ignore[attr-defined]  # the fixture checks that no thread is left


def test_closing_the_strategy_ends_a_list(etcd: EtcdClient) -> None:
    for n in range(5):
        etcd.put(f"{n}")
    pages = etcd.strategy.list(*etcd.range, page=1, deadline=etcd.new_deadline())
    next(pages)
    etcd.strategy.close()
    with pytest.raises(errors.StoreClosed):
        list(pages)


# --- watches


def test_watch_delivers_past_and_new_events(etcd: EtcdClient) -> None:
    first = etcd.put("a", b"1")
    etcd.put("a", b"2")
    reader = etcd.watch(first).created()
    etcd.commit(Put(etcd.key("b"), b"3"), Delete(etcd.key("a")))
    events = [(event.type, event.kv.key, event.kv.value, event.kv.mod_revision) for event in reader.events(4)]
    assert sorted(events[2:]) == [
        (PUT_EVENT, etcd.key("b"), b"3", first + 2),
        (DELETE_EVENT, etcd.key("a"), b"", first + 2),
    ]
    assert events[:2] == [
        (PUT_EVENT, etcd.key("a"), b"1", first),
        (PUT_EVENT, etcd.key("a"), b"2", first + 1),
    ]
    reader.cancel()


def test_watch_delivers_no_older_events_and_no_other_keys(etcd: EtcdClient) -> None:
    revision = etcd.put("a")
    reader = etcd.watch(revision + 1).created()
    etcd.commit(Put(etcd.prefix[:-1] + b"~outside", b""))
    etcd.put("b")
    assert [event.kv.key for event in reader.events(1)] == [etcd.key("b")]


def test_watch_delivers_a_transaction_in_one_response(etcd: EtcdClient) -> None:
    reader = etcd.watch(etcd.put("a") + 1).created()
    etcd.commit(*(Put(etcd.key(f"{n}"), b"") for n in range(50)))
    reader.events(50)
    (response,) = [each for each in reader.until(bool) if each.events]
    assert len(response.events) == 50
    assert response.header.revision == response.events[0].kv.mod_revision


def test_header_may_be_newer_than_the_events(etcd: EtcdClient) -> None:
    first = etcd.put("a")
    for _ in range(20):
        etcd.put("a")
    reader = etcd.watch(first)
    reader.events(21)
    responses = [each for each in reader.until(bool) if each.events]
    assert responses[0].header.revision >= responses[0].events[-1].kv.mod_revision
    assert [e.kv.mod_revision for r in responses for e in r.events] == list(range(first, first + 21))


def test_watch_of_a_compacted_revision_reports_it_and_ends(etcd: EtcdClient) -> None:
    first = etcd.put("a")
    for _ in range(3):
        last = etcd.put("a")
    etcd.compact(last)
    etcd.read_once()  # so that the watched member has applied the compaction
    reader = etcd.watch(first)
    assert reader.end() is None
    final = reader.until(bool)[-1]
    assert (final.canceled, final.compact_revision) == (True, last)


def test_watch_may_start_at_a_future_revision(etcd: EtcdClient) -> None:
    revision = etcd.put("a")
    reader = etcd.watch(revision + 2).created()
    etcd.put("a", b"before")
    etcd.put("a", b"at the revision")
    assert [event.kv.value for event in reader.events(1)] == [b"at the revision"]


@pytest.mark.parametrize("busy", [False, True])
def test_watch_is_cancelled_from_another_thread(etcd: EtcdClient, busy: bool) -> None:
    reader = etcd.watch(etcd.put("a")).created()
    if busy:
        reader.events(1)
    reader.cancel()
    reader.stream.cancel()


def test_watch_that_is_cancelled_before_it_starts_is_empty(etcd: EtcdClient) -> None:
    stream = etcd.strategy.watch(*etcd.range, from_revision=1, endpoint=etcd.strategy.endpoints[0])
    stream.cancel()
    assert [response.events for response in stream if response.events] == []


def test_unknown_endpoint_is_refused(etcd: EtcdClient) -> None:
    with pytest.raises(errors.InvalidAddress):
        etcd.strategy.watch(*etcd.range, from_revision=1, endpoint="unknown:1")
    with pytest.raises(errors.InvalidAddress):
        etcd.strategy.read(b"x", endpoint="unknown:1", deadline=etcd.new_deadline())


# --- leases


def test_revoking_a_lease_deletes_its_keys(etcd: EtcdClient) -> None:
    lease = etcd.strategy.grant_lease(30, deadline=etcd.new_deadline())
    etcd.put("a", lease=lease)
    assert etcd.get("a").lease == lease  # type: ignore[union-attr]
    assert etcd.strategy.keep_alive(lease, deadline=etcd.new_deadline()) == 30
    etcd.strategy.revoke_lease(lease, deadline=etcd.new_deadline())
    assert etcd.names() == []
    assert etcd.strategy.keep_alive(lease, deadline=etcd.new_deadline()) == 0
    etcd.strategy.revoke_lease(lease, deadline=etcd.new_deadline())


def test_watch_reports_keys_of_an_expired_lease(etcd: EtcdClient) -> None:
    etcd.put("stays")
    lease = etcd.strategy.grant_lease(4, deadline=etcd.new_deadline())
    reader = etcd.watch(etcd.put("a", lease=lease) + 1).created()
    etcd.advance_time(3.5)
    assert "stays" in etcd.names()
    etcd.advance_time(1.0)
    (event,) = reader.events(1)
    assert (event.type, event.kv.key) == (DELETE_EVENT, etcd.key("a"))
    assert etcd.names() == ["stays"]


def test_put_replaces_the_lease_of_a_key(etcd: EtcdClient) -> None:
    lease = etcd.strategy.grant_lease(30, deadline=etcd.new_deadline())
    etcd.put("a", lease=lease)
    etcd.put("a")
    etcd.strategy.revoke_lease(lease, deadline=etcd.new_deadline())
    assert etcd.names() == ["a"]


def test_put_with_a_missing_lease_is_fenced(etcd: EtcdClient) -> None:
    lease = etcd.strategy.grant_lease(30, deadline=etcd.new_deadline())
    etcd.strategy.revoke_lease(lease, deadline=etcd.new_deadline())
    with pytest.raises(errors.Fenced):
        etcd.commit(Put(etcd.key("b"), b""), Put(etcd.key("a"), b"", lease=lease))
    assert etcd.names() == []
    # The lease does not matter if a compare fails.
    absent = (Compare.create_revision(etcd.key("a"), 1),)
    assert not etcd.commit(Put(etcd.key("a"), b"", lease=lease), when=absent).succeeded


# --- the strategy itself


def test_two_clients_see_one_cluster(etcd: EtcdClient) -> None:
    other = etcd.connect()
    reader = other.watch(etcd.put("a") + 1).created()
    etcd.put("b")
    assert other.names() == ["a", "b"]
    assert [event.kv.key for event in reader.events(1)] == [etcd.key("b")]


def test_one_of_several_conflicting_writers_succeeds(etcd: EtcdClient) -> None:
    won: list[int] = []

    def write(n: int) -> None:
        if etcd.commit(Put(etcd.key("k"), b"%d" % n), when=(Compare.absent(etcd.key("k")),)).succeeded:
            won.append(n)

    threads = [threading.Thread(target=write, args=(n,)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(won) == 1
    assert etcd.get("k").value == b"%d" % won[0]  # type: ignore[union-attr]


def test_nothing_is_sent_after_the_deadline(etcd: EtcdClient) -> None:
    with pytest.raises(errors.Unavailable):
        etcd.strategy.transact(Transaction((), (Put(etcd.key("a"), b""),)), deadline=etcd.new_deadline(-1))
    with pytest.raises(errors.Unavailable):
        etcd.strategy.read(etcd.key("a"), deadline=etcd.new_deadline(-1))
    assert etcd.names() == []


def test_member_status(etcd: EtcdClient) -> None:
    etcd.put("a")
    statuses = [etcd.strategy.status(each, deadline=etcd.new_deadline()) for each in etcd.strategy.endpoints]
    assert {status.leader for status in statuses} == {status.member_id for status in statuses if status.is_leader}
    assert max(status.revision for status in statuses) >= etcd.get("a").mod_revision  # type: ignore[union-attr]
    assert all(status.version and status.alarms == () for status in statuses)


def test_close_ends_watches_and_refuses_further_calls(etcd: EtcdClient) -> None:
    reader = etcd.watch(etcd.put("a")).created()
    etcd.strategy.close()
    assert reader.end() is None
    etcd.strategy.close()
    for call in (
        lambda: etcd.put("b"),
        etcd.names,
        lambda: next(iter(etcd.strategy.list(*etcd.range, deadline=etcd.new_deadline()))),
        lambda: etcd.strategy.watch(*etcd.range, from_revision=1, endpoint=etcd.strategy.endpoints[0]),
        lambda: etcd.strategy.grant_lease(5, deadline=etcd.new_deadline()),
    ):
        with pytest.raises(errors.StoreClosed):
            call()


@pytest.mark.long
@pytest.mark.parametrize("kind", [soak("local"), "etcd"])
def test_strategy_cannot_be_used_in_a_forked_process(
    kind: str, request: pytest.FixtureRequest, etcd_prefix: str
) -> None:
    """Forks in a separate process, because other tests run gRPC servers in this one."""
    endpoints = request.getfixturevalue("etcd_cluster").endpoints if kind == "etcd" else ()
    call = f"import sys; from {__name__} import fork_and_use; sys.exit(fork_and_use({endpoints!r}, {etcd_prefix!r}))"
    root = Path(__file__).parents[2]
    command = [sys.executable, "-c", call]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


def fork_and_use(endpoints: tuple[str, ...], prefix: str) -> int:
    """Returns 0 if everything is as expected."""
    strategy = EtcdStrategy(endpoints) if endpoints else LocalStrategy(LocalCluster())
    client = Client(strategy, f"{prefix}/".encode())
    client.put("a")
    child = os.fork()
    if child == 0:
        code = 1
        try:
            client.names()
        except errors.ForkedProcess:
            try:
                client.put("b")
            except errors.ForkedProcess:
                strategy.close()
                code = 0
        finally:
            os._exit(code)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert client.names() == ["a"]
    strategy.close()
    return status
