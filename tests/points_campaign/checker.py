"""Judges a cluster by the writers' logs, etcd, the shards' files, and the answers to reads and counts."""

import threading
import time
from contextlib import suppress

from etcdmeta import errors
from etcdmeta.demo.census import count_points, read_logs
from etcdmeta.demo.shard_files import UNREADABLE, find_shard_paths, read_shard_file
from etcdmeta.model.states import OwnerStatus
from tests.points_campaign.answers import AnswerChecker
from tests.points_campaign.clients import DATABASE, NodeClient, Outcome
from tests.points_campaign.questions import Count, Selection, parse_point
from tests.points_campaign.remains import find_values, list_files
from tests.points_campaign.writers import log_of_sent


class Checker(AnswerChecker):
    def __init__(self, store, logs, folders, availability=None):
        super().__init__(availability)
        self.store, self.logs, self.folders = store, logs, folders
        self.files_lock = threading.Lock()
        """Hold it to add an `Injury` and damage the file: closing a file drops this process's SQLite locks on it."""

    def list_acknowledged(self):
        return read_logs(self.logs)

    def list_sent(self):
        return read_logs(map(log_of_sent, self.logs))

    def check_running(self):
        """During faults: what cannot be read now is left to a later check."""
        try:
            self._check_disks(lock_timeout=0.2)
        except (errors.Unavailable, errors.WaitTimedOut):
            self.figures["checks without etcd"] += 1

    def check_at_rest(self, clients=()):
        """Each of the ``clients`` must answer a read, and each node also a selection and a count."""
        census = self._check_disks(lock_timeout=30)
        if not census.lost and (census.unread or not census.acknowledged):
            self.findings.append(f"the last count proves nothing: {census}")
        for client in clients:
            answers = {"read": self.check_read(client, timeout=60)}
            if isinstance(client, NodeClient):
                answers["selection"] = self.check_selection(client, Selection(field="n"), timeout=60)
                answers["count"] = self.check_count(client, Count(), timeout=60)
            for kind, answer in answers.items():
                if answer.outcome is not Outcome.OK:
                    self.findings.append(f"{client.name} refuses a {kind} at rest: {answer.text}")

    def find_remains(self):
        """Names each file of an owner that still has a deleted value. Owners erase in the background."""
        deleted = {parse_point(point).number: point for point in self.fates.list_deleted(before=time.monotonic())}
        snapshot = self.store.read_consistent()
        copies = [(folder, shard) for node, folder in self.folders.items() for _, shard, _ in snapshot.shards_of(node)]
        with self.files_lock:
            return [
                f"{path} has {len(values):,} deleted values, such as: {deleted[min(values)]}"
                for folder, shard in copies
                for path in list_files(folder, shard.id)
                if (values := find_values(path) & deleted.keys())
            ]

    def _check_disks(self, lock_timeout):
        with self.files_lock:
            injuries = self.list_injuries_since(time.monotonic())
            damaged = {injury.copy for injury in injuries}
            census = count_points(
                self.store, DATABASE, self.logs, self.folders, lock_timeout=lock_timeout, damaged=damaged
            )
            stored = census.stored | self._read_other_files(damaged | census.stored.keys(), lock_timeout)
        released = self.fates.list_released()
        census.missing = {copy: lost for copy, points in census.missing.items() if (lost := points - released)}
        for copy in [copy for copy in census.missing if any(injury.excuses_copy(*copy) for injury in injuries)]:
            self.figures["excused copies"] += 1
            del census.missing[copy]
        self.figures.update(checks=1, files=census.copies, unread=len(census.unread))
        self.figures["missing"] = max(self.figures["missing"], census.lost)
        if census.lost:
            self.findings.append(f"generation {census.generation}: {census}")
        sent = self.list_sent()
        for (shard_id, node_id), points in sorted(stored.items()):
            self._check_sent(points - sent, f"the file of shard {shard_id} on node {node_id}")
        return census

    def _read_other_files(self, skipped, lock_timeout):
        """Damage must not reach the target of a copy, a failed owner or a former one either."""
        stored = {}
        for node_id, folder in self.folders.items():
            for shard_id, path in find_shard_paths(folder).items():
                if (copy := (shard_id, node_id)) not in skipped:
                    with suppress(*UNREADABLE):
                        stored[copy] = read_shard_file(path, lock_timeout)
        return stored


def find_unsettled(snapshot):
    """Why the cluster is not OK and at rest."""
    found = [f"node {node.id} is down" for node in snapshot.nodes() if snapshot.is_live(node.id) is False]
    found += [f"plan {plan.id} is {plan.state} {plan.note}".strip() for plan in snapshot.plans() if plan.is_active]
    policy = snapshot.policy(DATABASE)
    for shard in (shard for group in policy.groups() for shard in group.shards):
        are_ok = all(owner.status == OwnerStatus.ACTIVE and not owner.damage for owner in shard.owners)
        if len(shard.owners) < policy.replicas or not are_ok:
            owners = ", ".join(f"n{o.node_id} {o.status} {o.damage or o.reason}".strip() for o in shard.owners)
            found.append(f"shard {shard.id} has {owners}")
    return found
