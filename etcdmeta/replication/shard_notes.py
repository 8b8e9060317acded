"""`ShardNotes`: a node's notes of its shards and of the other nodes, in one file (schemas/formats.md)."""

from __future__ import annotations

import json
import logging
import threading
import zlib
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from etcdmeta.durable_files import append_durably, replace_file
from etcdmeta.model.shard_notes import Commit, Member, Owners, Place, ShardNote
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records.codec import parse_group
from etcdmeta.records.group_parts import keep_shards

log = logging.getLogger("etcdmeta.replication")

NOTES_FORMAT: Final = "etcdmeta notes 1"
MAX_PAST_NOTES: Final = 10_000
"""How many notes a node keeps of shards that have ended, or whose files it has deleted."""
_SPARE_LINES: Final = 1_000


def read_notes(snapshot: Snapshot, group_id: int, shard_ids: Container[int] | None = None) -> list[ShardNote]:
    """What the snapshot says of these shards of a group, or of all. Empty unless the group is live."""
    row = snapshot.tables.groups.get(group_id)
    if row is None or snapshot.cluster is None or snapshot.tables.policy(row[3], row[4]) is None:
        return []
    value, _, _, database_id, policy_id = row
    group = parse_group(value if shard_ids is None else keep_shards(value, shard_ids))
    if group.HasField("deleted_at"):
        return []
    policy = snapshot.database_by_id(database_id).policy_by_id(policy_id)
    place = Place(policy_id, policy.database.name, policy.name, group.start, group.end)
    seen, notes = Commit(snapshot.cluster.epoch, snapshot.generation), []
    for shard in group.shards:
        if shard_ids is None or shard.id in shard_ids:
            statuses = sorted((o.node_id, o.attempt, o.status or OwnerStatus.ACTIVE.value) for o in shard.owners)
            owners = Owners(shard.last_attempt, tuple(statuses), shard.data_losses[-1].time if shard.data_losses else 0)
            notes.append(ShardNote(shard.id, place, _share(owners), seen))
    return notes


def read_note(snapshot: Snapshot, shard_id: int) -> ShardNote | None:
    """None unless the shard is in a live group."""
    return next(iter(read_notes(snapshot, snapshot.tables.shards.get(shard_id, 0), {shard_id})), None)


@lru_cache(maxsize=4096)
def _share(owners: Owners) -> Owners:
    """Most shards have the same owners as many others."""
    return owners


