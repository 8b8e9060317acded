"""Writes files so that a crash or a power failure leaves the old file or the complete new one.

Only the process's user can use the files and folders that these functions create, whatever the umask is.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

log = logging.getLogger(__name__)

_SYNC_NOT_OFFERED = frozenset({errno.EACCES, errno.EPERM, errno.EINVAL, errno.EROFS})
"""The user may not open the folder, or its file system cannot sync, like a read-only one above a mount point."""


class NameNotDurable(OSError):
    """The file is complete and has its name, but a power failure may still undo that."""


@contextmanager
def write_atomically(path: Path, temporary: Path, *, overwrite: bool = True) -> Iterator[BinaryIO]:
    """Yields the file ``temporary``, with mode 0600, and gives it the name ``path`` if the block succeeds.

    The block can write and read the file. Raises `FileExistsError` if ``path`` exists at the end and ``overwrite`` is
    False. After any error but `NameNotDurable`, ``path`` is unchanged.
    """
    try:
        temporary.unlink(missing_ok=True)
        with open(os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "w+b") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        if overwrite:
            temporary.replace(path)
        else:
            os.link(temporary, path)  # Unlike a rename, this never replaces a file.
    finally:
        with suppress(OSError):
            temporary.unlink()
    try:
        sync_folder(path.parent)
    except OSError as error:
        raise NameNotDurable(*error.args) from error


def replace_file(path: Path, content: bytes) -> None:
    """Replaces or creates a file that only one process writes. Raises OSError."""
    # The temporary name is fixed, so that crashes leave at most one such file.
    with write_atomically(path, path.with_name(f".{path.name}.new")) as file:
        file.write(content)


def open_to_append(path: Path) -> BinaryIO:
    """Like ``path.open("ab")``, but a new file gets the mode 0600. Raises OSError."""
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "ab")


def write_durably(path: str, content: bytes) -> None:
    """Creates or overwrites a file, whose content then survives a power failure. Its name may not. Raises OSError."""
    _write_and_sync(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), content)


def append_durably(path: str, content: bytes) -> None:
    """Extends a file that exists. A crash or an error may leave a part of the content. Raises OSError."""
    _write_and_sync(os.open(path, os.O_WRONLY | os.O_APPEND), content)


def rewrite_durably(path: Path) -> None:
    """Makes the content of a file survive a power failure, even if an earlier fsync has failed. Raises OSError.

    Linux forgets which pages such an fsync has not written, so the file is overwritten with its own bytes.
    """
    content = path.read_bytes()
    _write_and_sync(os.open(path, os.O_WRONLY), content)


def _write_and_sync(descriptor: int, content: bytes) -> None:
    try:
        rest = memoryview(content)
        while rest:
            rest = rest[os.write(descriptor, rest) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_private_folder(path: Path, *, exist_ok: bool = True) -> None:
    """Creates a folder with mode 0700, and does not sync it. One that exists keeps its mode. Raises OSError.

    It creates no parent, so that a lost folder of shards does not come back as an empty one.
    """
    path.mkdir(0o700, exist_ok=exist_ok)


def create_folder(path: Path) -> None:
    """Creates a folder and its parents if they are missing, so that they survive a power failure. Raises OSError."""
    missing_parents = [parent for parent in path.parents if not parent.exists()]
    is_new = not path.is_dir()
    for folder in (*reversed(missing_parents), path):
        make_private_folder(folder)
    # The creator of an existing folder may not have synced it.
    for folder in (path, *missing_parents):
        try:
            sync_folder(folder.parent)
        except OSError as error:
            if error.errno in _SYNC_NOT_OFFERED:
                log.debug("%s offers no sync: %s", folder.parent, error.strerror)
            elif is_new:
                raise
            else:  # A node must start on a full or damaged disk.
                log.warning("cannot sync %s: %s; check that disk", folder.parent, error.strerror)


def sync_folder(path: Path) -> None:
    """Makes the names of new files in a folder survive a power failure. Raises OSError."""
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def is_out_of_space(error: BaseException) -> bool:
    """Whether the error says that a disk has no free blocks or inodes, or that a quota is used up."""
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
