import pytest

from tests.replication.database import Database
from tests.store.worlds import etcd_world, etcd_world_behind_agent


@pytest.fixture
def db(request, etcd_cluster, etcd_prefix, tmp_path):
    """On real etcd. With the parameter "asyncio through an agent", only an agent reaches it."""
    is_async = getattr(request, "param", "threads") != "threads"
    make_world = etcd_world_behind_agent if is_async else etcd_world
    with Database(make_world(etcd_cluster, etcd_prefix), tmp_path, is_async=is_async) as database:
        yield database
