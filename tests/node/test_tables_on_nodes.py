"""`write_columns` and `read_columns` on real nodes, with Polars and DuckDB. with_pandas.py has pandas."""

import asyncio
import time
from datetime import UTC, datetime
from unittest.mock import patch

import duckdb
import polars as pl
import pyarrow as pa
import pytest

from etcdmeta.errors import InvalidInput, InvalidTime, NotAcknowledged, PointsRefused
from etcdmeta.node import DataPoint, Selection, TableLayout
from etcdmeta.node.tables import conversion as tables
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.rigs.nodes import HOUR, NOW, shared_rig
from tests.rigs.waiting import TIMEOUT
from tests.sizes import soak

CPU = TableLayout("cpu", ["host"], {"load": pa.float64(), "cores": pa.int64(), "note": pa.string()})
COUNT = 60
TABLE = pa.table(
    {
        "time": pa.array([NOW + number // 6 * 1000 for number in range(COUNT)], pa.timestamp("ns", "UTC")),
        "host": [f"host {number % 6}" for number in range(COUNT)],
        "load": [number / 7 for number in range(COUNT)],
        "cores": [number if number % 4 else None for number in range(COUNT)],
        "note": ['a "long", long\nline\\', "", None] * (COUNT // 3),
    }
)


@pytest.fixture(scope="module")
def rig(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as rig:
        rig.start_nodes(1, routes=make_routes, storage=ParquetStorage)
        rig.start_nodes(1)
        yield rig


@pytest.fixture
def node(rig):
    return rig.nodes[0]


@pytest.fixture
def database(rig):
    """Each node has one of its two shards."""
    return rig.create_database(replicas=1)


def write(node, database, table, layout=CPU):
    node.write_columns(database, table, layout=layout, timeout=TIMEOUT)


def read(node, database, layout=CPU):
    return node.read_columns(database, NOW, NOW + HOUR, layout=layout)


def test_polars_there_and_back(node, database):
    frame = pl.DataFrame(TABLE)
    write(node, database, frame.cast({"host": pl.Categorical}).reverse(), TableLayout("cpu", ["host"]))
    assert pl.DataFrame(read(node, database)).equals(frame)


def test_duckdb_there_and_back(node, database):
    with duckdb.connect() as db:
        write(node, database, db.from_arrow(TABLE).order("load DESC"))
        assert db.from_arrow(read(node, database)).to_arrow_table().cast(TABLE.schema) == TABLE


@pytest.mark.long
@pytest.mark.parametrize("convert", [lambda query: query, pl.DataFrame], ids=["duckdb", "polars"])
def test_maps_of_fields_and_the_later_row_wins(node, database, convert):
    with duckdb.connect() as db:
        sql = f"SELECT {NOW} AS time, 'm' AS series, MAP {{'f': (9 - range)::TEXT}} AS fields FROM range(3)"
        write(node, database, convert(db.sql(sql)), layout=None)
    assert [(*row.key, row.value) for row in node.read(database)] == [(NOW, "m", "f", "7")]


@pytest.mark.long
def test_with_asyncio(node, database):
    async def write_and_read():
        with duckdb.connect() as db:
            sources = (pl.DataFrame(TABLE[:20]), db.from_arrow(TABLE[20:]))
            writes = [node.write_columns_async(database, each, layout=CPU, timeout=TIMEOUT) for each in sources]
            await asyncio.gather(*writes)
        return [batch async for batch in node.read_columns_async(database, NOW, NOW + HOUR, layout=CPU)]

    assert pa.Table.from_batches(asyncio.run(write_and_read())) == TABLE


@pytest.mark.long
def test_the_lines_of_a_table_give_the_same_table(rig, node, database):
    write(node, database, TABLE)
    _, lines = node.request("GET", f"/read?db={database}")
    copy = rig.create_database(replicas=1)
    response, text = node.request("POST", f"/write?db={copy}", lines)
    assert response.status == 204, text
    assert read(node, copy).read_all() == TABLE


@pytest.mark.long
@pytest.mark.parametrize(
    "through",
    [lambda stream: stream, soak(pl.DataFrame), soak(lambda stream: duckdb.connect().from_arrow(stream))],
    ids=["directly", "polars", "duckdb"],
)
def test_a_read_is_piped_into_a_write_with_its_versions(rig, node, database, through):
    write(node, database, TABLE)
    copy = rig.create_database(replicas=1)
    write(node, copy, through(read(node, database, layout=None)), layout=None)
    assert list(node.read(copy)) == list(node.read(database)) != []


@pytest.mark.long
def test_several_threads_pipe_at_once(rig, node, database):
    """Each write waits for a read of the same node, so the reads must not need the threads of the writes."""
    write(node, database, TABLE[:6])
    copy = rig.create_database(replicas=1)
    list(rig.background.map(lambda _: write(node, copy, read(node, database)), range(6)))
    assert read(node, copy).read_all() == TABLE[:6]


@pytest.mark.long
def test_a_bad_point_refuses_a_whole_table_but_only_the_rest_of_a_stream(node, database, monkeypatch):
    monkeypatch.setattr(tables, "PIECE_VALUES", 100)
    bad = TABLE.set_column(2, "load", [[*TABLE["load"].to_pylist()[:-1], float("inf")]])
    for source, stored in ((pl.DataFrame(bad), 0), (bad.to_reader(20), 40)):
        with pytest.raises(PointsRefused, match="point 60 has an infinity in the column 'load'"):
            write(node, database, source)
        assert read(node, database).read_all() == TABLE[:stored]


def test_the_error_of_a_stream_reaches_the_writer(node, database):
    def batches():
        yield from TABLE[:20].to_batches()
        raise ConnectionResetError("the source is gone")

    with pytest.raises(ConnectionResetError, match="the source is gone"):
        write(node, database, pa.RecordBatchReader.from_batches(TABLE.schema, batches()))
    assert read(node, database).read_all() == TABLE[:20]


@pytest.mark.long
def test_an_error_in_the_middle_of_a_read_reaches_each_reader(node, database):
    write(node, database, TABLE)
    node.write(database, [DataPoint(NOW + 8001, "cpu", {}, {"cores": "0.5"})], timeout=TIMEOUT)
    with duckdb.connect() as db:
        for error, consume in (
            (InvalidInput, pa.RecordBatchReader.read_all),
            (duckdb.Error, lambda stream: db.from_arrow(stream).count("*").fetchall()),
            (pl.exceptions.PolarsError, pl.DataFrame),
        ):
            with pytest.raises(error, match="the field 'cores' of 'cpu'"):
                consume(read(node, database))


@pytest.mark.long
@pytest.mark.parametrize(("unit", "name"), [("ms", "milliseconds"), soak("us", "microseconds")])
def test_times_in_another_unit_are_refused_as_bounds_and_stored_with_a_warning(node, database, caplog, unit, name):
    frame = pl.DataFrame(TABLE).with_columns(pl.col("time").dt.epoch(unit))
    mistaken = frame["time"][0]
    write(node, database, TABLE)
    for call in (
        lambda: list(node.read(database, mistaken)),
        lambda: node.read_columns(database, end=mistaken).read_all(),
        lambda: node.query(database, b"", mistaken),
        lambda: node.delete(database, mistaken, selection=Selection(), policy=None),
    ):
        with pytest.raises(InvalidTime, match=f"looks like {name}"):
            call()
    assert len(node.read_columns(database, datetime(1970, 2, 1, tzinfo=UTC), layout=CPU).read_all()) == COUNT
    assert "looks like" not in caplog.text

    write(node, database, frame)
    write(node, database, frame)
    assert caplog.text.count(f"{mistaken} looks like {name}") == 1
    assert next(node.read(database, mistaken)).time == mistaken

    node.store.create_policy(database, "other", duration="INF")
    node.delete(database, mistaken, mistaken + HOUR, selection=Selection(), policy=None, timeout=TIMEOUT)
    assert next(node.read(database)).time == NOW


@pytest.mark.long
def test_expired_points_of_many_groups_cost_few_requests_to_etcd(rig, node):
    database, now = rig.create_database(replicas=1, duration="1d"), time.time_ns()
    expired = [now - hours * HOUR for hours in range(30, 4931)]
    with_group = expired.pop(100)
    node.store.create_shard_group(database, "", with_group)
    table = pa.table({"time": [*expired, with_group, now], "load": [1.0] * (len(expired) + 2)})
    with (
        patch.object(node.store, "read_consistent", wraps=node.store.read_consistent) as requests,
        pytest.raises(NotAcknowledged, match=r"4901 of 4902 .* beyond retention") as caught,
    ):
        write(node, database, table, TableLayout("cpu"))
    assert requests.call_count < 5  # The node's own work may ask too.
    assert (sorted(caught.value.points), caught.value.is_retryable) == (list(range(4901)), False)
    assert [row.time for row in node.read(database)] == [now]
