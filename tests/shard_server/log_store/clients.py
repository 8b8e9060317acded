"""Clients that write and search all the time, and the checks that nothing acknowledged is missing."""

import itertools
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPException
from urllib.error import HTTPError

from etcdmeta.errors import ShardDamaged
from tests.rigs.waiting import wait_until

WEEK = 7 * 24 * 3600 * 10**9
START = 1_578_268_800 * 10**9
"""It is so long ago that no service creates further shard groups."""
SEARCHED_NUMBERS = 5000
"""The engine limits its answers, so a search covers only so many writes."""
FIRST_NUMBERS = 3000
"""With these, each shard has several parts and pages."""


@contextmanager
def tolerating_outages():
    """A node may be down or unavailable. Any other answer would make a client give its entries up."""
    try:
        yield
    except HTTPError as error:
        with error:
            if error.code != 503:
                raise AssertionError(f"a node has answered {error.code}: {error.read()}") from None
    except (OSError, HTTPException):
        pass


def make_row(week, number):
    return (START + week * WEEK + number, f"host-{number % 7}", f"line {week}/{number};")


class Clients:
    """Each writes through all nodes in turn. Now and then it requires that a search fails or is complete.

    ``pause``: the seconds between two writes of a client.
    """

    def __init__(self, cluster, pause=0.02):
        self.acknowledged, self.searches = set(), 0
        self._cluster, self._pause = cluster, pause
        self._numbers, self._weeks = itertools.count(FIRST_NUMBERS), []
        self._locks = [threading.Lock() for _ in range(2)]
        self._is_ending = threading.Event()
        self._running = []

    def _make_rows(self, number):
        return [make_row(week, number) for week in self._weeks]

    def add_week(self, week=None):
        """Fills a new shard group. From now on, each write also has a row for it.

        ``week`` counts from `START`. By default it is the next one.
        """
        week = len(self._weeks) if week is None else week
        rows = [make_row(week, number) for number in range(FIRST_NUMBERS)]
        with self.paused():
            self._cluster.nodes[0].write(rows)
            self.acknowledged.update(rows)
            self._weeks.append(week)

    @contextmanager
    def running(self):
        with ThreadPoolExecutor() as threads:
            self._running = [threads.submit(self._run, lock) for lock in self._locks]
            try:
                yield
            finally:
                self._is_ending.set()
        self._raise_findings()

    def _run(self, lock):
        for node in itertools.cycle(self._cluster.nodes):
            if self._is_ending.wait(self._pause):
                return
            number = next(self._numbers)
            with lock, tolerating_outages():
                node.write(self._make_rows(number))
                self.acknowledged.update(self._make_rows(number))
                if number % 20 == 0:
                    self._require_complete_search(node, max(0, number - 500), number + 1)
                    self.searches += 1

    def _raise_findings(self):
        for client in self._running:
            if client.done():
                client.result()

    @contextmanager
    def paused(self):
        with self._locks[0], self._locks[1]:
            yield

    def wait_for_writes(self, count):
        goal = len(self.acknowledged) + count * len(self._weeks)
        wait_until(lambda: self._raise_findings() or len(self.acknowledged) >= goal)

    def wait_for_more(self):
        """Waits for so many writes that each shard has had some, and for a search."""
        searches = self.searches
        self.wait_for_writes(30)
        wait_until(lambda: self._raise_findings() or self.searches > searches)

    # --- The checks

    def _require_complete_search(self, node, first, end):
        rows = {row for number in range(first, end) for row in self._make_rows(number)}
        required = {row for row in rows if row in self.acknowledged}
        found = set()
        for week in self._weeks:
            found |= node.search(START + week * WEEK + first, START + week * WEEK + end)
        require_rows(f"a search through {node}", found, required, allowed=rows)

    def search_everything(self, node):
        for first in range(0, next(self._numbers), SEARCHED_NUMBERS):
            self._require_complete_search(node, first, first + SEARCHED_NUMBERS)

    def sort_by_shard(self):
        snapshot, rows_of = self._cluster.store.read_consistent(), defaultdict(set)
        for time, source, line in self.acknowledged.copy():
            rows_of[snapshot.route("logs", "", time, series=source).shard.id].add((time, source, line))
        return rows_of

    def has_all_rows(self, node):
        """Files that a pull is changing may seem damaged."""
        with self.paused(), suppress(ShardDamaged):
            owned = (shard.id for shard in self._cluster.shards() if shard.owner(node.id))
            return all(self.sort_by_shard()[shard_id] <= node.read_files(shard_id) for shard_id in owned)
        return False

    def require_healed(self):
        """Waits until each owner serves. Then it must have every acknowledged row, and each node must find them all."""

        def is_healed():
            self._raise_findings()
            with self.paused(), suppress(ShardDamaged), tolerating_outages():
                for node in self._cluster.nodes:
                    self.search_everything(node)  # Only so does a node notice damage inside a file.
                return self._check_files()
            return False

        wait_until(self._have_intact_copies, self._describe)
        wait_until(is_healed, self._describe)

    def _have_intact_copies(self):
        return all(owner.has_intact_copy for shard in self._cluster.shards() for owner in shard.owners)

    def _check_files(self):
        """Returns False if the owners have not served throughout."""
        shards = self._cluster.shards()
        if not self._have_intact_copies():
            return False
        files = [
            (shard, node, node.read_files(shard.id)) for shard in shards for node in self._cluster.owners(shard.id)
        ]
        if shards != self._cluster.shards():
            return False
        sent = {row for number in range(next(self._numbers)) for row in self._make_rows(number)}
        rows_of = self.sort_by_shard()
        for shard, node, found in files:
            require_rows(f"shard {shard.id} on {node}", found, rows_of[shard.id], allowed=sent)
        return True

    def _describe(self):
        return self._cluster.run("shard status").text


def require_rows(subject, found, required, allowed):
    missing, unknown = required - found, found - allowed
    assert not missing, f"{subject} lacks {len(missing)} acknowledged rows, such as {min(missing)}"
    assert not unknown, f"{subject} has {len(unknown)} rows that nobody has sent, such as {next(iter(unknown))}"
