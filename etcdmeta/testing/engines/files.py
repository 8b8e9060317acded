"""Lists, measures and copies the files in an engine's folder."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG
from typing import NamedTuple

_NODE_FILES = ("gate", "gate.lock", ".gate.new", "gate.stored/1", "gate.unreadable/1")
"""Samples of what a node keeps in the folder. An engine must neither stumble over them, nor change them."""
_NODE_PREFIXES = ("gate", ".gate")
_NODE_CONTENT = b"a file of the node\n"
_BLOCK_BYTES = 512
_MAX_READ_BYTES = 64 * 2**20
"""A sparse file can have terabytes."""


class Usage(NamedTuple):
    """The bytes of some files. Their lengths and their blocks on the disk differ, and an engine may count either."""

    least: int
    most: int


def stat_files(folder: Path) -> dict[str, os.stat_result]:
    """Returns the engine's files and subfolders at any depth, by their relative paths."""
    found, prefixes = {}, [""]
    while prefixes:
        prefix = prefixes.pop()
        # The engine may delete files at the same time.
        with suppress(FileNotFoundError), os.scandir(f"{folder}/{prefix}") as items:
            for item in items:
                name = prefix + item.name
                if name.startswith(_NODE_PREFIXES):
                    continue
                with suppress(FileNotFoundError):
                    found[name] = item.stat(follow_symlinks=False)
                if item.is_dir(follow_symlinks=False):
                    prefixes.append(f"{name}/")
    return found


def find_lengths(folder: Path) -> dict[str, int]:
    """Returns the length of each of the engine's files."""
    return {name: stat.st_size for name, stat in _stat_plain_files(folder).items()}


def measure_usage(folder: Path, leave_out: Collection[str] = ()) -> Usage:
    stats = [stat for name, stat in _stat_plain_files(folder).items() if name not in leave_out]
    measures = [(stat.st_size, stat.st_blocks * _BLOCK_BYTES) for stat in stats]
    return Usage(least=sum(map(min, measures)), most=sum(map(max, measures)))


def _stat_plain_files(folder: Path) -> dict[str, os.stat_result]:
    return {name: stat for name, stat in stat_files(folder).items() if S_ISREG(stat.st_mode)}


def make_node_folder(folder: Path) -> None:
    """Replaces the folder by one with only the files of a node."""
    delete(folder)
    for name in _NODE_FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(_NODE_CONTENT)


def find_changed_node_files(folder: Path) -> list[str]:
    def is_intact(file: Path) -> bool:
        return file.is_file() and file.read_bytes() == _NODE_CONTENT

    return [name for name in _NODE_FILES if not is_intact(folder / name)]


def copy_folder(source: Path, target: Path) -> None:
    """Replaces ``target``. Unlike `shutil.copytree`, cp keeps hard links, and the holes of huge sparse files."""
    delete(target)
    subprocess.run(["cp", "-a", "--", source, target], check=True)


def delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def find_end_of_data(file: Path) -> int:
    """Returns the length without the zeros at the end, which may be room for later entries."""
    with file.open("rb") as opened:
        return len(opened.read(_MAX_READ_BYTES).rstrip(b"\0"))
