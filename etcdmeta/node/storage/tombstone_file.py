"""`TombstoneFile`: the tombstones of one shard on the disk. "Deletions" in schemas/README.md has the format."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from etcdmeta.durable_files import make_private_folder, sync_folder, write_atomically
from etcdmeta.errors import InvalidInput
from etcdmeta.node.data.batches import Batch, keep_times
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.data.tombstones import Tombstone, decode_tombstone
from etcdmeta.node.data.windows import TimeRange, unite_times
from etcdmeta.replication.gate_file import READ_ERRORS
from etcdmeta.replication.markers import MarkerFolder
from etcdmeta.replication.stored_shards import StoredShards

_FORMAT_VERSION = 1
_HAS_TOMBSTONES = "tombstones"


class _Counts(NamedTuple):
    """Of the first ``erased`` tombstones, the rows have left the files."""

    stored: int = 0
    erased: int = 0


class AdoptedFiles(NamedTuple):
    """What is known about the files that a shard has adopted since its last erasure.

    The rows of the first ``erased_before`` tombstones can only be in these files. So they are within these ``times``,
    and in no file that was set aside.
    """

    erased_before: int
    times: tuple[TimeRange, ...]

    def join(self, other: AdoptedFiles) -> AdoptedFiles:
        return AdoptedFiles(max(self.erased_before, other.erased_before), unite_times(self.times + other.times))

    def may_have(self, rows: Batch) -> bool:
        return sum(len(keep_times(rows, *times)) for times in self.times) == len(rows)


class TombstoneFile:
    """All methods block, need the shard's turn, and raise OSError.

    A second file has their `_Counts`. By it, the node also notices that the first is lost, or is an older one.
    `note_in_record` shows the loss of both. A third file has ``awaited``.
    """

    def __init__(self, folder: Path, shard_id: int) -> None:
        self.all = TombstoneSet()
        self.damage = ""
        """Why tombstones may be missing. It stays, also after a restart, until `end_damage`."""
        self.awaited: frozenset[int] = frozenset()
        """The ids of the nodes that may have tombstones which this copy has lost. Any thread may read it."""
        self.adopted: AdoptedFiles | None = None
        """With None, the next erasure searches all times."""
        self._folder = folder
        self._shard_id = shard_id
        self._erased = 0
        self._later, self._later_at = TombstoneSet(), _Counts()
        self._content_checksum: int | None = None
        self.check()
        self._load_awaited()

    @property
    def is_erased(self) -> bool:
        """Whether the shard's files have no deleted rows, as far as that is known. Any thread may ask."""
        return self._erased == len(self.all)

    def has_erased(self, count: int) -> bool:
        """`is_erased` for the first so many tombstones."""
        return self._erased >= count

    def list_unerased(self) -> list[Tombstone]:
        return list(self.all)[self._erased :]

    def hide_deleted(self, stored: Batch) -> Batch:
        """For rows from the storage. If an older file has brought deleted ones back, the erasure begins again."""
        rows = self.all.remove_covered(stored)
        erased = self._erased if self.adopted is None else self.adopted.erased_before
        if len(rows) == len(stored) or not erased:
            return rows
        deleted = stored.filter(self.all.find_covered(stored))
        returned = self._get_later(erased).remove_covered(deleted)
        if returned and not (self.adopted is not None and self.adopted.may_have(returned)):
            self._erased, self.adopted = 0, None
            with suppress(OSError):  # A read must work on a full disk.
                self._save_erased(0)
        return rows

    def _get_later(self, erased: int) -> TombstoneSet:
        """Returns all tombstones but the first ``erased`` ones, as a set that is kept until they change.

        Each page of a read asks while an erasure is pending.
        """
        counts = _Counts(len(self.all), erased)
        if counts != self._later_at:
            self._later, self._later_at = TombstoneSet(list(self.all)[erased:]), counts
        return self._later

    # --- Changing

    def add(self, tombstones: Iterable[Tombstone]) -> None:
        """Returns when they are durable."""
        # The file is written even if none is new, because an earlier call may have failed before its last step.
        new = self.all.find_new(tombstones)
        self._save([*self.all, *new], is_complete=not self.damage)
        self.all.update(new)
        self._save_erased(self._erased)
        self.note_in_record()

    def note_in_record(self) -> None:
        """Lets the record of a shard with rows say that it has tombstones. It outlasts the loss of all other files."""
        with suppress(OSError):  # A full disk must still be read.
            if self.all and self._records.read(self._shard_id) != _HAS_TOMBSTONES:
                self._records.add(self._shard_id, _HAS_TOMBSTONES)

    def set_awaited(self, node_ids: Iterable[int]) -> None:
        """Returns when that is durable."""
        awaited = frozenset(node_ids)
        if awaited != self.awaited:
            self._save_awaited(awaited)

    def note_erased(self, tombstones: list[Tombstone]) -> None:
        """For an earlier result of `list_unerased`. It does not count if the erasure has had to begin again since."""
        if self.list_unerased()[: len(tombstones)] == tombstones:
            self._save_erased(self._erased + len(tombstones))
            self.adopted = None

    def note_unerased(self, times: Iterable[TimeRange]) -> None:
        """Call it before the storage adopts a file of these times, which may have deleted rows. It is durable."""
        adopted = AdoptedFiles(self._erased, unite_times(times))
        if self.all:
            self._save_erased(0)
        self.adopted = adopted if self.adopted is None else self.adopted.join(adopted)

    def end_damage(self) -> None:
        """For a shard that heals. The copy that follows brings the missing tombstones."""
        self.adopted = None  # These files may be among those that are set aside now.
        if self.damage:
            self._save_erased(0)
            self._save_awaited(self.awaited)
            self._save(list(self.all), is_complete=True)
            self.damage = ""

    def delete(self) -> None:
        self._markers.remove(self._shard_id)
        for path in self._path, self._awaited_path:
            path.with_suffix(".new").unlink(missing_ok=True)
            path.unlink(missing_ok=True)

    def _save_awaited(self, awaited: frozenset[int]) -> None:
        path = self._awaited_path
        if awaited:
            make_private_folder(path.parent)
            sync_folder(self._folder)
            with write_atomically(path, path.with_suffix(".new")) as file:
                file.write(self._seal(" ".join(map(str, sorted(awaited))).encode()))
        else:
            MarkerFolder(path.parent).remove(self._shard_id)
        self.awaited = awaited

    def _save(self, tombstones: Sequence[Tombstone], *, is_complete: bool) -> None:
        lines = [self._seal(tombstone.line) for tombstone in tombstones]
        if is_complete:
            lines.append(self._make_last_line(len(tombstones)))
        content = b"\n".join([*lines, b""])
        if not self._markers.has(self._shard_id) or self.damage:
            make_private_folder(self._path.parent)
            sync_folder(self._folder)
        with write_atomically(self._path, self._path.with_suffix(".new")) as file:
            file.write(content)
        self._content_checksum = zlib.crc32(content)

    def _save_erased(self, count: int) -> None:
        text = self._seal(b"%d %d" % _Counts(len(self.all), count)).decode()
        try:
            self._markers.add(self._shard_id, text)
        except OSError as error:
            if error.errno not in READ_ERRORS:
                raise
            # A damaged file would otherwise keep each later deletion and erasure from ending.
            self._markers.remove(self._shard_id)
            self._markers.add(self._shard_id, text)
        self._erased = count

    # --- Reading

    def check(self) -> None:
        """Reads the file again. Tombstones that it has lost meanwhile stay in memory."""
        try:
            self._load(self._path.read_bytes())
        except FileNotFoundError:
            if self.all or self._markers.has(self._shard_id) or self._is_in_record():
                self.damage = "its tombstones are missing"
        except OSError as error:
            if error.errno not in READ_ERRORS:
                raise
            self.damage = "its tombstones cannot be read"

    def _is_in_record(self) -> bool:
        try:
            return self._records.read(self._shard_id) == _HAS_TOMBSTONES
        except OSError:
            return False

    def _load_awaited(self) -> None:
        try:
            text = self._unseal(self._awaited_path.read_bytes())
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno not in READ_ERRORS:
                raise
            text = b""
        self.awaited = frozenset(map(int, text.split()))
        if not self.awaited:
            self.damage = self.damage or "its list of nodes with further tombstones cannot be read"

    def _load(self, content: bytes) -> None:
        if zlib.crc32(content) == self._content_checksum:
            return
        lines, counts = content.splitlines(), self._load_counts()
        found = []
        for line in lines:
            with suppress(InvalidInput):
                found.append(decode_tombstone(self._unseal(line)))
        self.all.update(found)
        if lines[len(found) :] != [self._make_last_line(len(found))]:
            self.damage = "its tombstones do not match their checksums"
        elif found != list(self.all) or counts.stored > len(found):
            self.damage = "the file of its tombstones is an older one"
        self._erased = 0 if self.damage else counts.erased
        self._content_checksum = zlib.crc32(content)

    def _load_counts(self) -> _Counts:
        """In doubt they are 0, because it does no harm to erase again."""
        try:
            text = self._unseal(self._markers.read(self._shard_id).encode())
        except OSError:
            text = b""
        return _Counts(*map(int, text.split()))

    # --- The format

    @property
    def _path(self) -> Path:
        return self._folder / "gate.tombstones" / str(self._shard_id)

    @property
    def _markers(self) -> MarkerFolder:
        return MarkerFolder(self._folder / "gate.erased")

    @property
    def _awaited_path(self) -> Path:
        return self._folder / "gate.awaited" / str(self._shard_id)

    @property
    def _records(self) -> StoredShards:
        return StoredShards(self._folder / "gate")

    def _make_last_line(self, count: int) -> bytes:
        return self._seal(b"format %d, count %d" % (_FORMAT_VERSION, count))

    def _seal(self, text: bytes) -> bytes:
        """The checksum includes the shard's id, so that the tombstones of another shard delete nothing here."""
        return b"%08x %b" % (zlib.crc32(b"%d %b" % (self._shard_id, text)), text)

    def _unseal(self, line: bytes) -> bytes:
        """Empty if the line does not match its checksum."""
        _, _, text = line.partition(b" ")
        return text if self._seal(text) == line else b""
