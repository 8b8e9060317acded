"""What a new listener gets."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.model.entities import Node
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.store.listeners import ChangeListeners
from tests.model.snapshots import SnapshotBuilder, apply_events


def test_new_listener_gets_the_difference_to_its_snapshot_and_later_changes() -> None:
    etcd, listeners = SnapshotBuilder(), ChangeListeners()
    snapshots = [etcd.build()]
    listeners.notify(snapshots[0], ())
    for host in ("a:1", "b:1", "c:1"):
        snapshot, changes = apply_events(
            snapshots[-1], etcd.put(keys.node(1), encode_record(Node(id=1, host=host))), etcd.put(keys.GENERATION, b"")
        )
        snapshots.append(snapshot)
        if host == "c:1":
            early = listeners.subscribe(snapshots[0])
            late = listeners.subscribe(snapshots[-2])
        listeners.notify(snapshot, changes)
    *missed, item = iter(early.poll, None)
    assert list(iter(late.poll, None)) == [item]
    assert [(change.kind, change.action, change.snapshot, change.joined) for change in missed] == [
        ("node", "created", snapshots[-2], True)
    ]
    assert repr(item) == repr(next(change for change in changes if not change.is_index))


def test_changes_since_a_snapshot_that_is_just_being_published(
    meta_store: MetaStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The difference to the snapshot before would report the new node as deleted."""
    listeners, streams = meta_store._cache.listeners, []
    notify = listeners.notify

    def notify_late(*arguments: Any) -> None:
        streams.append(pool.submit(meta_store.changes, meta_store.latest()))
        wait(streams, timeout=0.2)
        notify(*arguments)

    with ThreadPoolExecutor(1) as pool:
        monkeypatch.setattr(listeners, "notify", notify_late)
        meta_store.add_node("a:1")
        monkeypatch.undo()
    assert streams[-1].result().poll() is None


def test_waiting_in_vain_leaves_the_stream_open(etcd_store: MetaStore) -> None:
    etcd_store.init_cluster()
    with etcd_store.changes(since=etcd_store.snapshot()) as stream:
        assert stream.wait(0) is None
        etcd_store.add_node("a:1")
        change = stream.wait(60)
        assert (change.kind, change.action, change.joined) == ("node", "created", False)
    assert stream.wait(3600) is None


@pytest.mark.parametrize("timeout", ["1s", float("nan")])
def test_timeout_must_be_a_number(meta_store: MetaStore, timeout: Any) -> None:
    with meta_store.changes() as stream:
        for call in (stream.wait, meta_store.read_consistent, partial(meta_store.add_node, "a:1")):
            with pytest.raises(errors.InvalidInput, match="invalid timeout"):
                call(timeout=timeout)
    assert not list(meta_store.read_consistent().nodes())


def test_stream_ends_if_the_store_was_closed_just_before() -> None:
    listeners = ChangeListeners()
    listeners.close()
    assert listeners.subscribe(None).closed
