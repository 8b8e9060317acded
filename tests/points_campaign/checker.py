"""Judges a cluster by the writers' logs, etcd and the SQLite files."""

from collections import Counter

from etcdmeta import errors
from etcdmeta.demo.census import count_points
from etcdmeta.model.states import OwnerStatus

DATABASE = "points"


class Checker:
    """A finding stays, even if a later copy fills the hole."""

    def __init__(self, store, logs, folders):
        self.store, self.logs, self.folders = store, logs, folders
        self.findings = []
        self.figures = Counter()

    def check_running(self):
        """During faults: what cannot be read now is left to a later check."""
        try:
            self._count(lock_timeout=0.2)
        except (errors.Unavailable, errors.WaitTimedOut):
            self.figures["checks without etcd"] += 1

    def check_at_rest(self):
        census = self._count(lock_timeout=30)
        if not census.lost and (census.unread or not census.acknowledged):
            self.findings.append(f"the last count proves nothing: {census}")

    def _count(self, lock_timeout):
        census = count_points(self.store, DATABASE, self.logs, self.folders, lock_timeout=lock_timeout)
        self.figures.update(checks=1, files=census.copies, unread=len(census.unread))
        self.figures["missing"] = max(self.figures["missing"], census.lost)
        if census.lost:
            self.findings.append(f"generation {census.generation}: {census}")
        return census


def find_unsettled(snapshot):
    """Why the cluster is not OK and at rest."""
    found = [f"node {node.id} is down" for node in snapshot.nodes() if snapshot.is_live(node.id) is False]
    found += [f"plan {plan.id} is {plan.state} {plan.note}".strip() for plan in snapshot.plans() if plan.is_active]
    policy = snapshot.policy(DATABASE)
    for shard in (shard for group in policy.groups() for shard in group.shards):
        if len(shard.owners) < policy.replicas or any(owner.status != OwnerStatus.ACTIVE for owner in shard.owners):
            owners = ", ".join(f"n{owner.node_id} {owner.status} {owner.reason}".strip() for owner in shard.owners)
            found.append(f"shard {shard.id} has {owners}")
    return found
