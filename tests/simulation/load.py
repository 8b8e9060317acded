"""The writers and the readers."""

import itertools
import math
import time
from contextlib import contextmanager
from functools import partial

from etcdmeta.model.durations import DAY, MICROSECOND
from tests.points_campaign.clients import Outcome
from tests.points_campaign.deletions import Deletion
from tests.points_campaign.questions import Selection, draw_count, draw_selection, parse_point
from tests.simulation.digests import HISTORY
from tests.simulation.listings import draw_listing
from tests.simulation.probes import require
from tests.simulation.world.storage import REFUSED_MEASUREMENT
from tests.simulation.world.threads import spawn

_AGES = (0, 0, DAY)
_COLD_AGE = 2 * DAY
"""Few later writes mark the owners of these shards, so an ordinary catch-up seldom hides a faulty healing."""
_HOSTS = 12
_TIMEOUTS = (0.5, 2, 10)
"""With the shorter ones, even a short fault outlasts a write."""
_DELETED_MEASUREMENT = "dropped"


class Load:
    def __init__(self, stage, clients, replicas):
        self._replicas = replicas
        self._most_copies = replicas if replicas == 1 else math.inf
        self._used_times = set()
        self._has_deletion = False
        self._stage, self._checker, self._clients = stage, stage.checker, clients
        self._values = itertools.count(100)

    def fill_shards(self, dice):
        ages = [age + dice.randrange(HISTORY) for age in (0, DAY, _COLD_AGE) for _ in range(7)]
        points = [point for age in ages for point in self._make_points(1, age, dice)]
        # A page can then end between two rows of the same time.
        points += [
            f"cpu,host={host} n={next(self._values)}i {parse_point(point).time}" for point in points for host in "ab"
        ]
        self._write(self._clients[0], points)

    def keep_writing(self, seconds, dice):
        """A write does not wait for the one before. This continues after the faults."""
        while True:
            spawn("writer", self.write_through, dice.choice(self._clients), dice)
            time.sleep(seconds)

    @contextmanager
    def avoiding(self, node):
        """During the block, no request begins at this node, unless its caller chooses the client.

        Nor does a write ask for that node's copy. It would fail, and the history would rightly keep reporting that.
        """
        clients, most_copies = self._clients, self._most_copies
        self._clients = [client for client in clients if client.node is not node]
        self._most_copies = max(1, self._replicas - 1)
        yield
        self._clients, self._most_copies = clients, most_copies

    def find_failed_requests(self, copy, client, dice):
        """Writes to that shard with the default ``min_copies``, reads it, and yields a text for each failure."""
        if not self.write_beside(copy, dice, client, min_copies=None):
            yield f"a write to shard {copy.shard_id} through {client.name} fails"
        if not self.read_from(copy, dice, client):
            yield f"a read of shard {copy.shard_id} through {client.name} fails"

    def write_through(self, client, dice, **options):
        """Returns whether the write was acknowledged."""
        ages = dice.choices(_AGES, k=dice.randint(1, 2))
        points = [point for age in ages for point in self._make_points(1, age, dice)]
        return self._write(client, points, min_copies=self._choose_min_copies(dice), **options)

    def _choose_min_copies(self, dice):
        if self._checker.min_copies is None:
            return None
        named = dice.choice((1, 1, 1, None, 2, self._replicas))
        return named and min(named, self._most_copies)

    def write_in_crowd(self, _copy, dice):
        """Many small writes reach one or two nodes together, so that coordinators and owners batch them."""
        clients, writers = dice.sample(self._clients, dice.randint(1, 2)), dice.randint(5, 10)
        self._delete_once(clients[0])
        self._stage.count("small writers", f"{writers} through {' and '.join(client.name for client in clients)}")
        trouble = dice.choice((self._write_and_hang_up, self._write_invalid, self._write_refused, self._write_deleted))
        timeout = dice.choice(_TIMEOUTS)  # Only writes with similar ones are batched.
        for write in dice.choices((self.write_through, trouble), weights=(3, 1), k=writers):
            spawn("writer", partial(write, timeout=timeout), dice.choice(clients), dice)
            time.sleep(dice.uniform(0, 0.001))

    def write_partly_covered(self, dice):
        client = dice.choice(self._clients)
        self._delete_once(client)
        self._write_deleted(client, dice)

    def _delete_once(self, client):
        if not self._has_deletion:
            self._has_deletion = True
            client.delete(Deletion("", Selection(_DELETED_MEASUREMENT)))

    def write_to(self, copy, dice):
        """Like `write_beside`, with random options. Some writers hang up."""
        options = {"min_copies": self._choose_min_copies(dice), "timeout": dice.choice(_TIMEOUTS)}
        if dice.random() < 0.2:
            options["hang_up_after"] = dice.choice((0.02, 0.2)) * dice.random()
        self.write_beside(copy, dice, **options)

    def write_beside(self, copy, dice, client=None, **options):
        """Writes to that shard, beside one of its points. Returns False if that has failed."""
        neighbours = sorted(point for point in self._checker.list_required(copy.shard_id) if point.startswith("cpu,"))
        if not neighbours:
            return True
        neighbour = parse_point(dice.choice(neighbours))
        point = self._make_point(neighbour.host, neighbour.time)
        return self._write(client or dice.choice(self._clients), [point], **options)

    def read_from(self, copy, dice, client=None):
        """Reads the times of that shard. Returns False if that has failed."""
        times = [key.time for node in self._stage.nodes for key in node.copy(copy.shard_id).rows]
        if not times:
            return True
        selection = Selection(start=min(times), end=max(times) + 1)
        return self._checker.check_selection(client or dice.choice(self._clients), selection).outcome is Outcome.OK

    def write_late(self, scans, dice):
        """Writes beside an earlier point: mostly into a window that a node is just reading for its digest."""
        key = scans.wait_for_next(timeout=5) if dice.random() < 0.6 else None
        if key is not None and key.series.startswith("cpu,host="):
            point = self._make_point(key.series.removeprefix("cpu,host="), key.time + 1)
        elif earlier := sorted(point for point in self._checker.list_acknowledged() if point.startswith("cpu,")):
            neighbour = parse_point(dice.choice(earlier))
            point = self._make_point(neighbour.host, neighbour.time)
        else:
            return
        spawn("writer", self._write, dice.choice(self._clients), [point])

    def read(self, dice):
        checker, client = self._checker, dice.choice(self._clients)
        match dice.choice(("read", "select", "count", "list", "find")):
            case "read":
                checker.check_read(client, dice.choice((dice, None)))
            case "select":
                checker.check_selection(client, draw_selection(checker.list_acknowledged(), dice))
            case "count":
                checker.check_count(client, draw_count(checker.list_acknowledged(), dice))
            case "list":
                checker.check_listing(client, draw_listing(draw_selection(checker.list_acknowledged(), dice), dice))
            case "find":
                checker.check_edge(client, self._draw_search(dice), dice.choice(("first", "last")))

    def _draw_search(self, dice):
        """Most series are in every group. A search must go on only if its range has an empty part of a group."""
        selection = draw_selection(self._checker.list_acknowledged(), dice)
        if dice.random() < 0.3:
            return selection
        at = time.time_ns() - dice.choice((DAY, _COLD_AGE))
        return selection._replace(start=at - dice.randrange(DAY), end=at + dice.randrange(DAY))

    def _write(self, client, points, **options):
        began = time.time_ns()
        answer = self._checker.offer(client, points, on_part=self._checker.expect, **options)
        self._checker.record_answer("new points", f"a write through {client.name}", answer)
        if answer.outcome is Outcome.OK:
            self._checker.expect(points)
        if not any(node.clock.was_set for node in self._stage.nodes):
            self._check_versions(points, began)
        return answer.outcome is Outcome.OK

    def _check_versions(self, points, began):
        """With an earlier version, a point would lose to an earlier one whose writer has brought its own."""
        shards = [rows for node in self._stage.nodes for rows in node.stored.rows.values()]
        for point in points:
            key = parse_point(point).key
            is_current = all(rows[key].version >= began - MICROSECOND for rows in shards if key in rows)
            require(is_current, f"a point has a version from before its write: {point}")

    def _write_and_hang_up(self, client, dice, **options):
        self._write(client, self._make_points(1, 0, dice), hang_up_after=dice.uniform(0, 0.1), **options)

    def _write_invalid(self, client, dice, **options):
        """The checker does not learn of the valid point, so it reports any disk or answer that has it."""
        (valid,) = self._make_points(1, 0, dice)
        with_unsorted_tags = valid.replace("cpu,", "cpu,zone=a,")
        if client.write(f"{valid}\n{with_unsorted_tags}", **options).outcome is Outcome.OK:
            self._checker.findings.append(f"{client.name} has acknowledged an invalid point: {with_unsorted_tags}")

    def _write_refused(self, client, dice, **options):
        (point,) = self._make_points(1, 0, dice)
        answer = client.write(point.replace("cpu", REFUSED_MEASUREMENT), **options)
        require(answer.outcome is not Outcome.OK, f"{client.name} has acknowledged a refused point: {point}")

    def _write_deleted(self, client, dice, **options):
        """A tombstone covers the version of one point. The other one must not suffer from that."""
        (point,) = self._make_points(1, dice.choice(_AGES), dice)
        points = [point, point.replace("cpu", _DELETED_MEASUREMENT)]

        def expect(acknowledged):
            self._checker.expect({point}.intersection(acknowledged))

        self._checker.offer(client.with_clock_error(-DAY), points, on_part=expect, **options)

    def _make_points(self, count, age, dice):
        at = time.time_ns() - age
        return [self._make_point(f"h{dice.randrange(_HOSTS)}", at) for _ in range(count)]

    def _make_point(self, host, at):
        """It overwrites no other."""
        while at in self._used_times:
            at += 1
        self._used_times.add(at)
        return f"cpu,host={host} n={next(self._values)}i {at}"
