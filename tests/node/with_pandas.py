"""Frames of pandas, through a real node. `.ci/run` copies this file to where it has installed the wheel and pandas."""

import pandas as pd
import pyarrow as pa
import pytest

from etcdmeta.agent import AgentConfig
from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import PointsRefused
from etcdmeta.node import DatabaseNode, TableLayout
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
