"""Seven faults that a file system can do to one file. They work whether or not a node is using the file.

``inflict(fault, path, rng, older)`` does one of `FAULTS` by its name. Each function returns what it did, for a log.
"""

import os
import re
import shutil
from pathlib import Path
from random import Random

BLOCK_BYTES = 4096

OLDER_VERSION = "older version"
FAULTS = ("deleted", "emptied", "cut in half", "block of zeros", "changed byte", OLDER_VERSION, "read errors")


def inflict(fault: str, path: Path, rng: Random, older: bytes | None = None) -> str:
    """``rng`` chooses positions. ``older``: an earlier content of the file, which only `OLDER_VERSION` needs."""
    match fault:
        case "deleted":
            return delete(path)
        case "emptied":
            return empty(path)
        case "cut in half":
            return cut_in_half(path)
        case "block of zeros":
            return zero_block(path, rng)
        case "changed byte":
            return change_byte(path, rng)
        case "older version" if older is not None:
            return put_back(path, older)
        case "read errors":
            return make_unreadable(path)
    raise ValueError(f"{fault!r} is not one of {FAULTS}, or it lacks the older content")


def delete(path: Path) -> str:
    path.unlink()
    return f"deleted {path}"


def empty(path: Path) -> str:
    os.truncate(path, 0)
    return f"emptied {path}"


def cut_in_half(path: Path) -> str:
    size = path.stat().st_size // 2
    os.truncate(path, size)
    return f"cut {path} to {size} bytes"


def zero_block(path: Path, rng: Random) -> str:
    """Fills one aligned block with zeros. The file keeps its size, so a small one becomes all zeros."""
    size = path.stat().st_size
    offset = rng.randrange(0, size, BLOCK_BYTES)
    length = min(BLOCK_BYTES, size - offset)
    _overwrite(path, offset, bytes(length))
    return f"zeroed {length} bytes at {offset} of {path}"


def change_byte(path: Path, rng: Random, *, within: bytes | None = None) -> str:
    """Flips one bit. ``within``: a text in the file that must be hit, because a random byte is often unused."""
    content = path.read_bytes()
    if within is None:
        offset = rng.randrange(len(content))
    else:
        places = [found.start() for found in re.finditer(re.escape(within), content)]
        offset = rng.choice(places) + rng.randrange(len(within))
    return change_byte_at(path, offset, rng)


def change_byte_at(path: Path, offset: int, rng: Random) -> str:
    content = path.read_bytes()
    changed = content[offset] ^ (1 << rng.randrange(8))
    _overwrite(path, offset, bytes([changed]))
    return f"changed byte {offset} of {path} from {content[offset]:#04x} to {changed:#04x}"


def put_back(path: Path, older: bytes) -> str:
    """Replaces the file in one step, so that nobody reads a mixture of both versions."""
    temporary = path.with_name(f".older-{path.name}.tmp")
    temporary.write_bytes(older)
    shutil.copymode(path, temporary)
    temporary.replace(path)
    return f"put back an older version of {path}, with {len(older)} bytes"


def make_unreadable(path: Path) -> str:
    """The name stays and can be renamed, replaced or deleted, as with bad sectors, but every read of it fails.

    Permissions do not stop root, so the file becomes a link to an empty folder. The error is EISDIR instead of EIO.
    """
    folder = path.with_name(".unreadable")
    folder.mkdir(exist_ok=True)
    temporary = path.with_name(f".unreadable-{path.name}.tmp")
    temporary.symlink_to(folder.name)
    temporary.replace(path)
    return f"made {path} unreadable"


def _overwrite(path: Path, offset: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)
