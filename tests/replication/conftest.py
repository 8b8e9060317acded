from contextlib import ExitStack

import pytest

from etcdmeta import MetaStore
from etcdmeta.testing.stores import serve_agent
from tests.replication.database import TIMEOUT, Database


@pytest.fixture
def db(request, etcd_cluster, etcd_prefix, tmp_path):
    """On real etcd. With the parameter "asyncio through an agent", only an agent reaches it."""
    is_async = getattr(request, "param", "threads") != "threads"
    with ExitStack() as stack:
        endpoints = etcd_cluster.endpoints
        if is_async:
            store = stack.enter_context(MetaStore.open(endpoints, cluster=etcd_prefix, timeout=TIMEOUT))
            store.init_cluster()
            endpoints = f"agent://{stack.enter_context(serve_agent(store)).address}"
        database = Database(endpoints, etcd_prefix, tmp_path, is_async=is_async)
        with database.resources:
            yield database
