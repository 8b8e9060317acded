"""`DigestFile`: the saved digests of all shards on the disk. "Saved digests" in schemas/README.md has the rules."""

from __future__ import annotations

import errno
import logging
import os
import secrets
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from etcdmeta.durable_files import replace_file, sync_folder
from etcdmeta.errors import EtcdMetaError
from etcdmeta.node.data.windows import Windows

log = logging.getLogger("etcdmeta.node")

DIGEST_FILE_NAME = "gate.digests"
_FORMAT = b"etcdmeta digests 1"
_TOKEN_BYTES = 8
_MIN_GARBAGE_BYTES = 1_000_000


class Entry(NamedTuple):
    """The joined digests of consecutive windows of a shard, from the index ``first`` on. Zeros remove a digest.

    ``fingerprints``: in the same form, those of the files from which the digests were made. Empty stands for zeros.
    """

    shard_id: int
    windows: Windows
    first: int
    digests: bytes
    fingerprints: bytes = b""


class NoteKeeper(Protocol):
    """Keeps a short text in a file from which a release without saved digests removes it.

    The gate's method returns when the text is durable. That of the agent's lock need not: its note only changes with
    the token, and an earlier token does not match the gate's.
    """

    @property
    def found_note(self) -> str:
        """The text that the file had at the start."""

    def keep_note(self, note: str) -> None: ...


