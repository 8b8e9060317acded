"""What the programs share that convert the shards of a stopped node for an older release."""

from __future__ import annotations

import argparse
import os
import shutil
import sqlite3
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, NodeAlreadyRunning, ShardDamaged
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.file_list import LIST_NAME
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.replication.gate_file import GateFile

HEAL_FIRST = "start the node with this release until `etcdmeta health` shows no damage, then stop it and try again"
_WHICH_FOLDER = "the --data-dir of a reference node, or the folder of a ParquetStorage"


class Conversion(NamedTuple):
    """``convert`` gets the given folder, and returns the number of converted shards. That then has no ``removed``."""

    module: str
    description: str | None
    convert: Callable[[Path], int]
    removed: str

    def run(self, arguments: Sequence[str] | None) -> int:
        """Returns the exit code."""
        parser = argparse.ArgumentParser(prog=f"python -m {self.module}", description=self.description)
        parser.add_argument("data_dir", metavar="DATA_DIR", type=Path, help=_WHICH_FOLDER)
        data_dir = parser.parse_args(arguments).data_dir
        try:
            folder = _find_shards(data_dir)
            count = self.convert(data_dir)
        except EtcdMetaError as error:
            report(f"error: {error}")
            return 1
        except (OSError, sqlite3.Error) as error:
            report(f"error: {error}\nNothing is lost. Remove the cause, and run this again before you start the node.")
            return 1
        except KeyboardInterrupt:
            report("Interrupted. Nothing is lost. Run this again before you start the node.")
            return 130
        sys.stdout.write(f"Converted shards: {count}. {folder} has no {self.removed} now.\n")
        return 0


@contextmanager
def lock_shards(data_dir: Path) -> Iterator[Path]:
    """Yields the folder of the shards, on which no node can start meanwhile."""
    folder = _find_shards(data_dir)
    try:
        gate = GateFile(folder / "gate")
    except NodeAlreadyRunning:
        raise NodeAlreadyRunning(f"a node or another conversion is running on {folder}", remedy="stop it") from None
    with closing(gate):
        give_to_owner_of(folder, folder / "gate.lock")
        yield folder


def convert_folders(data_dir: Path, convert_shard: Callable[[ShardFolder], bool]) -> int:
    """Passes each Parquet shard to ``convert_shard``. Returns for how many that has returned True."""
    with lock_shards(data_dir) as shards:
        storage = ParquetStorage(shards)
        converted = 0
        for shard_id in sorted(storage.parquet_shards()):
            shutil.rmtree(storage.temporary_path(shard_id), ignore_errors=True)
            if storage.shard_path(shard_id).exists():
                with explaining_damage(shard_id):
                    converted += _convert_folder(ShardFolder(storage.shard_path(shard_id), shard_id), convert_shard)
        return converted


def _convert_folder(folder: ShardFolder, convert_shard: Callable[[ShardFolder], bool]) -> bool:
    try:
        return convert_shard(folder)
    finally:
        for path in folder.path.iterdir():
            give_to_owner_of(folder.path, path)


def _find_shards(data_dir: Path) -> Path:
    """A storage's folder can have any name, so only its files show what it is."""
    if not data_dir.is_dir():
        raise ConfigurationInvalid(f"{data_dir} is not a folder", value=str(data_dir), remedy=f"pass {_WHICH_FOLDER}")
    if (data_dir / "gate").is_file() or any(data_dir.glob(f"[0-9]*/{LIST_NAME}")):
        return data_dir
    if (data_dir / "shards").is_dir():
        return data_dir / "shards"
    raise ConfigurationInvalid(
        f"{data_dir} has no shards, and no folder named shards",
        value=str(data_dir),
        remedy=f"pass {_WHICH_FOLDER}",
    )


@contextmanager
def explaining_damage(shard_id: int) -> Iterator[None]:
    try:
        yield
    except ShardDamaged as error:
        remedy = f"{HEAL_FIRST}. `etcdmeta shard verify {shard_id}` makes the node notice the damage"
        raise ShardDamaged(f"shard {shard_id} is damaged: {error.message}", remedy=remedy) from error


def give_to_owner_of(model: Path, path: Path) -> None:
    """An operator may run this with sudo, and the node must be able to write its files afterwards."""
    owner = model.stat()
    if os.geteuid() == 0 and owner.st_uid != 0:
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def report(text: str) -> None:
    sys.stderr.write(f"{text}\n")
