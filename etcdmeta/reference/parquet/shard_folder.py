"""`ShardFolder`: reads and changes the files of one shard.

A change takes effect when the list is replaced. Until then, the names of its files end in ``.new``. So ``*.parquet``
never matches an incomplete file, and each file that the list lacks can be explained:

- with ``.new``, it is left from a change that did not take effect,
- with ``.old``, a compaction or an erasure has replaced it while a query needed it,
- with a number that the list has passed, and with all listed files there, it was replaced,
- otherwise an older list was put back, which is damage.
"""

from __future__ import annotations

import io
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from etcdmeta.durable_files import sync_folder
from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import Batch, join_batches
from etcdmeta.reference.parquet.data_file import DataFile, EncodedFile, FileStyle, encode_file, noticing_damage
from etcdmeta.reference.parquet.file_list import (
    EMPTY_LIST,
    LIST_NAME,
    FileList,
    FileName,
    ListedFile,
    decode_list,
    encode_list,
)
from etcdmeta.reference.parquet.pins import is_pinned

_NEW = ".new"
_OLD = ".old"
_SUFFIXES = (_NEW, "", _OLD)
"""A file gets its names in this order. A query that tries them in the same order finds it even while it is renamed."""


class ShardFolder:
    """Serves one call of the storage, so that each call sees what is on the disk. Raises `ShardDamaged` and OSError.

    Only `clean_up` and `add` change files. The others may overlap a change if their files are pinned.
    ``expected`` is the `file_list` of an earlier call. It only saves time.
    """

    def __init__(self, path: Path, shard_id: int, expected: FileList = EMPTY_LIST) -> None:
        self.path = path
        self._prefix = f"{path}/"
        """The paths of files are plain strings. With `Path`, they would take a tenth of the time of a small write."""
        self.shard_id = shard_id
        self.damaged: set[str] = set()
        """The names of the listed files for which this object has raised `ShardDamaged`."""
        self._checked: set[ListedFile] = set()
        # In this order, a query or another process does not take the node's latest file for a sign of an older list.
        present = _list_names(path, shard_id)
        with noticing_damage(shard_id, f"its file {LIST_NAME}"):
            self._list = decode_list(shard_id, (path / LIST_NAME).read_bytes(), expected)
        self._unlisted = present - self._list.names - {LIST_NAME}
        absent = self._list.names - present
        self._unrenamed = {name for name in absent if name + _NEW in present}
        # A write may have added files since the folder was listed.
        self._missing = {name for name in absent if not self._exists(name)}
        for name in filter(None, map(FileName.parse, self._unlisted)):
            # The numbers begin anew when a shard is created again, so a list from before that can have greater ones.
            if name.number >= self._list.next_number or self._missing:
                raise ShardDamaged(f"its file {LIST_NAME} is older than its file {name}", value=shard_id)

    @property
    def file_list(self) -> FileList:
        return self._list

    @property
    def files(self) -> tuple[ListedFile, ...]:
        return self._list.files

    def read(self, file: ListedFile) -> list[Batch]:
        return self.load(file).read()

    def check(self, file: ListedFile) -> None:
        if file not in self._checked:
            self.load(file)

    def load(self, file: ListedFile, groups: Sequence[int] | None = None) -> DataFile:
        """Reads and checks all bytes, or those of some row groups. The result holds no file descriptor."""
        try:
            with noticing_damage(self.shard_id, f"its file {file.name}"), self._open(file.name) as opened:
                loaded = DataFile(self.shard_id, file.name, opened)
                if groups is None:
                    loaded.check()
                    self._checked.add(file)
                else:
                    loaded.check_groups(groups)
        except ShardDamaged:
            self.damaged.add(file.name)
            raise
        return loaded

    def check_sizes(self) -> None:
        """Finds files that are missing or were cut, without reading any."""
        for file in self.files:
            with noticing_damage(self.shard_id, f"its file {file.name}"):
                size = os.stat(self._locate(file)).st_size
            if size != file.disk_bytes:
                reason = f"its file {file.name} has {size} bytes instead of {file.disk_bytes}"
                raise ShardDamaged(reason, value=self.shard_id)

    def require_files(self, known_damage: Collection[str]) -> None:
        """Raises for missing files, except for those with these names."""
        if missing := self._missing.difference(known_damage):
            self.damaged |= missing
            raise ShardDamaged(f"its file {min(missing)} is missing", value=self.shard_id)

    def _exists(self, name: str) -> bool:
        return any(os.path.lexists(self._prefix + name + suffix) for suffix in _SUFFIXES)

    def _open(self, name: str) -> io.BufferedReader:
        # A listed file has ".new" only for a moment, so this first try nearly always succeeds.
        for suffix in ("", *_SUFFIXES):
            with suppress(FileNotFoundError):
                return open(self._prefix + name + suffix, "rb")
        raise ShardDamaged(f"its file {name} is missing", value=self.shard_id)

    def _locate(self, file: ListedFile) -> str:
        return self._prefix + (file.name + _NEW if file.name in self._unrenamed else file.name)

    def clean_up(self) -> None:
        """Finishes or undoes a change that was interrupted, and deletes unpinned old files. Call it before `add`."""
        self._delete_old_files()
        replaced = []
        for name in filter(_is_data_file, self._unlisted):
            if not name.endswith(_NEW):
                replaced.append(name)
            elif name.removesuffix(_NEW) not in self._unrenamed:
                os.unlink(self._prefix + name)
        if self._unrenamed or replaced:
            self._finish(self._unrenamed, replaced)
        self._unrenamed, self._unlisted = set(), set()

    def has_old_files(self) -> bool:
        """Whether files are left that were replaced while a query needed them."""
        return bool(_find_old_files(_list_names(self.path, self.shard_id)))

    def _delete_old_files(self) -> None:
        for name in _find_old_files(self._unlisted):
            if not is_pinned(self.path, name):
                os.unlink(self._prefix + name + _OLD)

    def add(
        self, batches: Iterable[Batch], style: FileStyle, replaced: Collection[ListedFile] = ()
    ) -> list[ListedFile]:
        """Durably adds a file for each batch, and deletes ``replaced``. Returns the new lines of the list.

        After an error, open the folder again.
        """
        added: list[ListedFile] = []
        new_list = self._prefix + LIST_NAME + _NEW
        try:
            for number, rows in enumerate(batches, self._list.next_number):
                added.append(self._write_data_file(number, encode_file(self.shard_id, rows, style)))
            changed = self._list.remove(replaced).add(added)
            _write_durably(new_list, encode_list(self.shard_id, changed))
            sync_folder(self.path)
            os.replace(new_list, self._prefix + LIST_NAME)
        except Exception:
            # The list on the disk decides what is garbage, because a rename that fails may have happened all the same.
            with suppress(OSError, ShardDamaged):
                Path(new_list).unlink(missing_ok=True)
                ShardFolder(self.path, self.shard_id).clean_up()
            raise
        self._list = changed
        self._finish([file.name for file in added], [file.name for file in replaced])
        return added

    def _write_data_file(self, number: int, encoded: EncodedFile) -> ListedFile:
        name = str(FileName(number, encoded.checksum))
        _write_durably(self._prefix + name + _NEW, encoded.content)
        return ListedFile(name, len(encoded.content), encoded.memory_bytes, encoded.first_time, encoded.last_time)

    def _finish(self, added: Iterable[str], obsolete: Iterable[str]) -> None:
        """A power failure may undo these steps. `clean_up` then repeats them."""
        sync_folder(self.path)  # the list must be durable before anything that follows from it
        for name in added:
            os.replace(self._prefix + name + _NEW, self._prefix + name)
        for name in obsolete:
            with suppress(FileNotFoundError):
                if is_pinned(self.path, name):
                    os.replace(self._prefix + name, self._prefix + name + _OLD)
                else:
                    os.unlink(self._prefix + name)


