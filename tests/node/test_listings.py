"""A list never lacks a series, and never names a deleted one, with any storage."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock, patch

import polars as pl
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta import errors
from etcdmeta.dataplane import query_limits
from etcdmeta.node import DataPoint, Selection
from etcdmeta.node.asking.reading import RowReader
from etcdmeta.node.data import listings, row_arrow
from tests.docs.pages import find_blocks
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, shared_rig
from tests.rigs.times import patient_times
from tests.sizes import soak
from tests.store.worlds import wait_until

pytestmark = pytest.mark.xdist_group("node-listings")

LATER = NOW + 7 * 24 * HOUR
DISK = r"my\ disk,host=b,path=C:\,zone=1"
POINTS = [
    DataPoint(NOW, "cpu", {"host": "a"}, {"load": "1"}),
    DataPoint(NOW + 1, "cpu", {"host": "b"}, {"load": "1"}),
    DataPoint(LATER, "cpu", {"host": "a"}, {"load": "1", "idle time": "2"}),
    DataPoint(LATER, "my disk", {"host": "b", "path": "C:\\", "zone": "1"}, {r"free\ bytes": "1"}),
]
ALL = [("cpu,host=a", ["idle time", "load"]), ("cpu,host=b", ["load"]), (DISK, [r"free\ bytes"])]


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory, page_rows=2, times=patient_times()) as site:
        site.start_nodes(2, verify_every=None)
        yield site


def fill(site, replicas):
    database = site.create_database(replicas)
    site.nodes[0].write(database, POINTS, timeout=TIMEOUT)
    return database


@pytest.fixture(scope="module")
def database(site):
    return fill(site, replicas=1)


@pytest.fixture
def own_lists(site, monkeypatch):
    """The storages list all rows of a shard, in the types of Polars."""
    for node in site.nodes:

        def list_series(query, storage=node.storage):
            keys = list(storage.rows[query.shard_id])
            series = pl.Series([key.series for key in keys], dtype=pl.Categorical)
            return pl.DataFrame({"series": series, "field": [key.field for key in keys]})

        monkeypatch.setattr(node.storage, "list_series", list_series)


def rows_of(table):
    return [tuple(row.values()) for row in table.to_pylist()]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        soak({}, ALL),
        ({"start": NOW + 1, "end": LATER}, ALL[1:2]),
        soak({"end": NOW}, []),
        ({"selection": Selection(tags={"host": "a"}, fields="load")}, [("cpu,host=a", ["load"])]),
        soak({"selection": Selection(series=[DISK], fields="free bytes")}, ALL[2:]),
        ({"only": "measurements"}, [("cpu",), ("my disk",)]),
        ({"only": "tags"}, [("host",), ("path",), ("zone",)]),
        ({"only": "tag.path"}, [("C:\\",)]),
        soak({"only": "tag.path", "selection": Selection("cpu")}, []),
        ({"only": "fields"}, [("free bytes",), ("idle time",), ("load",)]),
    ],
)
def test_a_storage_needs_no_method_and_no_row_travels(site, database, arguments, expected):
    first, second = site.nodes
    with patch.object(row_arrow, "encode_batch", side_effect=AssertionError):
        listed = first.list_series(database, **arguments)
        assert asyncio.run(second.list_series_async(database, **arguments)) == listed
    assert rows_of(listed) == expected
    assert listed.column_names == (["name"] if "only" in arguments else ["series", "fields"])


@pytest.mark.long
@pytest.mark.parametrize("asker", [0, soak(1)])
def test_a_node_holds_one_large_answer_at_a_time(site, database, monkeypatch, asker):
    """Each shard may have the whole list."""
    monkeypatch.setattr("etcdmeta.node.asking.listing._MEMORY_SHARES", 1)  # Smaller lists then count as large.
    names = [f"{number:04}{'x' * 10_000}" for number in range(1200)]
    for node in site.nodes:
        monkeypatch.setattr(node.storage, "list_series", lambda _: pa.table({"name": names}))
    asked, ended, answers, held = set(), set(), [], []

    async def ask_owners(reader, wanted, shard, ask, ask_owners=RowReader.ask_owners):
        asked.add(shard.shard.id)
        try:
            answers.append(await ask_owners(reader, wanted, shard, ask))
        finally:
            ended.add(shard.shard.id)
        while ended != asked:  # The first answer waits until the others have arrived, or were turned away.
            await asyncio.sleep(0.01)
        held.append(len(answers))
        return answers.pop()

    monkeypatch.setattr(RowReader, "ask_owners", ask_owners)
    assert site.nodes[asker].list_series(database, only="fields")["name"].to_pylist() == names
    assert len(held) > 1
    assert set(held) == {1}


@pytest.mark.long
def test_lists_of_a_few_megabytes_are_asked_for_once(site, monkeypatch):
    database, asked, arrived = site.create_database(replicas=1), [], []
    points = [DataPoint(NOW + week * 7 * 24 * HOUR, "cpu", {}, {"v": "1"}) for week in range(2)]
    site.nodes[0].write(database, points, timeout=TIMEOUT)
    names = pa.table({"name": [f"{number:04}{'x' * 10_000}" for number in range(300)]})
    for node in site.nodes:
        monkeypatch.setattr(node.storage, "list_series", lambda _: names)

    async def ask_owners(reader, wanted, shard, ask, ask_owners=RowReader.ask_owners):
        asked.append(shard.shard.id)
        try:
            answer = await ask_owners(reader, wanted, shard, ask)
        finally:
            arrived.append(shard.shard.id)
        while len(arrived) < len(asked):  # The node then holds all lists at once.
            await asyncio.sleep(0.01)
        return answer

    monkeypatch.setattr(RowReader, "ask_owners", ask_owners)
    assert site.nodes[0].list_series(database, only="fields") == names
    assert len(asked) == len(set(asked)) >= 4


def test_the_manual_selects_by_a_pattern(site):
    (block,) = (block for block in find_blocks("python") if "def select_web_hosts" in block.text)
    program, database, node = {}, site.create_database(replicas=1), site.nodes[0]
    exec(block.text, program)
    assert program["select_web_hosts"](node, database).series == ()
    hosts = ("", "db-web", "web-1", "web 2")
    node.write(database, [DataPoint(NOW, "cpu", {"host": host}, {"v": "1"}) for host in hosts], timeout=TIMEOUT)
    rows = node.read(database, selection=program["select_web_hosts"](node, database))
    assert [row.series for row in rows] == [r"cpu,host=web\ 2"]


def test_the_list_of_a_storage_replaces_the_scan_and_is_filtered(site, database, own_lists, monkeypatch):
    for node in site.nodes:
        monkeypatch.setattr(node.storage, "scan_selected", Mock(side_effect=AssertionError))
    assert rows_of(site.nodes[0].list_series(database, selection=Selection(tags={"host": "b"}))) == ALL[1:]


@pytest.mark.long
def test_a_deleted_series_is_not_named_while_the_storage_still_has_it(site, own_lists):
    database, node = fill(site, replicas=2), site.nodes[0]
    erase_rows = Mock(return_value=True)  # The storage asks for another call, again and again.
    with ThreadPoolExecutor(1) as pool:
        with patch.object(node.storage, "erase_rows", erase_rows):
            deletion = pool.submit(node.delete, database, NOW, LATER, selection=Selection(series="cpu,host=b"))
            wait_until(lambda: erase_rows.called, "the erasure has begun", TIMEOUT)
            assert rows_of(node.list_series(database)) == ALL[::2]
        deletion.result(TIMEOUT)
    assert rows_of(node.list_series(database)) == ALL[::2]


@pytest.mark.parametrize(
    "answer",
    [
        None,
        pa.table({"series": ["a"]}),
        pa.table({"series": ["a", None], "field": ["v", "v"]}),
        pa.table({"name": "a"}),
    ],
    ids=["no table", "no fields", "a null", "only names"],
)
def test_an_invalid_list_is_not_taken_for_an_empty_one(site, database, monkeypatch, answer):
    monkeypatch.setattr(site.nodes[1].storage, "list_series", lambda _: answer)
    with pytest.raises(errors.QueriesUnsupported, match=r"list_series\(\) has returned"):
        site.nodes[0].list_series(database)


@pytest.mark.parametrize("only", ["host", "tag.", None, ["tags"]])
def test_an_unknown_kind_of_names_is_refused(site, database, only):
    with pytest.raises(errors.InvalidInput):
        site.nodes[0].list_series(database, only=only)


def test_a_list_that_is_too_large_fails(site, database, monkeypatch):
    monkeypatch.setattr(query_limits, "MAX_ANSWER_BYTES", 100)
    with pytest.raises(errors.InvalidQuery, match="fewer series"):
        site.nodes[0].list_series(database)


@pytest.mark.parametrize("only", ["measurements", "fields"])
def test_the_only_name_of_a_batch_is_not_listed_unless_it_is_selected(only):
    listing = listings.make_listing(only, Selection("mem"))
    listing.add(pa.table({"series": ["cpu"], "field": ["load"]}))
    assert rows_of(listing.result()) == []


def test_a_long_field_counts_for_each_of_its_series(monkeypatch):
    monkeypatch.setattr(query_limits, "MAX_ANSWER_BYTES", 2000)
    listing = listings.make_listing("")
    listing.add(pa.table({"series": list("abc"), "field": ["x" * 1000] * 3}))
    with pytest.raises(errors.InvalidQuery):
        listing.result()


def test_a_refused_stream_is_released_without_a_garbage_collection(site, monkeypatch):
    database, node, released = fill(site, replicas=2), site.nodes[0], []
    batch = pa.record_batch({"series": ["cpu"], "field": ["load"]})

    def read():
        try:
            yield from [batch, batch]
        finally:
            released.append(True)

    monkeypatch.setattr(node.storage, "list_series", lambda _: pa.RecordBatchReader.from_batches(batch.schema, read()))
    monkeypatch.setattr(listings, "_MAX_WAITING_BYTES", 0)
    monkeypatch.setattr(query_limits, "MAX_ANSWER_BYTES", 1)
    with pytest.raises(errors.InvalidQuery) as refusal:
        node.list_series(database, end=NOW + 1)
    assert released, refusal


@pytest.mark.long
@given(st.lists(st.lists(st.tuples(st.sampled_from("abcdé"), st.sampled_from("vwx")), max_size=6), max_size=6))
def test_batches_are_merged_without_loss_or_repetition(batches):
    listing = listings.make_listing("")
    with patch.object(listings, "_MAX_WAITING_BYTES", 50):
        for pairs in batches:
            listing.add(pa.Table.from_pylist([{"series": series, "field": field} for series, field in pairs]))
    found = [(series, field) for series, fields in rows_of(listing.result()) for field in fields]
    assert found == sorted({pair for pairs in batches for pair in pairs})
