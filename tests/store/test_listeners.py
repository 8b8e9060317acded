"""What a new listener gets."""

from __future__ import annotations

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
