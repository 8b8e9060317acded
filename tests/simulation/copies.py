"""`Copy`: what one node really has of one shard, whatever the node believes."""

import json
import math
from functools import cache
from typing import NamedTuple

from etcdmeta.node.data.batches import to_checked_rows
from etcdmeta.node.data.rows import compute_checksum
from etcdmeta.node.storage.rescue_file import load_pages
from tests.points_campaign.tombstone_files import find_tombstone_file
from tests.simulation.world.disk import read_if_there


class Tombstone(NamedTuple):
    """It has only the conditions that the lanes use, and none of the nodes' code."""

    measurement: str
    hosts: tuple[str, ...]
    start: int
    end: int
    version: int

    def covers(self, row):
        if row.version > self.version or not self.start <= row.time < self.end:
            return False
        measurement, *tags = row.series.split(",")
        has_host = not self.hosts or any(f"host={host}" in tags for host in self.hosts)
        return has_host and self.measurement in ("", measurement)


@cache
def parse_tombstones(content):
    """Returns the complete ones among these lines, in their order."""
    lines = [line for line in (content or b"").splitlines() if line.endswith(b"}") and b'"version"' in line]
    return tuple(_to_tombstone(**json.loads(line[line.index(b"{") :])) for line in lines)


def _to_tombstone(start, end, version, measurement="", tags=None):
    return Tombstone(measurement, tuple(tags["host"]) if tags else (), start, end, version)


def convert_tombstones(of_node):
    return set(parse_tombstones(b"\n".join(tombstone.line for tombstone in of_node)))


def find_covered(rows, tombstones):
    return [row for row in rows if any(each.covers(row) for each in tombstones)] if tombstones else []


class Copy:
    """It outlasts the node's processes, and the files. Times are simulated seconds."""

    def __init__(self, node, shard_id):
        self.node, self.shard_id = node, shard_id
        self.tombstone_file = find_tombstone_file(node, shard_id)
        self.counts_file = node.shards / "gate.erased" / str(shard_id)
        self.record_file = node.shards / "gate.stored" / str(shard_id)
        self.rescue_file = node.shards / "gate.salvage" / str(shard_id)
        self.received_keys, self.received_tombstones = set(), set()
        """All that it has ever stored durably."""
        self.damaged_at = self.removed_at = self.removal_began_at = self.served_until = -math.inf
        self.export_token = 0
        self.is_fetching = False
        self.pushed_at = self.push_ended_at = self.tried_push_at = -math.inf
        """The beginning and the end of its last successful push, and the beginning of the last try."""

    def __str__(self):
        return f"shard {self.shard_id} on node {self.node.id}"

    # --- Rows

    @property
    def rows(self):
        """By their keys."""
        return self.node.stored.rows.get(self.shard_id, {})

    @property
    def is_lost(self):
        return not self.rows and self.record_file.exists()

    def find_damaged_times(self):
        unreadable = self.node.stored.unreadable_keys[self.shard_id]
        if self.shard_id not in self.node.injured_shards:
            return set()
        return {
            key.time for key, row in self.rows.items() if key in unreadable or row.checksum != compute_checksum(row)
        }

    def list_rescued_rows(self):
        pages = load_pages(self.rescue_file) if self.rescue_file.exists() else ()
        return [row for page in pages for row in to_checked_rows(page)]

    def list_valid_rows(self):
        """A scan can continue only at a later time, so a damaged row takes the others of its time with it."""
        damaged = self.find_damaged_times()
        return [row for row in self.rows.values() if row.time not in damaged] + self.list_rescued_rows()

    def list_live_rows(self):
        rows = self.list_valid_rows()
        return sorted(set(rows).difference(find_covered(rows, self.tombstones)))

    def find_missing(self, rows):
        """Returns those that it has neither stored, nor overwritten, nor deleted."""
        own = self.rows
        absent = [row for row in rows if row.key not in own or own[row.key].version < row.version]
        return sorted(set(absent).difference(find_covered(absent, self.received_tombstones.union(self.tombstones))))

    # --- Tombstones

    @property
    def tombstones(self):
        return parse_tombstones(read_if_there(self.tombstone_file))

    @property
    def confirmed_tombstones(self):
        return self.received_tombstones.intersection(self.tombstones)

    @property
    def has_damaged_tombstones(self):
        """See "The files of tombstones" in the protocol."""
        content, counts = read_if_there(self.tombstone_file), read_if_there(self.counts_file)
        if content is None:
            return counts is not None
        _checksum, stored, _erased = (counts or b"- 0 0").split()
        found = len(parse_tombstones(content))
        return found < int(stored) or not content.endswith(b"count %d\n" % found)

    # --- As a whole

    @property
    def is_sound(self):
        return not (self.is_lost or self.find_damaged_times() or self.has_damaged_tombstones)

    @property
    def is_known_damaged(self):
        return self.shard_id in self.node.program._gate.damaged_shards()
