"""The parts of a node that need no network: checksums, batches, the wire, joined streams and the storage's calls."""

import asyncio
import itertools
import json
from functools import partial
from unittest.mock import Mock

import pytest
from aiohttp import StreamReader
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta import errors, point_hash
from etcdmeta.dataplane.wire import encoding
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import DataPoint, KeyedPoint, Row
from etcdmeta.node.asking.page_merger import PageMerger
from etcdmeta.node.asking.pieces import read_pieces
from etcdmeta.node.asking.routed_rows import join_parts
from etcdmeta.node.data import row_arrow, row_json
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.points import open_points
from etcdmeta.node.data.rows import compute_checksum
from etcdmeta.node.owner.row_gate import RowGate
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.replication.tickets import make_destination
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, TIMEOUT
from tests.sizes import examples

ROW = Row(-5, "cpu,host=ü", "load", 7, '"a"\n')
POINT = DataPoint(NOW, "cpu", {"host": "a"}, {"load": "1"})
LETTER = st.characters(exclude_categories=["Cs"])
"""The same as the default of Hypothesis, which takes seconds to build in a fresh clone."""
INT64 = st.integers(-(2**63), 2**63 - 1)


def test_checksum_never_changes():
    assert compute_checksum(ROW) == compute_checksum(ROW._replace(checksum=1)) == 2092484594


# --- The wire


def test_page_looks_as_in_all_releases():
    page = '[[-5,"cpu,host=ü","load",7,"\\"a\\"\\n"]]'.encode()
    assert encoding.frame(row_json.encode_rows(from_rows([ROW._replace(checksum=1)]))) == b"\0\0\0\0\0\0\0\x27" + page
    assert encoding.END_OF_PAGES == b"\0" * 8


@settings(max_examples=examples(100))
@given(
    st.lists(
        st.builds(Row, INT64, st.text(LETTER, min_size=1), st.text(LETTER), INT64, st.text(LETTER), st.none()),
        max_size=3,
    )
)
def test_rows_survive_the_wire(rows):
    assert to_rows(row_json.decode_rows(row_json.encode_rows(from_rows(rows)))) == rows
    assert to_rows(row_json.decode_rows(json.dumps([row[:5] for row in rows]).encode())) == rows  # as 0.2.0 does
    assert to_rows(row_arrow.decode_batch(row_arrow.encode_batch(from_rows(rows)[1:]))) == rows[1:]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{}",
        b'[[1,"s","f",1,"v"]',
        b'[[1,"s","f",1]]',
        b'[[1,"s","f",1,"v",0]]',
        b'[[1,"","f",1,"v"]]',
        b'[[1,"s","f",1,2]]',
        b'[["1","s","f",1,"v"]]',
        b'[[1.0,"s","f",1,"v"]]',
        b'[[1,"s","f",9223372036854775808,"v"]]',
        b'[[1,"s","f",1,"\\ud800"]]',
        b'[[1,"s","f",1,"\xff"]]',
        pytest.param(b"[" * 100_000, id="deep"),
    ],
)
def test_invalid_rows_are_refused(body):
    with pytest.raises(errors.PointsRefused):
        row_json.decode_rows(body)


def test_stream_that_is_cut_off_anywhere_has_no_end():
    async def receive(data):
        stream = StreamReader(Mock(), 2**16, loop=asyncio.get_running_loop())
        stream.feed_data(data)
        stream.feed_eof()
        rows = []
        while page := await encoding.receive_page(stream):
            rows += to_rows(row_json.decode_rows(page))
        return rows

    async def check(whole):
        assert await receive(whole) == [ROW, ROW]
        for length in range(len(whole)):
            with pytest.raises(EOFError):
                await receive(whole[:length])

    asyncio.run(check(encoding.frame(row_json.encode_rows(from_rows([ROW]))) * 2 + encoding.END_OF_PAGES))


def not_acknowledged(*causes):
    return errors.NotAcknowledged.from_failures([([POINT], cause("why")) for cause in causes], len(causes))