class DigestFile:
    """A log of entries. A start trusts it only if the notes in the gate's file and in the agent's lock vouch for it.

    Both notes have the log's token, so they show that no release without saved digests has changed rows since. Release
    0.7.0 looks for them, too. The gate's note also has the length of the log at its last removal, so it shows that the
    log is not an older one.

    All methods block, and only one thread at a time may call them. ``require_disk`` raises if the disk is missing.
    """

    def __init__(self, folder: Path, gate: NoteKeeper, lock: NoteKeeper, require_disk: Callable[[], None]) -> None:
        self._is_current = False
        """Whether the log has all changes, so that it can take another one."""
        self.has_unknown_digests = bool(gate.found_note)
        """Whether a start may trust digests that `load` has not returned. Then no rows may change before `revoke`."""
        self._path = folder / DIGEST_FILE_NAME
        self._gate = gate
        self._lock = lock
        self._require_disk = require_disk
        self._may_be_trusted = bool(gate.found_note)
        self._token = ""
        self._checksum = 0
        self._length = 0
        self._rewritten_length = 0
        self._is_failing = False

    @property
    def needs_rewrite(self) -> bool:
        return not self._is_current or self._length > 2 * self._rewritten_length + _MIN_GARBAGE_BYTES

    # --- Reading

    def load(self) -> list[Entry]:
        """Returns the entries of the last run, or none if they cannot be trusted."""
        try:
            return self._load_trusted(self._path.read_bytes())
        except FileNotFoundError:
            return []
        except (OSError, ValueError) as error:
            why = error.strerror if isinstance(error, OSError) else error
            log.info("%s is not used (%s), so catching up takes longer until it is made again", self._path, why)
            return []

    def _load_trusted(self, content: bytes) -> list[Entry]:
        token, _, needed_length = self._gate.found_note.partition(" ")
        if not token or token != self._lock.found_note:
            raise ValueError("another program or release has used the node's folders")
        texts, checksum, length = [], 0, 0
        for line in content.splitlines(keepends=True):
            text = line.partition(b" ")[-1].removesuffix(b"\n")
            checksum = zlib.crc32(text, checksum)
            if line != _format_line(checksum, text):
                break  # A crash can tear the last line. The length shows whether a line that matters is lost.
            texts.append(text)
            length += len(line)
        if texts[:1] != [_format_header(token)] or length < int(needed_length):
            raise ValueError("it is damaged, or an older one")
        entries = list(map(_parse_entry, texts[1:]))
        self.has_unknown_digests = False
        return entries

    # --- Writing

    def rewrite(self, entries: Iterable[Entry]) -> None:
        """Replaces the log, under a new token. A failure is only logged."""
        self._is_current, self._may_be_trusted = False, True
        self._token = secrets.token_hex(_TOKEN_BYTES)
        self._checksum = self._length = 0
        try:
            self._require_disk()
            replace_file(self._path, self._seal([_format_header(self._token), *map(_format_entry, entries)]))
            self._note_length()
            self._lock.keep_note(self._token)
        except (OSError, EtcdMetaError) as error:
            self._give_up(error)
        else:
            self._rewritten_length = self._length
            self._is_current = True
            self.has_unknown_digests = self._is_failing = False

    def add(self, entries: Sequence[Entry]) -> None:
        """Appends new digests if the log is current. A failure is only logged."""
        self._append(entries, is_removal=False)

    def remove(self, entries: Sequence[Entry]) -> None:
        """Returns when no start will trust the digests that these entries remove. Raises OSError."""
        self._append(entries, is_removal=True)
        if self._may_be_trusted and not self._is_current:
            self.revoke()

    def revoke(self) -> None:
        """Returns when no start will trust the log. That needs no free space. Raises OSError."""
        self._is_current = False
        try:
            if self._may_be_trusted:
                self._gate.keep_note("")
        except EtcdMetaError:
            self._delete()
        else:
            with suppress(OSError, EtcdMetaError):  # Without the note, it only takes space.
                self._require_disk()
                self._path.unlink()
        self.has_unknown_digests = self._may_be_trusted = False

    def _append(self, entries: Sequence[Entry], *, is_removal: bool) -> None:
        if not self._is_current:
            return
        try:
            self._require_disk()
            with open(os.open(self._path, os.O_WRONLY | os.O_APPEND), "wb") as file:
                if os.fstat(file.fileno()).st_size != self._length:
                    raise OSError(errno.EIO, "its size has changed")
                file.write(self._seal(map(_format_entry, entries)))
                file.flush()
                os.fsync(file.fileno())
            if is_removal:
                self._note_length()
        except (OSError, EtcdMetaError) as error:
            self._give_up(error)

    def _seal(self, texts: Iterable[bytes]) -> bytes:
        """Each checksum also covers all earlier lines, so that no line can be missing in between."""
        lines = []
        for text in texts:
            self._checksum = zlib.crc32(text, self._checksum)
            lines.append(_format_line(self._checksum, text))
        content = b"".join(lines)
        self._length += len(content)
        return content

    def _note_length(self) -> None:
        self._gate.keep_note(f"{self._token} {self._length}")

    def _delete(self) -> None:
        try:
            self._require_disk()  # In an empty mount point, the log would only seem to be gone.
        except EtcdMetaError as error:
            raise OSError(errno.ENODEV, error.message) from error
        self._path.unlink(missing_ok=True)
        sync_folder(self._path.parent)

    def _give_up(self, error: OSError | EtcdMetaError) -> None:
        if not self._is_failing:  # Otherwise a full disk would add a line to the log at each try.
            why = error.strerror if isinstance(error, OSError) else error.message
            log.warning("cannot write %s (%s); until that works, a restart makes catching up slow", self._path, why)
        self._is_failing = True
        with suppress(OSError):  # The next removal tries again.
            self.revoke()


def _format_line(checksum: int, text: bytes) -> bytes:
    return b"%08x %b\n" % (checksum, text)


def _format_header(token: str) -> bytes:
    return b"%b %b" % (_FORMAT, token.encode())


def _format_entry(entry: Entry) -> bytes:
    text = b"%d %d %d %d %d %b" % (entry.shard_id, *entry.windows, entry.first, entry.digests.hex().encode())
    return b"%b:%b" % (text, entry.fingerprints.hex().encode()) if any(entry.fingerprints) else text


def _parse_entry(text: bytes) -> Entry:
    *numbers, joined = text.decode().split(" ")
    shard_id, start, width, total, first = map(int, numbers)
    digests, _, fingerprints = joined.partition(":")
    return Entry(shard_id, Windows(start, width, total), first, bytes.fromhex(digests), bytes.fromhex(fingerprints))
