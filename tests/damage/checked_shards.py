"""A shard on reference nodes that knows every point that they have acknowledged, and checks reads and disks."""

from hashlib import shake_128
from itertools import pairwise

from etcdmeta.demo.shard_files import is_sqlite
from etcdmeta.node import DataPoint, Selection
from tests.damage import faults
from tests.damage.reference_node import read_remaining_values
from tests.rigs.nodes import NOW
from tests.rigs.waiting import TIMEOUT, wait_until

_SECOND = 10**9
VALUE_BYTES = 200
"""So few rows fill several pages of a file."""


def time_of(number):
    return NOW + number * _SECOND


class CheckedShard:
    """Creates a database with one shard. All nodes own it, so add the others later.

    ``acknowledged``: the newest value of each row, by its key.
    """

    def __init__(self, cluster, database):
        cluster.store.create_database(database, replicas=len(cluster.nodes))
        (shard,) = cluster.store.create_shard_group(database, "", NOW).shards
        self.id = shard.id
        self.database = database
        self.acknowledged = {}
        self._written = set()
        self._deleted = set()
        self._writes = 0
        self._cluster = cluster

    def __repr__(self):
        return f"shard {self.id} ({self.database})"

    def write(self, node, numbers, *, value_bytes=VALUE_BYTES, timeout=TIMEOUT):
        """Each value is unique, also among the writes of one point."""
        self._writes += 1
        values = {time_of(number): _pad(f".point {number} of write {self._writes}.", value_bytes) for number in numbers}
        points = [DataPoint(at, "cpu", {"host": "a"}, {"load": value}) for at, value in values.items()]
        rows = {_key(at): value for at, value in values.items()}
        self._written |= rows.items()
        node.database.write(self.database, points, timeout=timeout)
        self.acknowledged |= rows

    def write_parts(self, node, bounds):
        """The points from the first bound up to the last. A Parquet shard gets a file for each of up to eight parts."""
        for first, end in pairwise(bounds):
            self.write(node, range(first, end))

    def delete(self, node, numbers, **options):
        """``numbers``: a range."""
        start, end = time_of(numbers.start), time_of(numbers.stop)
        result = node.database.delete(self.database, start, end, selection=Selection("cpu"), timeout=TIMEOUT, **options)
        if not options.get("dry_run"):
            keys = {_key(time_of(number)) for number in numbers}
            self._deleted |= {(key, value) for key, value in self._written if key in keys}
            self.acknowledged = {key: value for key, value in self.acknowledged.items() if key not in keys}
        return result

    def has_deleted_values(self, node):
        return bool(self._deleted & read_remaining_values(node.database, self))

    def change_value(self, node, number, rng):
        """Changes one byte of a point's value in the node's SQLite file, or any byte of the Parquet file with it."""
        value = self.acknowledged[_key(time_of(number))]
        path = node.file_with(self, value)
        if not is_sqlite(path):
            faults.change_byte(path, rng)
            return
        while node.stored(self) == self.acknowledged:  # the unused space of a page can have the same text
            faults.change_byte(path, rng, within=value.encode())

    def read(self, node, *time_range):
        return _by_key(node.database.read(self.database, *time_range))

    def owners(self):
        """By node id."""
        return {owner.node_id: owner for owner in self._cluster.store.read_consistent().shard(self.id).owners}

    def explain(self):
        return self._cluster.run(f"shard explain {self.id}").text

    def count_lacking(self, rows):
        return len(self.acknowledged.items() - (rows or {}).items())

    def _find_invented(self, rows):
        return sorted((rows or {}).items() - self._written, key=repr)[:3]

    # --- Checks

    def check_reads(self, *, may_be_incomplete=False):
        """Through every node that runs."""
        for node in self._cluster.running_nodes():
            rows = _by_key(node.read(self.database))
            assert not self._find_invented(rows), f"n{node.node_id} has returned damaged values of {self}"
            assert not self._deleted & rows.items(), f"n{node.node_id} has returned deleted points of {self}"
            lacking = self.count_lacking(rows)
            assert may_be_incomplete or not lacking, f"a read of {self} through n{node.node_id} lacks {lacking} points"

    def check_disks(self, *, damaged=None):
        """Each point is on some disk, and only the node ``damaged`` may have values that nobody has written."""

        def count_lost():
            lost = set(self.acknowledged.items())
            for node in self._cluster.nodes:
                rows = read_remaining_values(node, self)
                if damaged is None or node.node_id != damaged.id:
                    assert not rows - self._written, f"damage of {self} has spread to n{node.node_id}"
                lost -= rows
            return len(lost)

        # A point can move from a disk that is read late to one that was read early.
        assert not (count_lost() and count_lost()), f"{count_lost()} points of {self} are on no disk"

    def wait_until_served_by(self, *nodes):
        """These are the only owners, and none is known to be damaged or behind."""

        def is_served(snapshot):
            owners = snapshot.shard(self.id).owners
            are_intact = all(owner.has_intact_copy for owner in owners)
            return are_intact and {owner.node_id for owner in owners} == {node.id for node in nodes}

        self._cluster.wait_for(is_served, self.explain)

    def wait_until_complete_on(self, *nodes):
        """Like `wait_until_served_by`, and their files have exactly the acknowledged points."""

        def describe():
            lacking = {node: self.count_lacking(node.stored(self)) for node in nodes}
            return f"points that {self} lacks: {lacking}; {self.explain()}"

        wait_until(lambda: all(node.stored(self) == self.acknowledged for node in nodes), describe)
        self.wait_until_served_by(*nodes)

    def wait_until_deleted_on(self, node):
        wait_until(lambda: not node.has_files(self), lambda: f"{node} keeps its files of {self}; {self.explain()}")


def _pad(text, size):
    """With noise, so that the value also takes space in a compressed file."""
    return text + shake_128(text.encode()).hexdigest(size)[len(text) : size]


def _key(at):
    return at, "cpu,host=a", "load"


def _by_key(rows):
    return {tuple(row.key): row.value for row in rows}