@pytest.mark.parametrize(
    ("error", "status", "words"),
    [
        (errors.PointsRefused("why"), 400, ""),
        (errors.MessageTooLarge("why"), 413, ""),
        (errors.DatabaseNotFound("why"), 404, "database not found: "),
        (errors.StaleRoute("why"), 503, ""),
        (errors.StoreClosed("why"), 503, ""),
        (not_acknowledged(errors.PointsRefused), 400, "partial write: "),
        (not_acknowledged(errors.PointsRefused, errors.ShardUnavailable), 503, ""),
    ],
)
def test_status_says_whether_to_repeat(error, status, words):
    response = encoding.encode_error(error)
    assert (response.status, response.headers["X-Reason"]) == (status, error.reason)
    assert encoding.decode_error_text(response.body) == words + str(error)


@pytest.mark.parametrize(
    ("body", "text"), [(b"Bad \xff", "Bad \ufffd"), (b"[]", "[]"), pytest.param(b"x" * 999, "x" * 200, id="long")]
)
def test_error_of_another_program(body, text):
    assert encoding.decode_error_text(body) == text


# --- Batches


def make_batches(points, version_base):
    batches = []
    for piece in read_pieces(open_points(points)):
        piece.number_versions(version_base + piece.start)
        while batch := piece.take_batch(None, PageBudget.AS_ROWS):
            batches.append(batch)
    return batches


