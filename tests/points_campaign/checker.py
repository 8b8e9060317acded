"""Judges a cluster by the writers' logs, etcd, the shards' files, and the answers to reads and counts."""

import json
import threading
import time
from collections import Counter
from contextlib import suppress
from http import HTTPStatus

from etcdmeta import errors
from etcdmeta.demo.census import count_points, read_logs
from etcdmeta.demo.shard_files import UNREADABLE, find_shard_paths, read_shard_file
from etcdmeta.model.states import OwnerStatus
from tests.points_campaign.availability import Availability
from tests.points_campaign.clients import DATABASE, NodeClient, Outcome
from tests.points_campaign.fates import Fates
from tests.points_campaign.questions import Count, Selection, find_wrong_groups, parse_point
from tests.points_campaign.remains import find_values, list_files
from tests.points_campaign.writers import log_of_sent

READ_TIMEOUT_SECONDS = 10.0


class Checker:
    """A finding stays, even if a later copy fills the hole."""

    def __init__(self, store, logs, folders, availability=None):
        self.store, self.logs, self.folders = store, logs, folders
        self.availability = availability or Availability()
        self.findings = []
        self.figures = Counter()
        self.injuries = []
        self.fates = Fates()
        self.files_lock = threading.Lock()
        """Hold it to add an `Injury` and damage the file: closing a file drops this process's SQLite locks on it."""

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

    def find_unanswered(self):
        """Call it when the faults end. Nodes that refuse everything would break no other rule."""
        return [
            f"no {kind} were answered during the faults" for kind in ("selections", "counts") if not self.figures[kind]
        ]

    def find_idle_deletions(self):
        """Like `find_unanswered`, for a round with the lane ``delete``."""
        if not self.fates.list_deleted(before=time.monotonic()):
            return ["no deletion of a point was acknowledged"]
        if not self.figures["points on deleted keys"]:
            return ["no write to a deleted key was acknowledged"]
        return []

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
        sent = self._read_sent()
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

    def check_read(self, client, dice=None, timeout=READ_TIMEOUT_SECONDS):
        """Reads all points through a client, or with ``dice`` those of some time range. The read may be refused."""
        began, expected, span = time.monotonic(), read_logs(self.logs), None
        if dice is not None and expected:
            span = start, end = sorted(dice.choices([_time_of(point) for point in expected], k=2))
            expected = {point for point in expected if start <= _time_of(point) < end}
        asked_at = time.time()
        answer = client.read(span, timeout)
        self.availability.record(client, answer, asked_at, is_write=False)
        self.figures["reads" if answer.outcome is Outcome.OK else "refused reads"] += 1
        if answer.outcome is Outcome.OK:
            name = f"a read of {span or 'all times'} through {client.name}"
            self.judge_read(name, answer.text.splitlines(), expected, began)
        return answer

    def check_selection(self, client, selection, timeout=READ_TIMEOUT_SECONDS):
        began, expected = time.monotonic(), selection.filter(read_logs(self.logs))
        name = f"a read of {selection.parameters} through {client.name}"
        answer = client.get("/read", selection.parameters, timeout)
        self.record_answer("selections", name, answer)
        if answer.outcome is Outcome.OK:
            lines = answer.text.splitlines()
            self.judge_read(name, lines, expected, began)
            valid = self._read_sent().intersection(lines)
            if others := valid - selection.filter(valid):
                self.findings.append(f"{name} has {len(others):,} points that are not selected, such as: {min(others)}")
        return answer

    def check_count(self, client, count, timeout=READ_TIMEOUT_SECONDS):
        began, expected = time.monotonic(), read_logs(self.logs)
        name = f"a count of {count.parameters} through {client.name}"
        answer = client.get("/aggregate", count.parameters, timeout)
        self.record_answer("counts", name, answer)
        if answer.outcome is Outcome.OK:
            required = expected - self.fates.list_released() - self._find_excused(expected, began)
            bounds = count.find_bounds(required, self._read_sent() - self._find_forbidden(began))
            self.figures["counted points"] += sum(each.min_count for each in bounds.values())
            exact = [each for each in bounds.values() if each.min_count == each.max_count]
            self.figures["exactly counted points"] += sum(each.min_count for each in exact)
            if wrong := list(find_wrong_groups(json.loads(answer.text), bounds)):
                self.findings.append(f"{name} has {len(wrong):,} wrong groups, such as: {min(wrong)}")
        return answer

    def record_answer(self, kind, name, answer):
        self.figures[kind if answer.outcome is Outcome.OK else f"refused {kind}"] += 1
        if answer.status not in (None, HTTPStatus.SERVICE_UNAVAILABLE):
            self.findings.append(f"{name} is valid, but gets a refusal that no client would retry: {answer.text}")

    def judge_read(self, name, lines, expected, began):
        """``expected``: what was acknowledged at ``began``, when the read began."""
        found, sent = set(lines), self._read_sent()
        self._check_sent(found - sent, name)
        keys = Counter(parse_point(line).key for line in lines if line in sent)
        if repeated := [key for key, count in keys.items() if count > 1]:
            self.findings.append(f"{name} has {len(repeated):,} keys more than once, such as: {min(repeated)}")
        if returned := found & self._find_forbidden(began):
            self.findings.append(f"{name} has {len(returned):,} deleted points, such as: {min(returned)}")
        lacking = expected - found - self.fates.list_released()
        excused = self._find_excused(lacking, began)
        self.figures["excused reads"] += bool(excused)
        if lacking := lacking - excused:
            self.findings.append(f"{name} lacks {len(lacking):,} acknowledged points, such as: {min(lacking)}")

    def _find_forbidden(self, began):
        deleted = self.fates.list_deleted(before=began)
        return deleted - self._find_excused(deleted, began)

    def _find_excused(self, points, began):
        return set().union(*(injury.find_excused(points) for injury in self.list_injuries_since(began)))

    def list_injuries_since(self, moment):
        return [injury for injury in self.injuries if injury.ended_at >= moment]

    def _read_sent(self):
        """Call it after reading the points, because the writers continue."""
        return read_logs(map(log_of_sent, self.logs))

    def _check_sent(self, invented, where):
        """No point is sent twice, so a wrong value is a point that nobody has sent, too."""
        if invented:
            self.figures["wrong"] += len(invented)
            self.findings.append(f"{where} has {len(invented):,} points that nobody sent, such as: {min(invented)!r}")


def _time_of(point):
    return int(point.rpartition(" ")[2])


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
