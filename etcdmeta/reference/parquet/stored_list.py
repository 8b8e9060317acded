"""`StoredList`: a shard's list of files on the disk, in ``files.list`` and its journal.

A change of loose files is appended to the journal, so its cost does not depend on the other files. Any other change
replaces the list, and empties the journal. So does the first one after the journal has outgrown the list.

The journal counts up to its first change that is not intact, because a crash may have torn the last one. A journal that
is cut, changed or missing thus gives an older list. `ShardFolder` notices that by the files.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from etcdmeta.durable_files import append_durably, rewrite_durably, sync_folder, write_durably
from etcdmeta.reference.parquet.checked_file import noticing_damage
from etcdmeta.reference.parquet.file_list import JOURNAL_NAME, LIST_NAME, FileList, ListedFile
from etcdmeta.reference.parquet.list_format import (
    FORMAT_WITH_JOURNAL,
    TextEnd,
    apply_changes,
    check_list,
    encode_list,
    format_change,
    has_changes,
    parse_list,
    read_changes,
    read_format,
)

NEW_LIST_NAME = f"{LIST_NAME}.new"
_SPARE_JOURNAL_BYTES = 16_384
"""A journal may be this much larger than its list. Otherwise a short list would be replaced after every few changes."""


class StoredList(NamedTuple):
    """The list of the shard in the folder ``path`` at one moment, with the changes of its journal.

    It ``can_append`` if it has a journal, and that has nothing behind ``journal_end``.
    """

    path: Path
    shard_id: int
    listed: FileList
    format: str
    list_end: TextEnd
    journal_end: TextEnd
    can_append: bool

    @property
    def has_torn_journal(self) -> bool:
        """Whether a crash has left the journal incomplete, or missing. Such a list is never current."""
        return self.format == FORMAT_WITH_JOURNAL and not self.can_append

    def is_current(self) -> bool:
        """Returns whether both files still end as they did, and so are neither older nor cut. It reads a few bytes."""
        # In the other order, the empty journal of a list that is replaced meanwhile could pass for the known one.
        if self.format == FORMAT_WITH_JOURNAL and not _has_end(f"{self.path}/{JOURNAL_NAME}", self.journal_end):
            return False
        return _has_end(f"{self.path}/{LIST_NAME}", self.list_end)

    def store(self, changed: FileList, added: Iterable[ListedFile], removed: Iterable[ListedFile]) -> StoredList:
        """Makes the names in the folder durable, and then the list that has ``added`` and ``removed`` these files."""
        has_room = self.journal_end.size < self.list_end.size + _SPARE_JOURNAL_BYTES
        if not (self.can_append and has_room and changed.blocks is self.listed.blocks):
            return replace_list(self.path, self.shard_id, changed)
        lines = format_change(added, removed)
        end = self.journal_end.extend(lines)
        sync_folder(self.path)
        append_durably(f"{self.path}/{JOURNAL_NAME}", lines + end.last_line)
        return self._replace(listed=changed, journal_end=end)

    def sync(self) -> None:
        """Makes it durable. A process that was killed, or has met an error, may have left it otherwise."""
        sync_folder(self.path)
        with suppress(FileNotFoundError):
            rewrite_durably(self.path / JOURNAL_NAME)


def read_list(path: Path, shard_id: int, known: StoredList | None = None) -> StoredList:
    """Reads and checks all bytes of both files, but parses only what ``known`` lacks. Raises `ShardDamaged`."""
    # In this order, a list that is replaced meanwhile has all changes of the journal.
    journal = _read_journal(path, shard_id)
    with noticing_damage(shard_id, f"its file {LIST_NAME}"):
        content = (path / LIST_NAME).read_bytes()
    list_end = check_list(shard_id, content)
    list_format = read_format(shard_id, content)
    if list_format != FORMAT_WITH_JOURNAL:
        journal = None
    changes, start = journal or b"", list_end.begin_journal()
    if known is not None and known.list_end == list_end and has_changes(changes, start, known.journal_end):
        listed, start = known.listed, known.journal_end
    else:
        listed = parse_list(shard_id, content)
    lines, journal_end = read_changes(changes, start)
    can_append = journal is not None and len(journal) == journal_end.size
    listed = apply_changes(shard_id, listed, lines)
    return StoredList(path, shard_id, listed, list_format, list_end, journal_end, can_append)


def replace_list(path: Path, shard_id: int, listed: FileList) -> StoredList:
    """Makes the names in the folder durable, and then this list. It gets the latest format, and an empty journal."""
    content = encode_list(shard_id, listed, FORMAT_WITH_JOURNAL)
    write_durably(f"{path}/{NEW_LIST_NAME}", content)
    sync_folder(path)
    os.replace(f"{path}/{NEW_LIST_NAME}", f"{path}/{LIST_NAME}")
    sync_folder(path)  # Until now, a power failure would have needed the journal.
    (path / JOURNAL_NAME).unlink(missing_ok=True)
    write_durably(f"{path}/{JOURNAL_NAME}", b"")
    end = check_list(shard_id, content)
    return StoredList(path, shard_id, listed, FORMAT_WITH_JOURNAL, end, end.begin_journal(), can_append=True)


def _read_journal(path: Path, shard_id: int) -> bytes | None:
    with noticing_damage(shard_id, f"its file {JOURNAL_NAME}"), suppress(FileNotFoundError, NotADirectoryError):
        return (path / JOURNAL_NAME).read_bytes()
    return None


def _has_end(path: str, end: TextEnd) -> bool:
    """Returns False for any error, because `read_list` can say better what it means."""
    last_line = end.last_line
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            # One more byte shows whether the file has grown.
            return os.pread(descriptor, len(last_line) + 1, end.size - len(last_line)) == last_line
        finally:
            os.close(descriptor)
    except OSError:
        return False
