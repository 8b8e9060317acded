"""Both kinds of node behind the same calls: write numbers for times, and read their sums. A point counts as a KiB."""

import asyncio
import itertools
import json
from collections import Counter
from contextlib import suppress
from dataclasses import replace

from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import DataPoint
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.shard_server import Entry
from tests.node.test_columns import Columns
from tests.rigs.nodes import NodeRig
from tests.rigs.times import quick_size_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import FileEngine
from tests.shard_server.rig import ServerRig

KIB = 1024
TIMES = replace(quick_size_times(), send_timeout=TIMEOUT / 6)
"""A write must have the time to mark an owner that has lost etcd, and does not know a newer group."""


def name_host(at):
    """Neighbouring times get different series, and so reach all shards of a group."""
    return f"h{at % 7}"


class EchoStorage(Columns):
    """Answers a query with the rows themselves."""

    def answer_query(self, query):
        if query.shard_id is None:
            return query.rows
        rows = list(self.rows.get(query.shard_id, {}).values())
        return query.selection.filter(from_rows([row for row in rows if query.start <= row.time < query.end]))

    def shard_bytes(self, shard_id):
        return len(self.rows.get(shard_id, ())) * KIB

    def is_size_settled(self, _shard_id):
        return True


class SummingEngine(FileEngine):
    """An entry has a version and a number. For each time, a shard adds the number of its latest version to the sum."""

    def answer(self, shard_id, start, end, _request):
        entries = sorted((at, *json.loads(data)) for at, data in self.load(shard_id) if start <= at < end)
        return json.dumps(list({at: number for at, _, number in entries}.items())).encode()

    def export(self, shard_id):
        """The base class takes the drop of one shard during the export of another for a fault."""
        return [b"".join(self._read_lines(shard_id))]

    def size(self, shard_id):
        return self.shard_bytes(shard_id)

    def shard_bytes(self, shard_id):
        try:
            return len({at for at, _ in self.load(shard_id)}) * KIB
        except FileNotFoundError:
            return None

    def is_size_settled(self, _shard_id):
        return True


def add_up(pairs):
    sums = Counter()
    for at, number in pairs:
        sums[at] += int(number)
    return dict(sums)


class Sums:
    def read_when_available(self, node, database):
        """A read may fail after a restore, or if retention deletes a group meanwhile."""
        results = []

        def has_read():
            with suppress(ShardUnavailable):
                results.extend(self.read_in_each_way(node, database))
            return results

        wait_until(has_read, lambda: self.run("health").text)
        return results


class RowSums(Sums, NodeRig):
    def start_node(self, *, storage=EchoStorage, **options):
        node = self.make_node(storage=storage, times=TIMES, grace=0, verify_every=None, **options)
        node.start()
        return node

    def write(self, node, database, numbers, timeout=TIMEOUT):
        points = [DataPoint(at, "m", {"host": name_host(at)}, {"n": str(number)}) for at, number in numbers.items()]
        node.write(database, points, timeout=timeout)

    def query(self, node, database, *span, **options):
        batches = node.query(database, b"", *span, timeout=TIMEOUT, **options).to_batches()
        return add_up((row.time, row.value) for batch in batches for row in to_rows(batch))

    def read_in_each_way(self, node, database, *span):
        return [add_up((row.time, row.value) for row in node.read(database, *span)), self.query(node, database, *span)]


class EntrySums(Sums, ServerRig):
    _versions = itertools.count()

    def start_node(self, *, config=()):
        config = {"services": ("none",), **dict(config)}
        server = self.make_server(engine=SummingEngine, times=TIMES, config=config)
        server.start()
        return server

    def write(self, node, database, numbers, timeout=TIMEOUT):
        version = next(self._versions)
        entries = [Entry(at, name_host(at), json.dumps([version, number]).encode()) for at, number in numbers.items()]
        asyncio.run(node.write(database, "", entries, timeout=timeout))

    def read_in_each_way(self, node, database, start=MIN_TIME, end=MAX_TIME):
        answers = asyncio.run(node.query(database, "", start, end, b"", timeout=TIMEOUT))
        return [add_up(pair for answer in answers for pair in json.loads(answer))]
