"""Commands for continuous queries: the rules of InfluxDB 1.x, and the compares and writes of the protocol."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.node import SetNodeKind
from etcdmeta.commands.query import CreateContinuousQuery, DropContinuousQuery
from etcdmeta.commands.subscription import CreateSubscription
from etcdmeta.errors import (
    DatabaseNotFound,
    EtcdMetaError,
    InvalidInput,
    InvalidName,
    QueryExists,
    QueryNotFound,
    RecordTooLarge,
    RecordUnreadable,
    Refused,
)
from etcdmeta.model.states import SubscriptionMode
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, Delete, Put

from .conftest import SimulatedCluster

TEXT = "SELECT mean(value) INTO week FROM cpu GROUP BY time(1h)"


@pytest.fixture
def cluster(cluster: SimulatedCluster) -> SimulatedCluster:
    """A cluster with the database ``m``."""
    cluster.run(CreateDatabase(name="m"))
    return cluster


def test_a_notice_says_that_a_new_or_existing_query_is_only_stored(cluster: SimulatedCluster) -> None:
    for _ in range(2):
        (notice,) = cluster.run(CreateContinuousQuery(database="m", name="q", query=TEXT)).notices
        assert "only stored" in notice


@pytest.mark.parametrize(
    "command",
    [
        CreateContinuousQuery(database="m", name="q", query=TEXT),
        CreateSubscription(database="m", name="s", mode=SubscriptionMode.ALL, destinations=("udp://h:9",)),
    ],
    ids=["query", "subscription"],
)
@pytest.mark.parametrize(
    ("reports", "is_refused"),
    [([], False), ([True], True), ([True, True], True), ([True, False], False), ([False], False)],
)
def test_refused_only_if_every_node_reports_that_it_runs_none(command, reports, is_refused) -> None:
    cluster = SimulatedCluster()
    node_ids = cluster.add_nodes(len(reports))
    cluster.run(CreateDatabase(name="m"))
    for node_id, report in zip(node_ids, reports, strict=True):
        cluster.run(SetNodeKind(node_id=node_id, runs_no_queries=report))
    with pytest.raises(Refused, match="no node of this cluster") if is_refused else nullcontext():
        cluster.run(command)


def test_create_compares_and_writes(cluster: SimulatedCluster) -> None:
    database = cluster.snapshot.database("m")
    transaction = cluster.run(CreateContinuousQuery(database="m", name="a/b", query=TEXT))
    key = keys.query(database.id, "a/b")
    assert set(transaction.compares) == {
        Compare.absent(key),
        Compare.create_revision(keys.database_info(database.id), database.create_revision),
    }
    assert [write.key for write in transaction.writes if isinstance(write, Put)] == [key]
    assert cluster.snapshot.database("m").query("a/b").query == TEXT


@pytest.mark.parametrize("text", [TEXT, TEXT.lower(), TEXT.upper()])
def test_creating_the_same_query_again_changes_nothing(cluster: SimulatedCluster, text: str) -> None:
    cluster.run(CreateContinuousQuery(database="m", name="q", query=TEXT))
    assert not cluster.run(CreateContinuousQuery(database="m", name="q", query=text)).changed
    assert cluster.snapshot.database("m").query("q").query == TEXT


def test_create_with_another_text_is_refused(cluster: SimulatedCluster) -> None:
    cluster.run(CreateContinuousQuery(database="m", name="q", query=TEXT))
    with pytest.raises(QueryExists):
        cluster.run(CreateContinuousQuery(database="m", name="q", query=TEXT + " "))


def test_two_databases_can_have_queries_with_the_same_name(cluster: SimulatedCluster) -> None:
    cluster.run(CreateDatabase(name="n"))
    for database in ("m", "n"):
        assert cluster.run(CreateContinuousQuery(database=database, name="q", query=database)).changed


def test_queries_are_listed_in_order_of_creation(cluster: SimulatedCluster) -> None:
    for name in ("z", "a", "m"):
        cluster.run(CreateContinuousQuery(database="m", name=name, query=TEXT))
    assert [query.name for query in cluster.snapshot.database("m").queries()] == ["z", "a", "m"]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"name": ""}, InvalidName),
        ({"name": "\0"}, InvalidName),
        ({"name": "x" * 256}, InvalidName),
        ({"name": "\udcff"}, InvalidName),
        ({"query": ""}, InvalidInput),
        ({"query": " \n"}, InvalidInput),
        ({"query": "\udcff"}, InvalidInput),
        ({"query": b"\xff"}, InvalidInput),
        ({"query": "x" * (1 << 20)}, RecordTooLarge),
        ({"database": "nothing"}, DatabaseNotFound),
    ],
)
def test_create_refuses_invalid_input(
    cluster: SimulatedCluster, fields: dict[str, object], error: type[EtcdMetaError]
) -> None:
    before = dict(cluster.kvs)
    with pytest.raises(error) as refused:
        cluster.run(CreateContinuousQuery(**{"database": "m", "name": "q", "query": TEXT, **fields}))
    assert len(str(refused.value)) < 500
    assert cluster.kvs == before


def test_drop_compares_and_writes(cluster: SimulatedCluster) -> None:
    cluster.run(CreateContinuousQuery(database="m", name="q", query=TEXT))
    database = cluster.snapshot.database("m")
    key, mod = keys.query(database.id, "q"), database.query("q").mod_revision
    transaction = cluster.run(DropContinuousQuery(database="m", name="q"))
    assert transaction.compares == (Compare.mod_revision(key, mod),)
    assert transaction.writes == (Delete(key),)
    assert cluster.snapshot.database("m").queries() == ()
    assert cluster.run(CreateContinuousQuery(database="m", name="q", query="another")).changed


def test_drop_refuses_a_missing_query(cluster: SimulatedCluster) -> None:
    for name in ("nothing", "", "\0", "\udcff", "x" * 1_000):
        with pytest.raises(QueryNotFound):
            cluster.run(DropContinuousQuery(database="m", name=name))
    with pytest.raises(DatabaseNotFound):
        cluster.run(DropContinuousQuery(database="nothing", name="q"))


def test_stale_drop_does_not_delete_a_query_created_again(cluster: SimulatedCluster) -> None:
    cluster.run(CreateContinuousQuery(database="m", name="q", query=TEXT))
    stale = cluster.prepare(DropContinuousQuery(database="m", name="q"))
    cluster.run(DropContinuousQuery(database="m", name="q"))
    cluster.run(CreateContinuousQuery(database="m", name="q", query="another"))
    assert not cluster.commit(stale)


def test_unreadable_record_does_not_count_as_absent(cluster: SimulatedCluster) -> None:
    cluster.run(CreateContinuousQuery(database="m", name="q", query=TEXT))
    cluster.write([Put(keys.query(1, "q"), b"\xff\xff"), Put(keys.GENERATION, b"2")])
    for command in (
        CreateContinuousQuery(database="m", name="q", query=TEXT),
        DropContinuousQuery(database="m", name="q"),
    ):
        with pytest.raises(RecordUnreadable):
            cluster.run(command)