@pytest.mark.parametrize(
    "point",
    [
        tuple(POINT),
        *(KeyedPoint(NOW, series, {"load": "1"}) for series in ("", b"cpu", None, 7, "cpu,b=1,a=2", "c pu", "\udc80")),
        *(KeyedPoint(NOW, series, {"load": "1"}) for series in (r"m,z=C:\,a=1", r"m,a=1\,2,b=", r",a=1\,2")),
        KeyedPoint(NOW, "cpu", {}),
        KeyedPoint(MAX_TIME, "cpu", {"load": "1"}),
        POINT._replace(measurement=""),
        POINT._replace(measurement=b"cpu"),
        POINT._replace(tags=None),
        POINT._replace(tags={"host": 1}),
        POINT._replace(tags={"host": "\ud800"}),
        POINT._replace(fields={}),
        POINT._replace(fields=["load"]),
        POINT._replace(fields={"load": 0.5}),
        POINT._replace(time=float(NOW)),
        POINT._replace(time=True),
        POINT._replace(time=MIN_TIME - 1),
        POINT._replace(time=MAX_TIME),  # a range excludes its end, so no read and no copy would include it
        POINT._replace(version="1"),
        POINT._replace(version=2**63),
        POINT._replace(fields={"load": "ü" * 500}),
        POINT._replace(tags={"host": "a" * 100}, fields=dict.fromkeys("0123456789", "")),  # each row has the tags
    ],
)
def test_invalid_points_are_refused(point, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.points.MAX_POINT_BYTES", 1000)
    extremes = [POINT._replace(time=MIN_TIME, version=-(2**63)), POINT._replace(time=MAX_TIME - 1, version=2**63 - 1)]
    with pytest.raises(errors.PointsRefused, match="point 3 "):
        make_batches([*extremes, point], 0)


def test_point_with_its_key_has_the_same_rows_and_hash():
    tagged = DataPoint(NOW, "c pu", {"z": "ü", "a": "1,2"}, {"load": "1"}, version=3)
    keyed = KeyedPoint(NOW, r"c\ pu,a=1\,2,z=ü", {"load": "1"}, version=3)
    ((part,),) = make_batches([keyed], 0)
    ((other,),) = make_batches([tagged], 0)
    assert other.rows == part.rows
    assert part.hashes.to_pylist() == [point_hash(tagged.measurement, tagged.tags)]


@pytest.mark.long
@settings(max_examples=examples(100))
@given(st.lists(st.lists(st.integers(0, 400), min_size=1, max_size=12), max_size=8))
def test_batches_have_each_row_once_and_a_bounded_size(value_lengths):
    points = [
        POINT._replace(fields={f"f{number}": "x" * length for number, length in enumerate(lengths)})
        for lengths in value_lengths
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("etcdmeta.node.data.pages.PAGE_BYTES", 500)
        batches = [join_parts(batch) for batch in make_batches(points, 100)]
    assert [row for batch in batches for row in to_rows(batch)] == [
        Row(NOW, "cpu,host=a", field, 100 + position, value)
        for position, point in enumerate(points)
        for field, value in point.fields.items()
    ]
    assert all(len(row_json.encode_rows(batch[:-1])) <= 500 for batch in batches)


# --- Joined streams

ROWS = [Row(*values) for values in itertools.product(range(4), "ab", "ab", range(4), "ab")]
STREAM = st.lists(st.sampled_from(ROWS), unique_by=lambda row: row.key)


@settings(max_examples=examples(100))
@given(st.lists(st.tuples(STREAM.map(sorted), st.integers(1, 4)), max_size=4))
def test_joined_streams_have_the_greatest_row_of_each_key(streams):
    async def make_pages(rows, size):
        for start in range(0, len(rows), size):
            yield from_rows(rows[start : start + size])

    async def join():
        merger, pages = PageMerger([partial(anext, make_pages(*stream), None) for stream in streams]), []
        while (page := await merger.next_page()) is not None:
            pages.append(page)
        return pages

    pages = asyncio.run(join())
    greatest = {row.key: row for row in sorted(row for rows, _ in streams for row in rows)}
    assert [row for page in pages for row in to_rows(page)] == list(greatest.values())
    assert all(pages)


# --- Calls of the storage


def test_cancelled_write_stays_in_the_gate_until_the_storage_returns(meta_store, tmp_path):
    meta_store.add_node("db-1:8088")
    meta_store.create_database("metrics")
    group = meta_store.create_shard_group("metrics", "", NOW)
    ticket = make_destination(meta_store.snapshot(), group, group.shards[0], 1).ticket
    storage = MemoryStorage(tmp_path)

    async def cancel_a_write(gate):
        shards = LocalShards(storage, on_damage=Mock())
        guarded = GuardedShards(gate, shards)
        with storage.hold("merge") as reached:
            running = asyncio.ensure_future(guarded.write(ticket, from_rows([ROW])))
            assert await asyncio.to_thread(reached.wait, TIMEOUT)
            waiting = asyncio.ensure_future(guarded.write(ticket, from_rows([ROW._replace(time=1)])))
            for _ in range(3):
                running.cancel()
                await asyncio.sleep(0)
            meta_store.drop_database("metrics")
            waiting.cancel()
            with pytest.raises(errors.WaitTimedOut):
                async with gate.drop(ticket.shard_id):
                    pass
            assert (running.done(), waiting.cancelled()) == (False, True)
        await asyncio.wait([running])
        assert running.cancelled()
        shards.close()

    with RowGate(meta_store, 1, tmp_path / "gate", timeout=0.1) as gate:
        asyncio.run(cancel_a_write(gate))
    assert (storage.times(ticket.shard_id), storage.overlaps) == ([ROW.time], [])


def test_hanging_shard_holds_up_only_its_own_calls(tmp_path):
    storage = MemoryStorage(tmp_path)

    async def use_two_shards():
        shards = LocalShards(storage, on_damage=Mock())
        with storage.hold("drop") as reached:
            calls = [asyncio.ensure_future(shards.drop(1))]
            assert await asyncio.to_thread(reached.wait, TIMEOUT)
            calls += [asyncio.ensure_future(shards.merge(1, from_rows([ROW._replace(time=at)]))) for at in range(100)]
            await asyncio.wait_for(shards.merge(2, from_rows([ROW])), TIMEOUT)
            assert await shards.list_ids() == [2]
        await asyncio.gather(*calls)
        shards.close()

    asyncio.run(use_two_shards())
    assert (storage.times(1), storage.overlaps) == (list(range(100)), [])
