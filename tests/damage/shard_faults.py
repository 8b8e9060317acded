"""The seven `faults` in a shard of either storage. ``shard`` is the path of its folder or of its SQLite file."""

import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from random import Random

from etcdmeta.demo.shard_files import (
    JOURNAL_NAME,
    LIST_NAME,
    Key,
    is_sqlite,
    open_sqlite,
    read_listed_files,
    read_parquet_values,
)
from etcdmeta.reference.parquet.file_list import EMPTY_LIST
from etcdmeta.reference.parquet.list_format import FORMAT_WITHOUT_BLOCKS, encode_list
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from tests.damage import faults

SHARD_FILES = ("parquet", "list", "journal", "sqlite")
"""One of a shard's Parquet files, the list of these files, its journal, and the only file of a SQLite shard."""

BLOCK_FILES = ("block", "index", "unfinished block")
"""One file of a block, the index of a block, and a file of a block that is being made."""

Image = dict[str, bytes]
"""The files of a shard at one moment, by their names."""


def inflict(file: str, fault: str, shard: Path, rng: Random, older: Image | None) -> str:
    """``file``: one of `SHARD_FILES`. Returns what it did, for a log.

    A Parquet file never changes, so it has no older version. For that fault, the whole folder is put back.
    """
    if file == "journal":
        return _inflict_on_journal(fault, shard / JOURNAL_NAME, rng, older)
    if fault != faults.OLDER_VERSION:
        return faults.inflict(fault, choose_file(file, shard, rng), rng)
    if file == "list":
        return faults.put_back(shard / LIST_NAME, _find_older_list(shard, older))
    return put_back_image(shard, older)


def _inflict_on_journal(fault: str, path: Path, rng: Random, older: Image | None) -> str:
    """Raises FileNotFoundError if it has no change to lose. A running node may empty it at any moment."""
    if path.stat().st_size:
        with suppress(ValueError, IndexError):  # An empty file has no place for a fault.
            return faults.inflict(fault, path, rng, (older or {}).get(JOURNAL_NAME, b""))
    raise FileNotFoundError(f"{path} is empty")


def _find_older_list(shard: Path, older: Image) -> bytes:
    """Most writes change only the journal. If the image has the present list, this returns the shard's first one."""
    if older[LIST_NAME] != (shard / LIST_NAME).read_bytes():
        return older[LIST_NAME]
    return encode_list(int(shard.name), EMPTY_LIST, FORMAT_WITHOUT_BLOCKS)


def leaves_no_trace(file: str, fault: str) -> bool:
    """Whether only another copy shows the fault. An older list or journal shows itself by the newer files."""
    return fault == faults.OLDER_VERSION and file in ("parquet", "sqlite")


def choose_file(file: str, shard: Path, rng: Random) -> Path:
    """For any file but the journal. Raises FileNotFoundError if a Parquet shard has no rows."""
    if file == "sqlite":
        return shard
    if file == "list":
        return shard / LIST_NAME
    names = sorted(read_listed_files(shard).keys() - {LIST_NAME, JOURNAL_NAME})
    if not names:
        raise FileNotFoundError(f"{shard} has no Parquet file")
    return shard / rng.choice(names)


def take_image(shard: Path, lock_timeout: float = 30.0) -> Image:
    """The node may write meanwhile."""
    if not is_sqlite(shard):
        return read_listed_files(shard)
    with open_sqlite(shard, lock_timeout) as connection:
        return {shard.name: connection.serialize()}


def put_back_image(shard: Path, image: Image) -> str:
    if is_sqlite(shard):
        return faults.put_back(shard, image[shard.name])
    with tempfile.TemporaryDirectory(prefix=".image-", dir=shard.parent) as temporary:
        folder = _write_image(Path(temporary, "image"), image)
        shard.rename(Path(temporary, "replaced"))
        folder.rename(shard)
    return f"replaced {shard} by an image of {len(image)} files"


def delete_shard(shard: Path) -> None:
    if is_sqlite(shard):
        shard.unlink()
    else:
        shutil.rmtree(shard)


def read_checked_values(shard: Path) -> dict[Key, str]:
    """For a Parquet shard. Raises `ShardDamaged` or one of `UNREADABLE`, unless each of its bytes is intact."""
    with tempfile.TemporaryDirectory() as temporary:
        # In a copy, no compaction takes a file away.
        folder = ShardFolder(_write_image(Path(temporary, "image"), take_image(shard)), int(shard.name))
        for file in folder.files:
            folder.check(file)
        return read_parquet_values(folder.path)


def _write_image(folder: Path, image: Image) -> Path:
    folder.mkdir()
    for name, content in image.items():
        (folder / name).write_bytes(content)
    return folder
