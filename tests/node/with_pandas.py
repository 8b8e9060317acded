"""Frames of pandas, through a real node. `.ci/run` copies this file to where it has installed the wheel and pandas."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from etcdmeta.agent import AgentConfig
from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import InvalidDuration, InvalidTime, PointsRefused
from etcdmeta.node import DatabaseNode, DataPoint, Selection, TableLayout
from etcdmeta.reference.parquet import ParquetStorage

TIMEOUT = 60
CPU = TableLayout("cpu", ["host"])
FRAME = pd.DataFrame(
    {
        "time": pd.to_datetime([10, 20, 30], unit="ns", utc=True),
        "host": pd.Categorical(["a", None, "a"]),
        "cores": [8, None, 2],
        "note": [None, "x", None],
    }
)


@pytest.fixture(scope="module")
def node(etcd_cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    lease = PortLease("127.0.0.1", 1)
    addresses = {"host": f"127.0.0.1:{lease.ports[0]}", "listen": "127.0.0.1:0", "endpoints": etcd_cluster.endpoints}
    config = AgentConfig(data_dir=folder / "agent", cluster="pandas", ttl=TIMEOUT, timeout=TIMEOUT, **addresses)
    with DatabaseNode(config, ParquetStorage(folder / "shards"), default_services=False) as node:
        yield node
    lease.release()


@pytest.fixture
def database(node, request):
    return node.store.create_database(request.node.name).name


@pytest.mark.parametrize(
    "frame",
    [
        pytest.param(FRAME, id="plain"),
        pytest.param(FRAME.iloc[[2, 0, 1]], id="leftover-index"),
        pytest.param(FRAME.set_index("time").rename_axis(None), id="unnamed-times"),
        pytest.param(FRAME.set_index(["host", "time"]), id="two-levels"),
        pytest.param(FRAME.drop(columns="time").set_axis(pd.RangeIndex(10, 40, 10, name="time")), id="range-of-times"),
    ],
)
def test_each_kind_of_index_gives_the_same_rows(node, database, frame):
    node.write_columns(database, frame, layout=CPU, timeout=TIMEOUT)
    assert [(*row.key, row.value) for row in node.read(database)] == [
        (10, "cpu,host=a", "cores", "8"),
        (20, "cpu", "note", '"x"'),
        (30, "cpu,host=a", "cores", "2"),
    ]


def test_a_frame_comes_back_with_its_gaps(node, database):
    layout = TableLayout("cpu", ["host"], {"cores": pa.int64(), "note": pa.string()})
    node.write_columns(database, FRAME, layout=layout, timeout=TIMEOUT)
    read = pd.DataFrame.from_arrow(node.read_columns(database, 0, 100, layout=layout))
    pd.testing.assert_frame_equal(read, FRAME.astype({"host": "str"}))


@pytest.mark.parametrize("columns", [{"note": [1, "x", None]}, {"time": FRAME["time"].shift()}])
def test_mixed_objects_and_missing_times_are_refused(node, database, columns):
    [name] = columns
    with pytest.raises(PointsRefused, match=f"column '?{name}"):
        node.write_columns(database, FRAME.assign(**columns), layout=CPU, timeout=TIMEOUT)
    assert list(node.read(database)) == []


def test_a_timestamp_as_a_bound_keeps_its_nanoseconds(node, database):
    node.write_columns(database, FRAME, layout=CPU, timeout=TIMEOUT)
    _, second, third = FRAME["time"]
    assert [row.time for row in node.read(database, second, third.tz_convert("UTC+01:00"))] == [20]
    node.delete(database, second, selection=Selection(), timeout=TIMEOUT)
    assert [row.time for row in node.read(database, pd.Timestamp(-1, tz="UTC"))] == [10]


def test_a_timedelta_keeps_its_nanoseconds(node):
    duration = pd.Timedelta(days=1, nanoseconds=1)
    assert node.store.create_database("exact", duration=duration).default_policy.duration == duration.value


@pytest.mark.parametrize(
    "time", [pd.NaT, pd.Timestamp(5), np.datetime64(5, "ns"), pd.Timestamp("3000-01-01", tz="UTC")]
)
def test_a_time_without_a_zone_or_out_of_range_is_refused(node, database, time):
    with pytest.raises(InvalidTime):
        node.delete(database, time, selection=Selection())
    with pytest.raises(PointsRefused):
        node.write(database, [DataPoint(time, "cpu", {}, {"load": "1"})])


@pytest.mark.parametrize("duration", [pd.NaT, np.timedelta64(7200, "s"), np.timedelta64(1, "Y")])
def test_other_durations_are_refused(node, duration):
    with pytest.raises(InvalidDuration):
        node.store.create_database("other", duration=duration)


def test_a_long_frame_is_written_while_executors_refuse_work(node, database, monkeypatch):
    """They do once the main thread has returned. pyarrow would take one for many rows, if it has several cores."""
    monkeypatch.setattr("concurrent.futures.thread._shutdown", True)
    monkeypatch.setattr("pyarrow.cpu_count", lambda: 2)
    frame = pd.DataFrame({"time": pd.to_datetime(np.arange(1000), unit="ns", utc=True), "host": "a", "load": 0.5})
    node.write_columns(database, frame, layout=CPU, timeout=TIMEOUT)
    assert len(list(node.read(database))) == 1000
