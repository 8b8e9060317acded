"""Applying revisions one by one gives the same snapshot as a list, and the same changes as comparing two lists."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.cache.builder import SnapshotLoader, apply_revision
from etcdmeta.cache.changes import Change
from etcdmeta.cache.diff import diff_snapshots, list_records
from etcdmeta.model.entities import ClusterRecord, Database, Node, Record, ShardOwner, User
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.timeindex import TimeIndex
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_name_ref, encode_record
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import Event
from tests.model.snapshots import INVALID_VALUE, SnapshotBuilder, make_group
from tests.sizes import examples

# --- Random writes. There are only a few keys of every kind, so that the same ones are written repeatedly.

DATABASES, POLICIES, GROUPS, NODES = (1, 2), (1, 2), range(1, 5), (1, 2)
NODE_SELECTOR = pb.RetentionPolicy(node_selector={"disk": "ssd"}).SerializeToString()


def policy_of(group_id: int) -> tuple[int, int]:
    """Each group id is used in one policy only."""
    return 1 + group_id % 2, 1 + group_id // 2 % 2


def start_of(group_id: int) -> int:
    return 10 * (group_id - 2)


@st.composite
def group_values(draw: st.DrawFn, group_id: int) -> bytes:
    start = start_of(group_id)
    times = st.none() | st.integers(start - 3, start + 12)
    record = make_group(
        group_id,
        start,
        start + 10,
        *draw(st.lists(st.sampled_from(NODES).map(lambda n: ShardOwner(node_id=n)), max_size=2, unique_by=repr)),
        place=policy_of(group_id),
        deleted_at=draw(times),
        truncated_at=draw(times),
        shards=draw(st.integers(0, 3)),
    )
    return encode_record(record)


def group_key(group_id: int) -> bytes:
    return keys.group(*policy_of(group_id), start_of(group_id), group_id)


def records() -> Iterator[tuple[bytes, st.SearchStrategy[bytes]]]:
    """Keys, with strategies for their values."""
    reference = st.sampled_from([1, 2]).map(encode_name_ref)
    text = st.sampled_from([b"", b"\x0a\x01a", b"\x0a\x01b"])
    yield (
        keys.CLUSTER,
        st.integers(0, 2).map(lambda n: encode_record(ClusterRecord(cluster_id=7, epoch=n, generation_base=n))),
    )
    yield keys.GENERATION, st.integers(0, 3).map(lambda n: b"\x09" + bytes([n] * 8))
    for node in NODES:
        host = encode_record(Node(id=node, host=f"h{node}:1"))
        yield keys.node(node), st.sampled_from([host, host + b"\x30\x01"])
        yield keys.host_name(f"h{node}:1"), reference
        yield keys.identity_name(f"{node:064x}"), reference
        yield keys.liveness(node), text
        yield keys.progress(1, 1, 10, node), st.sampled_from([b"", b"\x08\x01"])
    for user in (1, 2):
        yield (
            keys.user(user),
            st.booleans().map(lambda admin, u=user: encode_record(User(id=u, name=f"u{u}", admin=admin))),
        )
        yield keys.user_name(f"u{user}"), reference
    for d in DATABASES:
        name = f"d{d}"
        yield (
            keys.database_info(d),
            st.integers(0, 2).map(
                lambda p, d=d, name=name: encode_record(Database(id=d, name=name, default_policy_id=p))  # type: ignore[misc]
            ),
        )
        yield keys.database_name(name), reference
        yield keys.query(d, "q"), text
        yield keys.custom(d, "r"), text
        yield keys.grant(d, 1), st.sampled_from([b"", b"\x0a\x04read"])
        for p in POLICIES:
            policy = st.integers(1, 3).map(lambda n: b"\x08\x01\x18" + bytes([n]))
            yield keys.policy_info(d, p), policy | policy.map(lambda value: value + NODE_SELECTOR)
            yield keys.policy_name(d, f"p{p}"), reference
            yield keys.subscription(d, p, "s"), text
    for group_id in GROUPS:
        yield group_key(group_id), group_values(group_id)
    yield b"state/plan/0000000000000001", st.binary(max_size=3)  # a kind of a later version
    yield b"state/node/3", st.binary(max_size=3)  # written by another program


VALUES = dict(records())
UNREADABLE = {key for key in VALUES if keys.parse_key(key)[0] not in {RecordKind.OTHER, RecordKind.GENERATION}}


@st.composite
def writes(draw: st.DrawFn) -> tuple[bytes, bytes | None]:
    """A key with its new value; None deletes the key."""
    key = draw(st.sampled_from(sorted(VALUES)))
    kind = draw(st.sampled_from(["put", "put", "put", "delete", "garbage"]))
    if kind == "delete":
        return key, None
    if kind == "garbage" and key in UNREADABLE:
        return key, INVALID_VALUE
    return key, draw(VALUES[key])


Revision = list[tuple[bytes, bytes | None]]
revisions = st.lists(st.lists(writes(), min_size=1, max_size=4, unique_by=lambda write: write[0]), max_size=25)


# --- Helpers


def write_revision(etcd: SnapshotBuilder, revision: Iterable[tuple[bytes, bytes | None]]) -> list[Event]:
    """Does all writes at one revision, and returns its events."""
    now = etcd.revision
    events = []
    for key, value in revision:
        etcd.revision = now
        if value is not None:
            events.append(etcd.put(key, value))
        elif key in etcd.kvs:
            events.append(etcd.delete(key))
    etcd.revision = now + 1
    return events


def all_tables(snapshot: Snapshot) -> dict[str, Any]:
    """The contents of all tables and indexes, in a form that can be compared."""
    tables = snapshot.tables
    names = ("database_names", "user_names", "host_names", "identity_names")
    flat = (*names, "nodes", "users", "liveness", "progress", "others", "policies_with_selector")
    return {
        "listing": list_records(snapshot),
        "position": (snapshot.position, snapshot.generation, snapshot.generation_record),
        **{name: dict(getattr(tables, name).items()) for name in flat},
        "groups": dict(tables.groups.items()),
        "shards": dict(tables.shards.items()),
        "unreadable": dict(tables.unreadable),
        "databases": {
            d: (database.info, database.names, database.queries, database.grants, policies(database.policies))
            for d, database in tables.databases.items()
        },
        "owners": (snapshot.owner_counts(), dict(snapshot.owner_counts_by_policy().items())),
        "visible": [(g.id, g.start) for g in snapshot.groups(include_deleted=True)],
    }


def policies(tables: dict[int, Any]) -> dict[int, Any]:
    def index(of: TimeIndex) -> list[tuple[int, int, int]]:
        return list(of)

    return {
        p: (t.info, t.subscriptions, index(t.serving), index(t.truncated), index(t.deleted)) for p, t in tables.items()
    }


def combine(changes: Iterable[Change]) -> dict[Any, tuple[Any, Any]]:
    """Combines all changes of the same record. Leaves out records that have their first value again."""
    found: dict[Any, tuple[Any, Any]] = {}
    for change in changes:
        before, after = change.rows
        found[change.ref] = (found[change.ref][0] if change.ref in found else before, after)
    return {ref: rows for ref, rows in found.items() if rows[0] != rows[1]}


@given(revisions, st.booleans())
@settings(max_examples=examples(50), deadline=None)
def test_applied_revisions_equal_a_list(
    random_revisions: list[list[tuple[bytes, bytes | None]]], counted: bool
) -> None:
    etcd = SnapshotBuilder()
    first = snapshot = etcd.build()
    if counted:
        snapshot.owner_counts()
    changes: list[Change] = []
    for revision in random_revisions:
        before = all_tables(snapshot) if not counted else None
        older = snapshot
        snapshot, revision_changes = apply_revision(snapshot, write_revision(etcd, revision), etcd.revision, 0)
        changes += revision_changes
        assert list_records(snapshot) == etcd.rows()
        assert combine(revision_changes) == combine(diff_snapshots(older, snapshot))
        if before is not None:
            assert all_tables(older) == before, "a published snapshot changed"
        for change in revision_changes:
            assert change.action in {"created", "changed", "removed"}
            assert (change.before is None) or isinstance(change.before, Record)
            assert (change.after is None) or isinstance(change.after, Record)
            assert change.where
    assert all_tables(snapshot) == all_tables(etcd.build())
    assert combine(changes) == combine(diff_snapshots(first, snapshot))
    assert combine(diff_snapshots(snapshot, first)) == {
        p: (b, a) for p, (a, b) in combine(diff_snapshots(first, snapshot)).items()
    }


@pytest.mark.parametrize(
    ("key", "value", "left"),
    [
        (keys.policy_info(1, 1), b"\x08\x01", [(1, 2), (2, 1)]),
        (keys.policy_info(1, 1), INVALID_VALUE, [(1, 2), (2, 1)]),
        (keys.policy_info(1, 1), None, [(1, 2), (2, 1)]),
        (keys.database_info(1), None, [(2, 1)]),
    ],
    ids=["turned off", "unreadable", "policy dropped", "database dropped"],
)
def test_a_node_selector_ends_in_a_watch_as_in_a_list(key, value, left) -> None:
    etcd = SnapshotBuilder()
    for d in DATABASES:
        etcd.database(d, f"d{d}", default=1)
    for d, p in ((1, 1), (1, 2), (2, 1)):
        etcd.put(keys.policy_info(d, p), pb.RetentionPolicy(id=p).SerializeToString() + NODE_SELECTOR)
    before = etcd.build()
    after, _ = apply_revision(before, write_revision(etcd, [(key, value)]), etcd.revision, 0)
    assert all_tables(after) == all_tables(etcd.build())
    assert [(policy.database.id, policy.id) for policy in after.policies_with_node_selector()] == left
    assert len(list(before.policies_with_node_selector())) == 3


def test_pages_may_come_in_any_order(rng: random.Random) -> None:
    etcd = SnapshotBuilder()
    for d in DATABASES:
        etcd.database(d, f"d{d}", default=1)
        for p in POLICIES:
            etcd.policy(d, p, f"p{p}")
    for group_id in range(1, 60):
        etcd.group(make_group(group_id, start_of(group_id), start_of(group_id) + 10, 1, place=policy_of(group_id)))
    etcd.put(group_key(2), INVALID_VALUE)
    pages: list[Sequence[Any]] = []
    rows = [etcd.kvs[key] for key in sorted(etcd.kvs)]
    while rows:
        size = rng.randint(1, 9)
        pages.append(rows[:size])
        rows = rows[size:]
    rng.shuffle(pages)
    loader = SnapshotLoader(0)
    for page in pages:
        loader.add(page)
    assert all_tables(loader.finish(etcd.revision)) == all_tables(etcd.build())


def test_snapshot_has_keys_without_the_prefix() -> None:
    etcd, prefixed = SnapshotBuilder(), SnapshotBuilder()
    for target, prefix in ((etcd, b""), (prefixed, b"/etcdmeta/x/")):
        target.put(prefix + keys.node(1), encode_record(Node(id=1, host="h:1")))
        target.put(prefix + group_key(1), encode_record(make_group(1, start_of(1), 9, place=policy_of(1))))
    loader = SnapshotLoader(len(b"/etcdmeta/x/"))
    loader.add(prefixed.kvs.values())
    assert list_records(loader.finish(3)) == list_records(etcd.build())


# --- Quarantined records (failure mode F13)

BAD_GROUPS = {
    "garbage": (group_key(1), INVALID_VALUE),
    "another id than its key's": (group_key(1), encode_record(make_group(2, start_of(1), 10))),
    "another start than its key's": (group_key(1), encode_record(make_group(1, start_of(1) + 1, 10))),
    "the id of another group": (keys.group(2, 2, 77, 2), encode_record(make_group(2, 77, 80))),
}


@pytest.mark.parametrize("what", BAD_GROUPS)
@pytest.mark.parametrize("arrival", ["listed", "watched"])
def test_group_that_contradicts_its_key_is_quarantined(what: str, arrival: str) -> None:
    key, value = BAD_GROUPS[what]
    etcd = SnapshotBuilder()
    for group_id in (1, 2):
        ids = policy_of(group_id)
        etcd.database(ids[0], f"d{group_id}", default=ids[1])
        etcd.policy(*ids, "autogen")
        etcd.group(make_group(group_id, start_of(group_id), start_of(group_id) + 10, 5, place=ids))
    healthy = etcd.build()
    event = etcd.put(key, value)
    snapshot = etcd.build() if arrival == "listed" else apply_revision(healthy, [event], etcd.revision, 0)[0]
    assert list(snapshot.unreadable) == [key]
    assert snapshot.unreadable[key]
    assert list_records(snapshot) == etcd.rows(), "the raw value must be kept"
    assert snapshot.group(2).start == start_of(2), "other records must remain usable"
    if key == group_key(1):
        assert snapshot.find_group(1) is None
        assert snapshot.owner_counts() == {5: 1}
    removed, changes = apply_revision(snapshot, [etcd.delete(key)], etcd.revision, 0)
    assert removed.unreadable == {}
    assert list_records(removed) == etcd.rows()
    assert [change.ref[0] for change in changes] == [RecordKind.OTHER]


def test_listeners_see_an_undecodable_record_as_removed() -> None:
    etcd = SnapshotBuilder()
    etcd.put(keys.node(1), encode_record(Node(id=1, host="h:1")))
    healthy = etcd.build()
    spoiled, lost = apply_revision(healthy, [etcd.put(keys.node(1), INVALID_VALUE)], etcd.revision, 0)
    visible = [change for change in lost if not change.is_index]
    assert [(c.kind, c.action) for c in visible] == [("node", "removed")]
    assert isinstance(visible[0].before, Node)
    assert visible[0].after is None
    _, back = apply_revision(spoiled, [etcd.put(keys.node(1), encode_record(Node(id=1, host="i:1")))], etcd.revision, 0)
    visible = [change for change in back if not change.is_index]
    assert [(c.kind, c.action) for c in visible] == [("node", "created")]
    assert isinstance(visible[0].after, Node)
    assert visible[0].after.host == "i:1"


def test_deleting_a_missing_key_is_not_a_change() -> None:
    etcd = SnapshotBuilder()
    snapshot, changes = apply_revision(etcd.build(), [etcd.delete(keys.node(1))], etcd.revision, 0)
    assert changes == ()
    assert snapshot.revision == 2


@pytest.mark.parametrize("left", [0, 1], ids=["all groups", "all but one"])
def test_deleting_many_groups_at_once(left: int) -> None:
    etcd = SnapshotBuilder()
    etcd.database(1, "d", default=1)
    etcd.policy(1, 1, "autogen")
    etcd.policy(1, 2, "other")
    removed = []
    for number in range(1, 200):
        cut = number * 10 if number % 7 == 0 else number * 10 + 5 if number % 5 == 0 else None
        deleted = 1 if number % 3 == 0 else None
        record = make_group(number, number * 10, number * 10 + 10, 1, 2, deleted_at=deleted, truncated_at=cut)
        removed.append(etcd.group(record))
    etcd.group(make_group(500, 0, 10, 3, place=(1, 2)))
    snapshot = etcd.build()
    snapshot.owner_counts()
    events = [etcd.delete(key) for key in removed[left:]]
    dropped, changes = apply_revision(snapshot, events, etcd.revision, 0)
    assert all_tables(dropped) == all_tables(etcd.build())
    assert len(changes) == len(events)
    again, _ = apply_revision(dropped, [etcd.put(removed[-1], make_group(199, 1990, 2000, 1))], etcd.revision, 0)
    assert all_tables(again) == all_tables(etcd.build())