def make_empty_folder(path: Path, shard_id: int) -> None:
    path.mkdir()
    _write_durably(f"{path}/{LIST_NAME}", encode_list(shard_id, EMPTY_LIST))
    sync_folder(path)


def read_intact_rows(path: Path, shard_id: int) -> Iterator[Batch]:
    """Of each file of this shard, the row groups that match their checksums, whatever the list says."""
    seen: set[str] = set()
    has_file_vanished = True
    with suppress(ShardDamaged):
        # A write between two steps may compact files that were not read yet. Their rows are then in new ones.
        while has_file_vanished:
            has_file_vanished = False
            for name in sorted(filter(_is_data_file, _list_names(path, shard_id) - seen)):
                seen.add(name)
                if not os.path.lexists(path / name):
                    has_file_vanished = True
                elif groups := _read_intact_groups(path / name, shard_id):
                    yield join_batches(groups)


def _read_intact_groups(path: Path, shard_id: int) -> list[Batch]:
    batches: list[Batch] = []
    with suppress(ShardDamaged), _open_data_file(path, shard_id) as file:
        for index in file.row_groups:
            with suppress(ShardDamaged):
                batches += file.read_row_group(index)
    return batches


def _list_names(path: Path, shard_id: int) -> set[str]:
    with noticing_damage(shard_id, "its folder"):
        return set(os.listdir(path))


def _find_old_files(names: Iterable[str]) -> list[str]:
    """Returns the names that they had while they were listed."""
    former_names = (name.removesuffix(_OLD) for name in names if name.endswith(_OLD))
    return list(filter(FileName.parse, former_names))


def _is_data_file(name: str) -> bool:
    return FileName.parse(name.removesuffix(_NEW)) is not None


@contextmanager
def _open_data_file(path: Path, shard_id: int) -> Iterator[DataFile]:
    name = path.name.removesuffix(_NEW)
    with noticing_damage(shard_id, f"its file {name}"), path.open("rb") as file:
        yield DataFile(shard_id, name, file)


def _write_durably(path: str, content: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
    try:
        rest = memoryview(content)
        while rest:
            rest = rest[os.write(descriptor, rest) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
