"""An import into an empty cluster keeps all ids. Otherwise it assigns new ones and stores how they map."""

from __future__ import annotations

import pytest

from etcdmeta.backup.create import read_metadata
from etcdmeta.cache.metadata import ClusterMetadata, extract_databases, iterate_groups
from etcdmeta.errors import DatabaseNotFound, InvalidInput, InvalidName
from etcdmeta.model.entities import Node
from etcdmeta.model.states import NodeState
from etcdmeta.store import MetaStore
from etcdmeta.store.importer import NO_OWNER, read_id_map, run_import
from etcdmeta.testing import local_store
from tests.backup.sample_cluster import fill_cluster
from tests.importing.sample_sources import make_metadata, make_request, request_from_file, visible_metadata
from tests.influxdb.fixture_files import FIXTURES


def test_ids_are_kept_in_an_empty_cluster() -> None:
    with local_store() as store:
        incoming = make_metadata(databases=2)
        record = run_import(store, make_request(incoming))
        assert stored_ids(store) == metadata_ids(incoming)
        assert record.raised == dict(incoming.max_ids)
        assert [*read_id_map(store, record.id)] == []
        # New ids continue after the highest that the source ever assigned.
        store.create_database("next")
        group = store.create_shard_group("next", "autogen", 0)
        assert group.id == incoming.max_ids["group"] + 1
        assert store.add_node("later:1").id == incoming.max_ids["node"] + 1


def test_ids_are_new_in_a_cluster_with_groups() -> None:
    with local_store() as store:
        store.add_node("mine:1")
        store.create_database("mine")
        mine = store.create_shard_group("mine", "autogen", 0)
        incoming = make_metadata(databases=2)
        record = run_import(store, make_request(incoming))
        groups, shards = stored_ids(store, without="mine")
        source_groups, source_shards = metadata_ids(incoming)
        assert groups == [*range(mine.id + 1, mine.id + 1 + len(groups))]
        assert len(shards) == len(source_shards)
        assert not set(shards) & {shard.id for shard in mine.shards}
        runs = [*read_id_map(store, record.id)]
        mapped = {(kind, run.theirs + i): run.ours + i for kind, run in runs for i in range(run.count)}
        assert [mapped["group", group] for group in source_groups] == groups
        assert [mapped["shard", shard] for shard in source_shards] == shards
        # Owners refer to the new ids of the nodes.
        hosts = {node.id: node.host for node in store.snapshot().nodes()}
        owners = [o.node_id for g in store.snapshot().policy("db0").groups() for s in g.shards for o in s.owners]
        assert {hosts[owner] for owner in owners} == {"n1:8088", "n2:8088"}
        assert record.nodes == {1: 2, 2: 3}


def test_existing_nodes_do_not_change_the_ids_of_groups() -> None:
    with local_store() as store:
        store.add_node("mine:1")
        incoming = make_metadata()
        record = run_import(store, make_request(incoming, nodes={1: 1}))
        assert stored_ids(store) == metadata_ids(incoming)
        assert record.nodes == {1: 1, 2: 2}
        assert record.new_nodes == (2,)
        assert [node.host for node in store.snapshot().nodes()] == ["mine:1", "n2:8088"]


def test_ids_are_new_if_the_cluster_ever_had_groups() -> None:
    with local_store() as store:
        store.add_node("mine:1")
        store.create_database("mine")
        store.create_shard_group("mine", "autogen", 0)
        store.drop_database("mine")
        assert run_import(store, make_request(make_metadata())).first_group == 2


def test_nodes_with_the_same_address_are_the_same() -> None:
    with local_store() as store:
        store.add_node("other:1")
        store.add_node("n2:8088")
        record = run_import(store, make_request(make_metadata()))
        assert record.nodes == {1: 3, 2: 2}


def test_order_and_unusual_names_are_kept() -> None:
    with local_store() as store:
        incoming = make_metadata(users=3, name="\udcff/..%=é")
        run_import(store, make_request(incoming))
        visible = visible_metadata(store)
        (database,) = visible["databases"].values()
        assert [*visible["databases"]] == ["\udcff/..%=é0"]
        assert database["default"] == "p1"
        assert [name for name, _ in database["queries"]] == ["z", "a"]
        assert [*database["policies"]] == ["p0", "p1"]
        assert [sub[0] for sub in database["policies"]["p0"][3]] == ["z", "a"]
        assert [name for name, *_ in visible["users"]] == ["user0", "user1", "user2"]


