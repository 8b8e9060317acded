"""`RestoreTracker`: what a follower knows about restores of etcd (failure mode F9, schemas/README.md).

1. Readers keep the old snapshot until all records of the restored etcd are listed.
2. The new snapshot is published with the difference to the old one. Its position gets another epoch, so that it
   cannot be mistaken for an earlier revision of the same history (`Snapshot.restores`).
3. Writes are refused until the cluster record has an epoch that supersedes the lost one. Another epoch alone is not
   enough: etcd may have been restored to the time before an earlier acceptance.
"""

from __future__ import annotations

from typing import NamedTuple

from etcdmeta.errors import ClusterRestored
from etcdmeta.model.epochs import KnownHistory, supersedes, unaccepted_restore
from etcdmeta.model.snapshot import Snapshot


class RestoreEvidence(NamedTuple):
    """The published snapshot, and what this process has seen of its cluster before restores."""

    snapshot: Snapshot
    lost: KnownHistory
    is_noticed: bool
    """Whether this process has itself noticed a restore of this cluster that is not accepted yet."""


class RestoreTracker:
    """Sets `Snapshot.restores` of a snapshot before it is published.

    A list arrives with the count of the agent that it is from, or with 0.
    """

    def __init__(self) -> None:
        self.before_restore: Snapshot | None = None
        """The last snapshot from before the latest restore, accepted or not."""
        self.last_good: Snapshot | None = None
        """The last snapshot from before the first restore that is not accepted yet. None if there is no such one."""
        self._lost: dict[int | None, KnownHistory] = {}
        """By cluster id, because another cluster may be created under the prefix of an emptied one."""
        self._counts: dict[int, int] = {}
        """The last `Snapshot.restores` of each epoch. Another restore into it must not repeat earlier positions."""

    def on_continued(self, old: Snapshot, new: Snapshot, *, listed: bool) -> None:
        """``new`` follows ``old`` in etcd's history."""
        if new.cluster is None:
            new.restores = old.restores
        elif old.cluster is None or new.cluster.epoch != old.cluster.epoch:
            self._remember(old)
            self.last_good = None
            new.restores = new.restores if listed else 0
        elif self.last_good is not None:
            new.restores = old.restores

    def on_broken(self, old: Snapshot, new: Snapshot) -> None:
        """etcd does not have ``old`` in its history. ``new`` is a list of what it has."""
        self.before_restore = old
        if old.cluster is None or new.cluster is None:  # there was no cluster, so nothing can be lost
            if new.cluster is None:
                new.restores = old.restores + 1
            return
        self._remember(old)
        last_good = self.last_good or old
        earlier = last_good.cluster
        if earlier is None or earlier.cluster_id != new.cluster.cluster_id:
            earlier = old.cluster
        if new.cluster.epoch not in self.evidence(new).lost.epochs and supersedes(new.cluster, earlier):
            self.last_good = None  # the restore was accepted before this process noticed it
        else:
            self.last_good = last_good
            epoch = new.cluster.epoch
            new.restores = self._counts[epoch] = max(old.restores, self._counts.get(epoch, 0)) + 1

    def problem(self, snapshot: Snapshot | None) -> ClusterRestored | None:
        """The error to report while this snapshot is published."""
        if (last_good := self.last_good) is not None:
            return restore_error(last_good)
        if snapshot is None or snapshot.cluster is None or not snapshot.has_unaccepted_restore:
            return None
        return unaccepted_restore(KnownHistory.of_record(snapshot.cluster).generation)

    def evidence(self, snapshot: Snapshot) -> RestoreEvidence:
        cluster_id = _cluster_id(snapshot)
        is_noticed = self.last_good is not None and _cluster_id(self.last_good) == cluster_id
        return RestoreEvidence(snapshot, self._lost.get(cluster_id, KnownHistory()), is_noticed)

    def _remember(self, snapshot: Snapshot) -> None:
        self._lost[_cluster_id(snapshot)] = self.evidence(snapshot).lost | KnownHistory.of(snapshot)


def _cluster_id(snapshot: Snapshot) -> int | None:
    return None if snapshot.cluster is None else snapshot.cluster.cluster_id


def restore_error(old: Snapshot) -> ClusterRestored:
    """The error to report from a restore until it is accepted. ``old``: the last snapshot from before the restore."""
    return ClusterRestored(
        f"etcd was restored from a backup and does not have revision {old.revision} (generation {old.generation}), "
        "which was published here",
        value=old.revision,
        rule="after a restore of etcd, writes are refused until the restore is accepted",
        remedy="`etcdmeta cluster recover` gets the lost changes back; `etcdmeta cluster accept-restore` gives them up",
    )
