"""`ShardFiles`: finds the files of one shard in a node's folder, whatever the storage, and damages them."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from etcdmeta.agent.datadir import CACHE_FILE
from etcdmeta.nodetest.results import NotTestable

MARKED_VALUE = 0x5A17_C3D9_4E61
"""A value that can be found in a file, as text or as an integer. A double holds it exactly."""
_CHANGED_VALUE = MARKED_VALUE + 1
"""It is greater, so it would also win against the true one."""
_VALUE_BYTES = 6
_MIN_DATA_BYTES = 256
"""A smaller file may be the node's record that the shard has files. Without that, it could notice no loss."""
_BLOCK_BYTES = 4096


def list_files(folder: Path) -> dict[Path, int]:
    """The sizes of all files below the folder, without the cache of an embedded agent."""
    sizes = {}
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):  # the node is running
            if path.is_file() and not path.is_symlink() and CACHE_FILE not in path.name:
                sizes[path] = path.stat().st_size
    return sizes


class ShardFiles:
    """The files that have appeared in ``folder`` since the listing ``before``, and are large enough to hold points.

    If some of them have the shard's id in their path, only those count. There are none if the node keeps all shards in
    the same files, or outside of its folder.
    """

    def __init__(self, folder: Path, before: Collection[Path], shard_id: int) -> None:
        self._folder = folder
        self._before = before
        self._id_pattern = re.compile(rf"(?<![0-9])0*{shard_id}(?![0-9])")
        self._paths: list[Path] = []
        self._older: dict[Path, bytes] = {}

    def look(self) -> None:
        """Call this before another shard gets files."""
        sizes = list_files(self._folder)
        new = sorted(path for path, size in sizes.items() if path not in self._before and size >= _MIN_DATA_BYTES)
        self._paths = list(filter(self._has_id, new)) or new

    def exist(self) -> bool:
        return any(path.exists() for path in self._paths)

    def save_as_older_version(self) -> None:
        """Also saves the shard's small files beside them. Without its own list of files, a version is just damaged."""
        self.look()
        folders = {path.parent for path in self._paths}
        beside = [path for path in list_files(self._folder) if path.parent in folders and path not in self._before]
        self._older = _read_files({*self._paths, *filter(self._has_id, beside)})

    def __str__(self) -> str:
        return ", ".join(map(self._name, self._paths))

    # --- Faults. Each returns what it has done.

    def delete(self) -> str:
        for path in self._paths:
            path.unlink(missing_ok=True)
        return f"delete {self}"

    def empty(self) -> str:
        for path in _read_files(self._paths):
            path.write_bytes(b"")
        return f"empty {self}"

    def cut_in_half(self) -> str:
        path, content = self._read_largest()
        path.write_bytes(content[: len(content) // 2])
        return f"cut {self._name(path)} in half"

    def zero_a_block(self) -> str:
        path, content = self._read_largest()
        offset = len(content) // 2 // _BLOCK_BYTES * _BLOCK_BYTES
        _overwrite(path, offset, bytes(min(_BLOCK_BYTES, len(content) - offset)))
        return f"fill a block in the middle of {self._name(path)} with zeros"

    def change_a_value(self) -> str:
        """Changes each occurrence, because a file may also have outdated ones. Safe under a running node."""
        has_changed = False
        for path, content in _read_files(self._paths).items():
            for marked, changed in zip(_encode(MARKED_VALUE), _encode(_CHANGED_VALUE), strict=True):
                for match in re.finditer(re.escape(marked), content):
                    _overwrite(path, match.start(), changed)
                    has_changed = True
        if has_changed:
            return f"change the value {MARKED_VALUE} to {_CHANGED_VALUE} in {self}"
        path, content = self._read_largest()  # the storage compresses its values, or encodes them in another way
        middle = len(content) // 2
        _overwrite(path, middle, bytes(byte ^ 1 for byte in content[middle : middle + 1]))
        return f"change a byte in the middle of {self._name(path)}"

    def put_back_older_version(self) -> str:
        self.delete()
        for path, content in self._older.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        return f"put back an older version of {self}"

    def _has_id(self, path: Path) -> bool:
        return self._id_pattern.search(self._name(path)) is not None

    def _read_largest(self) -> tuple[Path, bytes]:
        contents = _read_files(self._paths)
        if not contents:
            raise NotTestable(f"the node has replaced the files of a shard by itself: {self}")
        largest = max(contents, key=lambda path: len(contents[path]))
        return largest, contents[largest]

    def _name(self, path: Path) -> str:
        return str(path.relative_to(self._folder))


def _read_files(paths: Collection[Path]) -> dict[Path, bytes]:
    """A storage may delete a file at any time, such as a log that it no longer needs."""
    contents = {}
    for path in paths:
        with suppress(FileNotFoundError):
            contents[path] = path.read_bytes()
    return contents


def _encode(value: int) -> tuple[bytes, ...]:
    return str(value).encode(), value.to_bytes(_VALUE_BYTES, "big"), value.to_bytes(_VALUE_BYTES, "little")


def _overwrite(path: Path, offset: int, content: bytes) -> None:
    """Keeps the file and its size, so a node that has mapped it into memory does not crash."""
    with suppress(FileNotFoundError), path.open("r+b") as file:
        file.seek(offset)
        file.write(content)
