"""Each way into the library refuses seconds that are not a number, before it changes anything."""

from datetime import timedelta
from functools import partial

import pyarrow as pa
import pytest

from etcdmeta import AsyncMetaStore, MetaStore, admin
from etcdmeta.agent import AgentConfig
from etcdmeta.errors import InvalidInput
from etcdmeta.node import Selection
from etcdmeta.replication import Gate, Router
from tests.rigs.nodes import shared_rig

TABLE = pa.table({"series": ["cpu"], "field": ["v"], "time": [1], "value": ["1"]})
CALLS = {
    "write": lambda node: partial(node.write, "metrics", []),
    "write_columns": lambda node: partial(node.write_columns, "metrics", TABLE),
    "query": lambda node: partial(node.query, "metrics", b""),
    "list_series": lambda node: partial(node.list_series, "metrics"),
    "delete": lambda node: partial(node.delete, "metrics", selection=Selection()),
    "open": lambda _: partial(MetaStore.open, "local://", wait=False),
    "max_age": lambda _: lambda timeout: MetaStore.open("local://", max_age=timeout),
    "reconnect_delay": lambda _: lambda timeout: MetaStore.open("local://", reconnect_delay=timeout),
    "changes": lambda node: node.store.changes,
    "async changes": lambda node: AsyncMetaStore(node.store).changes,
    "config": lambda _: partial(AgentConfig, endpoints=("localhost:1",)),
    "router": lambda node: lambda timeout: Router(node.store, print, send_timeout=timeout),
    "gate": lambda node: partial(Gate, node.store, 1, node.config.data_dir / "other-gate", shard_exists=bool),
    "drain": lambda node: partial(admin.drain, node.store, 1),
    "health": lambda node: partial(admin.health, node.store),
    "shard_status": lambda node: lambda timeout: admin.shard_status(node.store, max_age=timeout),
    "backup": lambda node: partial(admin.backup, node.store, node.config.data_dir / "backup"),
    "export": lambda node: partial(admin.export_document, node.store),
    "merge": lambda node: partial(admin.merge, node.store),
    "patience": lambda node: lambda timeout: admin.merge(node.store, patience=timeout),
    "ok_to_stop": lambda node: partial(admin.ok_to_stop, node.store, 1),
    "start": lambda node: node.start,
    "stop": lambda node: node.stop,
}


@pytest.fixture(scope="module")
def node(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        (node,) = site.start_nodes(1)
        node.store.create_database("metrics")
        yield node


@pytest.mark.parametrize("name", CALLS)
def test_the_error_names_the_value_and_the_way_out(node, name):
    for timeout in ("5s", timedelta(seconds=5)):
        with pytest.raises(InvalidInput, match="number") as caught:
            CALLS[name](node)(timeout=timeout)
        assert repr(timeout) in caught.value.message
        assert caught.value.remedy
    assert node.store.read_consistent().node(1).state == "joined"