class ShardNotes:
    """The notes are in memory, and in a file to which each change is appended. Any thread may use them.

    Without a ``path`` they last as long as the process. ``find_disk_problem``: see `Gate.find_disk_problem`.

    - ``members``: the nodes with a gate.
    - ``forgotten``: the highest id of a shard whose note was removed to make room.
    - ``is_damaged``: the file has a line that cannot be read, so any note may be older than what the node has known.
    """

    def __init__(self, path: Path | None, find_disk_problem: Callable[[], str] = str) -> None:
        self.members: tuple[Member, ...] = ()
        self.forgotten = 0
        self.is_damaged = False
        self._path = path
        self._find_disk_problem = find_disk_problem
        self._notes: dict[int, ShardNote] = {}
        self._lock = threading.RLock()
        self._unsaved: dict[int | None, bytes] = {}
        """The lines to append, by shard id. None is for the members."""
        self._lines = 0
        self._last_problem = ""
        self._load()
        self._allow_growth(len(self._notes))

    def find(self, shard_id: int) -> ShardNote | None:
        return self._notes.get(shard_id)

    def is_saved(self, shard_id: int) -> bool:
        return shard_id not in self._unsaved

    def list_all(self) -> list[ShardNote]:
        with self._lock:
            return list(self._notes.values())

    def change(self, shard_id: int, edit: Callable[[ShardNote | None], ShardNote | None]) -> None:
        """Replaces a note in memory, unless ``edit`` returns None."""
        with self._lock:
            old = self._notes.get(shard_id)
            if (new := edit(old)) is not None and new != old:
                self._notes[shard_id] = new
                self._unsaved[shard_id] = _seal(_encode(new))

    def set_members(self, members: Iterable[Member]) -> None:
        with self._lock:
            if (members := tuple(members)) != self.members:
                self.members = members
                self._unsaved[None] = _seal({"members": members})

    def save(self) -> bool:
        """Blocks until the changes survive a power failure. If that fails, it logs why, and keeps them for later."""
        with self._lock:
            if not self._unsaved:
                return True
            if problem := self._find_disk_problem() or self._write():
                if problem != self._last_problem:
                    log.warning("cannot save the notes of the shards in %s yet: %s", self._path, problem)
            else:
                self._unsaved.clear()
            self._last_problem = problem
            return not problem

    def replace_damaged_file(self) -> None:
        """Writes the file anew if it is damaged. The notes must be up to date. After a failure it stays damaged."""
        with self._lock, suppress(OSError):
            if self.is_damaged and not self._find_disk_problem():
                self._rewrite(self._notes.values())

    def _write(self) -> str:
        try:
            self._append()
        except OSError as error:
            return error.strerror or str(error)
        if self._lines > self._most_lines and not self.is_damaged:
            self._forget_oldest()
            with suppress(OSError):  # A full disk has no room for a second file.
                self._rewrite(self._notes.values())
            self._allow_growth(self._lines)
        return ""

    def _append(self) -> None:
        if self._path is not None:
            if not self._path.exists():
                self._rewrite(note for note in self._notes.values() if note.shard_id not in self._unsaved)
            # The line break ends a line that a crash or a full disk has torn.
            append_durably(str(self._path), b"\n" + b"\n".join(self._unsaved.values()))
        self._lines += len(self._unsaved)

    def _rewrite(self, notes: Iterable[ShardNote]) -> None:
        head = {"format": NOTES_FORMAT, "forgotten": self.forgotten, "members": self.members}
        lines = [_seal(head), *(_seal(_encode(note)) for note in notes)]
        if self._path is not None:
            replace_file(self._path, b"\n".join(lines))
        self._lines, self.is_damaged = len(lines), False

    def _allow_growth(self, lines: int) -> None:
        self._most_lines = lines + max(lines // 2, _SPARE_LINES)

    def _forget_oldest(self) -> None:
        past = sorted(note.shard_id for note in self._notes.values() if note.is_freed or note.ended is not None)
        for shard_id in past[:-MAX_PAST_NOTES]:
            del self._notes[shard_id]
            self.forgotten = max(self.forgotten, shard_id)

    def _load(self) -> None:
        """Reads the file. The node starts even without it, because a restore puts files without a note in doubt."""
        try:
            content = b"" if self._path is None else self._path.read_bytes()
        except FileNotFoundError:
            return
        except OSError as error:
            log.warning("cannot read the notes of the shards in %s: %s", self._path, error.strerror)
            return
        for fields in map(_unseal, filter(None, content.splitlines())):
            self._lines += 1
            if fields is None:
                self.is_damaged = True
                continue
            self.forgotten = fields.get("forgotten", self.forgotten)
            if "members" in fields:
                self.members = tuple(Member(*member) for member in fields["members"])
            if "shard" in fields:
                self._notes[fields["shard"]] = _decode(fields)


def _seal(fields: dict[str, Any]) -> bytes:
    line = json.dumps(fields, separators=(",", ":")).encode()
    return b"%08x %s" % (zlib.crc32(line), line)


def _unseal(sealed: bytes) -> dict[str, Any] | None:
    """Returns None if the line does not match its checksum."""
    checksum, _, line = sealed.partition(b" ")
    return json.loads(line) if line and checksum == b"%08x" % zlib.crc32(line) else None


def _encode(note: ShardNote) -> dict[str, Any]:
    fields = {"place": note.place, "owners": note.owners, "seen": note.seen, "ended": note.ended}
    flags = {"freed": note.is_freed, "unsettled": note.is_unsettled}
    return {"shard": note.shard_id} | {name: value for name, value in (fields | flags).items() if value}


def _decode(fields: dict[str, Any]) -> ShardNote:
    token, statuses, lost_at = fields.get("owners", (0, (), 0))
    return ShardNote(
        shard_id=fields["shard"],
        place=Place(*fields["place"]) if "place" in fields else None,
        owners=_share(Owners(token, tuple(map(tuple, statuses)), lost_at)) if "owners" in fields else None,
        seen=Commit(*fields["seen"]),
        ended=Commit(*fields["ended"]) if "ended" in fields else None,
        is_freed=fields.get("freed", False),
        is_unsettled=fields.get("unsettled", False),
    )
