"""Small files with one line of JSON, and one with the SHA-256 of that line. A full disk does not prevent a change."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import BinaryIO

from etcdmeta.durable_files import sync_folder
from etcdmeta.reading import decode_text


def seal(text: str) -> bytes:
    """Returns the content of the file."""
    line = text.encode()
    return line + b"\n" + _checksum(line) + b"\n"


def unseal(content: bytes) -> bytes | None:
    """Returns the line of JSON, or None if it does not match its checksum."""
    line, _, checksum = decode_text(content, "replace").encode().partition(b"\n")
    return line if checksum.strip() == _checksum(line.rstrip()) else None


def overwrite(path: Path, content: bytes, max_read_bytes: int) -> None:
    """Raises OSError. Readers ignore spaces at the end of the file.

    The size of a file reaches the disk separately from its contents. So the write of the content must not change it.
    """
    with path.open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        if size < len(content):
            _write_durably(file, b" " * (len(content) - size))
        file.seek(0)
        _write_durably(file, content.ljust(min(size, max_read_bytes)))
    sync_folder(path.parent)  # the replacement may have failed only at this, its last step


def _write_durably(file: BinaryIO, content: bytes) -> None:
    file.write(content)
    file.flush()
    os.fsync(file.fileno())


def _checksum(line: bytes) -> bytes:
    return hashlib.sha256(line).hexdigest().encode()