def test_the_id_of_a_removed_node_is_not_used_again() -> None:
    with local_store() as store:
        removed = Node(id=5, host="", state=NodeState.REMOVED)
        run_import(store, make_request(make_metadata(nodes=("n1:1",), more=(removed,))))
        snapshot = store.snapshot()
        assert [node.id for node in snapshot.nodes()] == [1]
        assert snapshot.node(5).state == "removed"
        assert store.add_node("n6:1").id == 6


def test_shards_without_owners_get_the_chosen_one() -> None:
    with local_store() as store:
        owner = store.add_node("mine:1").id
        run_import(store, request_from_file(FIXTURES / "v1.6" / "meta.db", nodes={NO_OWNER: owner}))
        shards = [shard for group in store.snapshot().groups(include_deleted=True) for shard in group.shards]
        assert {tuple(o.node_id for o in shard.owners) for shard in shards} == {(owner,)}
        assert all(o.source is None for shard in shards for o in shard.owners)


def test_owners_keep_their_status_and_refer_to_the_new_nodes() -> None:
    def owners(store: MetaStore) -> list[object]:
        snapshot = store.snapshot()
        hosts = {node.id: node.host for node in snapshot.nodes(include_removed=True)}
        shards = [shard for group in snapshot.groups(include_deleted=True) for shard in group.shards]
        return [
            (hosts[o.node_id], o.status, hosts.get(o.source or 0), o.attempt, o.since, o.reason)
            for shard in shards
            for o in shard.owners
        ]

    with local_store() as source, local_store() as target:
        fill_cluster(source)
        target.add_node("mine:1")
        run_import(target, make_request(read_metadata(source)))
        assert owners(target) == owners(source)
        assert target.snapshot().node_by_host("h1:8088").id != source.snapshot().node_by_host("h1:8088").id


def test_selected_databases_are_imported_with_their_nodes_and_without_users() -> None:
    incoming = make_metadata(databases=3)
    selected = extract_databases(incoming, {"db1": "renamed"}).snapshot
    assert [database.name for database in selected.databases()] == ["renamed"]
    assert selected.database("renamed").policy("p0")
    assert selected.users() == ()
    assert {node.id for node in selected.nodes()} == {1, 2}
    with pytest.raises(DatabaseNotFound, match="no database 'nope'"):
        extract_databases(incoming, {"nope": "nope"})
    with pytest.raises(InvalidName):
        extract_databases(incoming, {"db1": "a/b"})
    with pytest.raises(InvalidInput, match="the same name"):
        extract_databases(incoming, {"db1": "x", "db2": "x"})
    with local_store() as store:
        run_import(store, make_request(extract_databases(incoming, {"db1": "renamed"})))
        run_import(store, make_request(extract_databases(incoming, {"db1": "db1"})))
        assert [database.name for database in store.snapshot().databases()] == ["renamed", "db1"]


def metadata_ids(incoming: ClusterMetadata) -> tuple[list[int], list[int]]:
    groups = [*iterate_groups(incoming.snapshot)]
    return sorted(g.id for g in groups), sorted(s.id for g in groups for s in g.shards)


def stored_ids(store: MetaStore, *, without: str = "") -> tuple[list[int], list[int]]:
    databases = [database for database in store.snapshot().databases() if database.name != without]
    groups = [g for d in databases for p in d.policies() for g in p.groups()]
    return sorted(g.id for g in groups), sorted(s.id for g in groups for s in g.shards)


def test_an_imported_node_is_of_unknown_kind(meta_store):
    node = Node(id=1, host="n1:8088", has_rows=True, runs_no_queries=True)
    run_import(meta_store, make_request(make_metadata(databases=0, users=0, nodes=(), more=(node,))))
    (imported,) = meta_store.snapshot().nodes()
    assert (imported.has_rows, imported.runs_no_queries) == (False, False)
