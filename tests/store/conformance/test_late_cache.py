"""While the cache is late, an error still says truly whether the change has happened."""

import threading
from contextlib import contextmanager

import pytest
from pydantic import RootModel

from etcdmeta import admin, errors
from etcdmeta.store.importer import abort_import
from tests.store.conftest import runs_on
from tests.store.worlds import create_nodes

SHORT = 0.2
CHANGES = {
    "update_record": lambda store: store.update_record("r", lambda count: count + 1),
    "set_record": lambda store: store.set_record("r", RootModel[int](2), if_version=1),
    "start_plan": lambda store: store.start_plan(1),
    "acquire_lease": lambda store: store.acquire_lease("lease", "me"),
    "query": lambda store: store.query("DROP SHARD 1"),
    "abort_import": abort_import,
    "drain": lambda store: admin.drain(store, 1),
    "replace": lambda store: admin.replace(store, 1, 2),
    "remove": lambda store: admin.remove(store, 1),
    "run_plan": lambda store: admin.run_plan(store, 1),
    "start_maintenance": lambda store: admin.start_maintenance(store, 1),
    "verify_shards": admin.verify_shards,
    "merge": admin.merge,
}


@contextmanager
def frozen_cache(store):
    """etcd answers the store, but nothing reaches its cache."""
    cache, thawed = store._cache, threading.Event()
    handle = cache._handle

    def handle_later(event):
        thawed.wait()
        handle(event)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cache, "_handle", handle_later)
        patch.setattr(cache, "report_late_watch", lambda: None)
        patch.setattr(cache.waiters, "_on_late", lambda: None)
        patch.setattr(store.internal, "_timeout", SHORT)
        try:
            yield
        finally:
            thawed.set()


@runs_on("etcd")
def test_a_read_that_times_out_before_the_commit_says_that_nothing_was_changed(world):
    store, other, raised = world.open(), world.open(), {}
    with frozen_cache(store):
        create_nodes(other)
        other.set_record("r", 1)
        generation = world.generation()
        for name, change in CHANGES.items():
            with pytest.raises(errors.EtcdMetaError) as caught:
                change(store)
            raised[name] = caught.type
    assert raised == dict.fromkeys(CHANGES, errors.Unavailable)
    assert world.generation() == generation


@runs_on("local")
def test_a_committed_change_is_not_reported_as_too_stale(world):
    """`TooStale` is a kind of `Unavailable`, which says that nothing was changed."""
    store = world.open(max_age=0)
    store.init_cluster()
    assert store.create_database("metrics").name == "metrics"
    with pytest.raises(errors.TooStale):
        store.snapshot()
