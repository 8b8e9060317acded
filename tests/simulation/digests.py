"""Saved digests: windows that fit the few rows of a run, their invariant, and the events that aim at them."""

import json
import time
from functools import lru_cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.data.windows import ALL_TIMES, DIGEST_BYTES, WindowHasher, Windows
from etcdmeta.node.repair import digest_saving
from etcdmeta.node.repair.fetching import RowFetch
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.node.storage.digest_file import DIGEST_FILE_NAME, DigestFile
from etcdmeta.node.storage.digest_scan import DigestScan
from etcdmeta.node.storage.saved_digests import ShardDigests
from tests.points_campaign.node import wrap
from tests.simulation.world.disk import read_if_there
from tests.simulation.world.threads import Waiters

QUIET_SECONDS = (1.0, 3.0)
"""A seed takes one of these as the time without a write after which a window gets its digest."""
HISTORY = 60 * SECOND
"""The first points of a run are spread over this time before its start."""
_WINDOW = 5 * SECOND
_WINDOWS = 64
_PID_BYTES = 20


def use_small_windows(figures):
    """The writers use only some minutes of each group, so its windows begin there."""
    first_time = time.time_ns() - HISTORY

    def make_windows(start, end):
        is_older = start < first_time
        return Windows(end - DAY + first_time % DAY if is_older else start, _WINDOW, _WINDOWS)

    async def count_catch_up(original, transfer, job):
        """A healing is no catch-up, and one without any row has nothing to skip."""
        shard_id, storage = job.shard.id, transfer._shards._catalog.storage
        owner, times = job.shard.owner(transfer._node_id), storage.read_times(shard_id)
        await original(transfer, job)
        if times and owner.is_catching_up and owner.has_served and not owner.damage:
            ranges = compared.pop((transfer._shards, shard_id), [ALL_TIMES])
            figures["catch-ups"] += 1
            figures["skipping catch-ups"] += any(not any(start <= at < end for start, end in ranges) for at in times)

    async def note_ranges(original, fetch):
        ranges = compared[fetch._shards, fetch._shard_id] = await original(fetch)
        return ranges

    compared = {}
    patch.object(Windows, "of_group", make_windows).start()
    patch.object(digest_saving, "MIN_SHARD_BYTES", 0).start()
    wrap(RowTransfer, "copy", count_catch_up)
    wrap(RowFetch, "compare_saved_digests", note_ranges)


class DigestInvariant:
    """For one `Node`: each digest is right when it appears, and is durably gone during each change of its window."""

    def __init__(self, node):
        self._node = node
        self._checked = {}
        self._changes = []

    def check(self, saved):
        node = self._node
        for shard_id, known in saved._shards.items():
            state = known, bytes(known.joined), known.empty_from
            if self._checked.get(shard_id) != state and shard_id not in node.injured_shards | node.doubtful_digests:
                self._check_contents(shard_id, known)
            self._checked[shard_id] = state
        # A change keeps its shard's turn, so no digest of the shard can appear before it ends.
        begun = [change for change in node.storage.changes if change not in self._changes]
        self._changes = list(node.storage.changes)
        for shard_id, times in begun:
            places = {
                "in memory": saved._shards,
                "after a crash": self._load(read_if_there),
                "after a power failure": self._load(node.disk.read_synced),
            }
            for place, shards in places.items():
                has_digest = shard_id in shards and _has_digest(shards[shard_id], times)
                assert not has_digest, f"shard {shard_id} changes in a window that has a digest {place}"

    def _check_contents(self, shard_id, known):
        _, earlier, _ = self._checked[shard_id] if self._checked.get(shard_id, [None])[0] is known else (0, b"", 0)
        rows_by_window = {}
        stored = self._node.stored
        after_power_failure = stored.unsynced_erasures.get(shard_id, {}) | stored.rows.get(shard_id, {})
        for row in sorted(after_power_failure.values()):
            rows_by_window.setdefault(known.windows.index_at(row.time), []).append(row)
        for index, digest in enumerate(known.list_all().digests):
            if digest not in (None, earlier[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]):
                hasher = WindowHasher()
                hasher.add(from_rows(rows_by_window.get(index, [])))
                assert digest == hasher.finish(), f"window {index} of shard {shard_id} has a wrong digest"

    def _load(self, read):
        node = self._node
        return _load_trusted(*map(read, (node.shards / "gate", node.data_dir / "lock", node.shards / DIGEST_FILE_NAME)))


@lru_cache(32)
def _load_trusted(gate, lock, content):
    """Returns the digests that a start would find in files with these contents."""
    if not (gate and lock and content):
        return {}
    gate_note = SimpleNamespace(found_note=json.loads(gate.splitlines()[0]).get("note", ""))
    lock_note = SimpleNamespace(found_note=lock[_PID_BYTES:].decode().strip())
    try:
        entries = DigestFile(Path(), gate_note, lock_note, None)._load_trusted(content)
    except ValueError:
        return {}
    shards = {}
    for entry in entries:
        shards.setdefault(entry.shard_id, ShardDigests(entry.windows)).apply(entry)
    return shards


def _has_digest(known, times):
    """``times``: None stands for the whole shard."""
    if times is None:
        return known.has_saved
    indexes = set(map(known.windows.index_at, times))
    return any(index >= known.empty_from or known.find_saved(index) for index in indexes)


class Scans:
    """Lets a lane wait until a node has read a part of a window."""

    def __init__(self):
        self._waiters = Waiters()
        self._count = 0
        self._latest = None
        wrap(DigestScan, "_add_page", self._note_page)

    def wait_for_next(self, timeout):
        """Returns the key of a row in that window, or None."""
        count = self._count
        self._waiters.wait_for(lambda: self._count > count, timeout)
        return self._latest if self._count > count else None

    def _note_page(self, original, scan, *arguments):
        original(scan, *arguments)
        self._count, self._latest = self._count + 1, scan._splitter.after
        self._waiters.wake_all()


def meddle_with_files(stage, node, dice):
    """Sometimes changes the files of a node that is down."""
    path = node.shards / DIGEST_FILE_NAME
    if dice.randrange(3) == 0 and (lines := (read_if_there(path) or b"").splitlines(keepends=True)):
        stage.note(f"{node.name} gets an older file of digests")
        node.disk.write_durably(path, b"".join(lines[: dice.randint(1, len(lines))]))
