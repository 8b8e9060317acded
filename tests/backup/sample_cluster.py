"""A cluster with records of every kind, and functions to compare clusters."""

from __future__ import annotations

from etcdmeta.cache.metadata import list_custom_records
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.model.entities import Shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.store import MetaStore

NOW = 1_795_392_000 * 10**9
"""2026-11-23T00:00:00Z"""
DAY = 86_400 * 10**9
UNUSUAL_NAMES = ("with space", "тест", 'quo"te', "tab-less=%2F", "😀")
EXACT_JSON = '{"z": 18446744073709551617,\n "a": [1.10, 1E2, -0, 0.12345678901234567890123, null, "é\\u00e9\x9b"]}'
"""A program that parses this and writes it again changes it."""


def fill_cluster(store: MetaStore, *, groups: int = 3) -> None:
    """Adds records of every kind by commands.

    There are nodes with labels, one draining and one removed; databases with unusual names; owners of each status;
    users with passwords and grants; custom records; and queries and subscriptions that were not created in alphabetical
    order.
    """
    for number in range(1, 5):
        store.add_node(f"h{number}:8088", labels={"zone": "ab"[number % 2], "пояс": "é"})
    store.remove_node(4)
    store.create_database("metrics", replicas=2, duration="30d", group_duration="1d")
    for name in UNUSUAL_NAMES:
        store.create_database(name)
    store.create_policy("metrics", "long", duration="INF", replicas=1)
    for name in ("z", "a", "м"):
        store.create_continuous_query("metrics", name, f"SELECT mean(v) INTO {name} FROM c GROUP BY time(1h)")
        store.create_subscription("metrics", "autogen", name, "ALL", ["http://a:1", "udp://b:2"])
    made = [store.create_shard_group("metrics", "autogen", at=NOW + day * DAY) for day in range(groups)]
    store.create_shard_group("metrics", "long", at=NOW)
    shard = made[0].shards[0]
    there = {owner.node_id for owner in shard.owners}
    (other,) = {1, 2, 3} - there
    first, second = sorted(there)
    store.begin_copy(shard.id, first, other)
    store.fail_owner(shard.id, other, "disk full", attempt=1)
    store.set_owner_status(shard.id, second, OwnerStatus.LEAVING)
    store.begin_copy(made[2].shards[0].id, made[2].shards[0].owners[0].node_id, find_other_node(made[2].shards[0]))
    store.delete_shard_group(made[1].id)
    store.truncate_shard_groups(at=NOW + 2 * DAY + DAY // 2, force=True)
    for name, admin in (("zoe", True), ("ann", False), ('O\'Hara "q"', False)):
        store.create_user(name, f"password of {name}", admin=admin)
    store.grant("ann", "metrics", "read")
    store.grant("ann", "тест", "all")
    store.grant('O\'Hara "q"', "metrics", "write")
    store.execute(SetRecord(name="limits/ü", text=EXACT_JSON))
    store.set_record("types", {"load": "float"}, database="metrics")
    store.set_record("types", None, database="тест")
    store.drain_node(3)


def find_other_node(shard: Shard) -> int:
    """Returns a node that does not own the shard."""
    return min({1, 2, 3} - {owner.node_id for owner in shard.owners})


def read_store_records(store: MetaStore) -> dict[bytes, bytes]:
    """Returns all keys of the cluster that have no lease, relative to its prefix, with their values."""
    return read_records(store.strategy, store.keyspace)


def read_records(strategy: object, keyspace: Keyspace) -> dict[bytes, bytes]:
    import time

    end = keys.prefix_end(keyspace.prefix)
    pages = strategy.list(keyspace.prefix, end, deadline=time.monotonic() + 30)  # type: ignore[attr-defined]
    return {keyspace.relative(kv.key): kv.value for page in pages for kv in page.kvs if not kv.lease}


def visible_lists(snapshot: Snapshot) -> object:
    """Returns everything that users see, in the order in which it is listed."""
    return (
        [(n.id, n.host, str(n.state), dict(n.labels)) for n in snapshot.nodes(include_removed=True)],
        [(u.id, u.name, u.admin, snapshot.privileges(u)) for u in snapshot.users()],
        [(r.database_id, r.name, r.text) for r in list_custom_records(snapshot)],
        [
            (
                d.id,
                d.name,
                [(q.name, q.query) for q in d.queries()],
                [
                    (
                        p.id,
                        p.name,
                        [(s.name, s.mode, s.destinations) for s in p.subscriptions()],
                        [(g.id, g.start, g.shards) for g in p.groups(include_deleted=True)],
                    )
                    for p in d.policies()
                ],
            )
            for d in snapshot.databases()
        ],
    )
