"""`ShardFolder`: reads and changes the files of one shard.

A change takes effect when the list has it. Until then, the names of its files end in ``.new``. So ``*.parquet``
never matches an incomplete file, and each file that the list lacks can be explained:

- with ``.new``, it is left from a change that did not take effect,
- with ``.old``, a compaction or an erasure has replaced it while a query needed it,
- with a number that the list has passed, and with all listed files there, it was replaced,
- otherwise an older list was put back, or its journal was cut, which is damage.

An index has no rows, so its loss is no damage. It gets its final name at once, and is garbage unless the list has it.
"""

from __future__ import annotations

import errno
import io
import os
import zlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from etcdmeta.durable_files import make_private_folder, sync_folder, write_durably
from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import Batch, join_batches
from etcdmeta.reference.parquet.block_index import BlockIndex, StagedIndex
from etcdmeta.reference.parquet.checked_file import CheckedBytes, FooterCache, noticing_damage
from etcdmeta.reference.parquet.data_file import DataFile, EncodedFile, FileStyle, encode_file
from etcdmeta.reference.parquet.file_list import (
    DATA_SUFFIX,
    EMPTY_LIST,
    INDEX_SUFFIX,
    JOURNAL_NAME,
    LIST_NAME,
    Block,
    FileList,
    FileName,
    ListedFile,
)
from etcdmeta.reference.parquet.list_format import FORMAT_WITH_JOURNAL, FORMAT_WITHOUT_BLOCKS, encode_list
from etcdmeta.reference.parquet.pins import is_pinned
from etcdmeta.reference.parquet.stored_list import NEW_LIST_NAME, StoredList, read_list, replace_list
from etcdmeta.reference.parquet.written_rows import WrittenRows

_NEW = ".new"
_OLD = ".old"
_SUFFIXES = (_NEW, "", _OLD)
"""A file gets its names in this order. A query that tries them in the same order finds it even while it is renamed."""


class StagedFile(NamedTuple):
    """A durable file outside of the shard's folder. It gets another number when it is listed."""

    path: Path
    checksum: int
    listed: ListedFile


class StagedBlock(NamedTuple):
    """The files of a new block, in their order."""

    files: Sequence[StagedFile]
    staged_index: StagedIndex


class FolderState(NamedTuple):
    """A shard's list, and the names by which its folder is known to differ from that.

    ``unlisted`` files wait for `ShardFolder.clean_up`, and ``unrenamed`` ones are listed, but still end in ``.new``.
    """

    stored: StoredList
    unlisted: frozenset[str] = frozenset()
    unrenamed: frozenset[str] = frozenset()
    missing: frozenset[str] = frozenset()

    @property
    def has_replaced_files(self) -> bool:
        """Whether a crash has left files that were replaced. They may go only while all listed files are there."""
        return any(map(FileName.parse, self.unlisted))


class ShardFolder:
    """Serves one call of the storage, so that each call sees what is on the disk. Raises `ShardDamaged` and OSError.

    Only the methods from `clean_up` on change files. The others may overlap a change if their files are pinned.
    `ReadAhead` keeps an object between calls without a pin, so it expects that a file may be gone.
    ``known`` is the `state` that an earlier call has left.

    A caller that ``uses_few_files`` notices if one of these is missing. So the thousands of others are not compared
    with the list, unless that is no longer the known one.
    """

    def __init__(
        self, path: Path, shard_id: int, known: FolderState | None = None, *, uses_few_files: bool = False
    ) -> None:
        self.path = path
        self._prefix = f"{path}/"
        """The paths of files are plain strings. With `Path`, they would take a tenth of the time of a small write."""
        self.shard_id = shard_id
        self.damaged: set[str] = set()
        """The names of the listed files for which this object has raised `ShardDamaged`."""
        self.known_damage: Collection[str] = ()
        """Those for which earlier calls have, as far as the caller knows."""
        self._checked: set[ListedFile] = set()
        self.missing_indexes: set[str] = set()
        if uses_few_files and known is not None and not known.has_replaced_files and known.stored.is_current():
            self.state = known
        else:
            self.state = self._compare_with_list(known)

    def open_again(self) -> None:
        """Looks at the disk anew. After an error in a change, nothing else may be done before that."""
        self.state = self._compare_with_list(self.state)

    def _compare_with_list(self, known: FolderState | None) -> FolderState:
        # In this order, a query or another process does not take the node's latest file for a sign of an older list.
        present = _list_names(self.path, self.shard_id)
        stored = read_list(self.path, self.shard_id, None if known is None else known.stored)
        listed, indexes = stored.listed, stored.listed.indexes
        self.missing_indexes = indexes - present
        unlisted = frozenset(present - listed.names - indexes - {LIST_NAME, JOURNAL_NAME})
        absent = listed.names - present
        unrenamed = frozenset(name for name in absent if name + _NEW in present)
        # A write may have added files since the folder was listed.
        missing = frozenset(name for name in absent if not self._exists(name))
        for name in filter(None, map(FileName.parse, sorted(unlisted))):
            # The numbers begin anew when a shard is created again, so a list from before that can have greater ones.
            if name.number >= listed.next_number or missing:
                raise ShardDamaged(_describe_older_list(stored, name), value=self.shard_id)
        return FolderState(stored, unlisted, unrenamed, missing)

    @property
    def file_list(self) -> FileList:
        return self.state.stored.listed

    @property
    def files(self) -> tuple[ListedFile, ...]:
        return self.file_list.files

    def read(self, file: ListedFile) -> list[Batch]:
        return self.load(file).read()

    def check(self, file: ListedFile) -> None:
        if file not in self._checked:
            self.load(file)

    def check_bytes(self, file: ListedFile, checksum: int) -> None:
        """Like `check`, but quicker. ``checksum`` is the CRC-32 of all bytes, from a time when they were intact."""
        if file in self._checked:
            return
        with suppress(OSError), open(self._prefix + file.name, "rb", buffering=0) as opened:
            if zlib.crc32(opened.read(file.disk_bytes + 1)) == checksum:
                self._checked.add(file)
        self.check(file)

    def check_known_damage(self, files: Iterable[ListedFile]) -> None:
        """Call it before these files are decoded. To find the end of damage takes many tries, which must fail early."""
        for file in files:
            if file.name in self.known_damage:
                self.check(file)

    def load(self, file: ListedFile) -> DataFile:
        """Reads and checks all bytes. The result holds no file descriptor."""
        with self.open_file(file) as loaded:
            loaded.check()
        self._checked.add(file)
        return loaded

    @contextmanager
    def open_file(self, file: ListedFile, footers: FooterCache | None = None) -> Iterator[DataFile]:
        """For reading only some row groups."""
        try:
            with noticing_damage(self.shard_id, f"its file {file.name}"), self._open(file.name) as opened:
                yield DataFile(self.shard_id, file.name, opened, footers)
        except ShardDamaged:
            self.damaged.add(file.name)
            raise

    @contextmanager
    def open_index(self, block: Block, footers: FooterCache) -> Iterator[BlockIndex]:
        """Its `ShardDamaged` concerns only the index. No pin keeps it, because a reader can do without."""
        with noticing_damage(self.shard_id, f"its file {block.index}"), open(self._prefix + block.index, "rb") as file:
            yield BlockIndex(self.shard_id, block.index, file, footers)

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
        if missing := self.state.missing.difference(known_damage):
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
        return self._prefix + (file.name + _NEW if file.name in self.state.unrenamed else file.name)

    def clean_up(self) -> None:
        """Finishes or undoes a change that was interrupted, and deletes unpinned old files. Call it before a change."""
        unlisted, unrenamed = self.state.unlisted, self.state.unrenamed
        self.state = self.state._replace(unlisted=frozenset(), unrenamed=frozenset())
        self._delete_old_files(unlisted)
        if NEW_LIST_NAME in unlisted:
            os.unlink(self._prefix + NEW_LIST_NAME)
        replaced = [name for name in unlisted if FileName.parse(name, INDEX_SUFFIX)]
        for name in filter(_is_data_file, unlisted):
            if not name.endswith(_NEW):
                replaced.append(name)
            elif name.removesuffix(_NEW) not in unrenamed:
                os.unlink(self._prefix + name)
        if unrenamed or replaced:
            self.state.stored.sync()
            self._finish(unrenamed, replaced)

    def has_old_files(self) -> bool:
        """Whether files are left that were replaced while a query needed them."""
        return bool(_find_old_files(_list_names(self.path, self.shard_id)))

    def _delete_old_files(self, unlisted: Iterable[str]) -> None:
        kept = []
        for name in _find_old_files(unlisted):
            if is_pinned(self.path, name):
                kept.append(name)
            else:
                with suppress(FileNotFoundError):
                    os.unlink(self._prefix + name + _OLD)
        self._note_old_files(kept)

    def _note_old_files(self, names: Collection[str]) -> None:
        if names:
            self.state = self.state._replace(unlisted=self.state.unlisted.union(name + _OLD for name in names))

    # --- Changes. Each is durable when it returns. After an error, call `open_again`.

    def add(
        self,
        batches: Iterable[Batch],
        style: FileStyle,
        replaced: Collection[ListedFile] = (),
        written_rows: WrittenRows | None = None,
    ) -> list[ListedFile]:
        """Adds a loose file for each batch, and deletes ``replaced``. Returns the new lines of the list."""
        with self._undoing_on_error():
            numbered = enumerate(batches, self.file_list.next_number)
            added = [self._write_data_file(number, rows, style, written_rows) for number, rows in numbered]
            self._commit(self.file_list.remove(replaced).add(added), added, replaced)
        return added

    def rewrite(self, file: ListedFile, rows: Batch, style: FileStyle) -> ListedFile:
        """Replaces a file by one with some of its rows, in their order. That takes its place in its block."""
        with self._undoing_on_error():
            added = self._write_data_file(self.file_list.next_number, rows, style)
            changed = self.file_list.remove([file]).add([added])
            for block in self.file_list.blocks:
                if file in block.files:
                    changed = changed.set_block(Block(tuple(added if each == file else each for each in block.files)))
            self._commit(changed, [added], [file])
        return added

    def add_blocks(self, blocks: Sequence[StagedBlock], replaced: Collection[ListedFile]) -> None:
        """Moves the files of the blocks into the folder, and deletes ``replaced``."""
        self._allow_blocks()
        with self._undoing_on_error():
            changed, added = self.file_list.remove(replaced), []
            for block in blocks:
                files = [self._move_in(number, file) for number, file in enumerate(block.files, changed.next_number)]
                changed = self._write_index(changed.add(files), files, block.staged_index)
                added += files
            self._commit(changed, added, replaced)

    def adopt(
        self, encoded: EncodedFile, earlier: Sequence[ListedFile] | None = None, index: CheckedBytes | None = None
    ) -> None:
        """Adds a file of another node. It is loose, or else follows the files ``earlier`` in their block."""
        if earlier is not None:
            self._allow_blocks()
        with self._undoing_on_error():
            file = self._write_encoded(self.file_list.next_number, encoded)
            changed = self.file_list.add([file])
            if earlier is not None and index is not None:
                changed = self._write_index(changed, [*earlier, file], index)
            elif earlier is not None:
                changed = changed.set_block(Block((*earlier, file)))
            self._commit(changed, [file])

    def set_index(self, block: Block, index: StagedIndex) -> None:
        """Gives a block a new index. A loose file becomes a block by that, so it must be sorted like one."""
        self._allow_blocks()
        with self._undoing_on_error():
            self._commit(self._write_index(self.file_list, block.files, index))

    def rewrite_list(self) -> None:
        """Writes the list anew, in the latest format."""
        with self._undoing_on_error():
            self.state = self.state._replace(stored=replace_list(self.path, self.shard_id, self.file_list))

    def renew_torn_journal(self) -> None:
        """Replaces the list if its journal is torn. Until then, each call compares the whole folder with the list."""
        if self.state.stored.has_torn_journal:
            self.rewrite_list()

    def _allow_blocks(self) -> None:
        if self.state.stored.format == FORMAT_WITHOUT_BLOCKS:
            self.rewrite_list()

    @contextmanager
    def _undoing_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            # The list on the disk decides what is garbage, because a step that fails may have happened all the same.
            with suppress(OSError, ShardDamaged):
                self.open_again()
                self.clean_up()
            raise

    def _write_data_file(
        self, number: int, rows: Batch, style: FileStyle, written_rows: WrittenRows | None = None
    ) -> ListedFile:
        encoded = encode_file(self.shard_id, rows, style)
        file = self._write_encoded(number, encoded)
        if written_rows is not None:
            written_rows.keep(self.shard_id, file, rows, encoded.content)
        return file

    def _write_encoded(self, number: int, encoded: EncodedFile) -> ListedFile:
        file = encoded.describe(number)
        write_durably(self._prefix + file.name + _NEW, encoded.content)
        return file

    def _move_in(self, number: int, staged: StagedFile) -> ListedFile:
        file = staged.listed._replace(name=str(FileName(number, staged.checksum)))
        _move(staged.path, self._prefix + file.name + _NEW)
        return file

    def _write_index(
        self, listed: FileList, files: Sequence[ListedFile], index: CheckedBytes | StagedIndex
    ) -> FileList:
        """Returns the list with a block of these files."""
        name = str(FileName(listed.next_number, index.checksum, INDEX_SUFFIX))
        if isinstance(index, StagedIndex):
            _move(index.path, self._prefix + name)
        else:
            write_durably(self._prefix + name, index.content)
        return replace(listed.set_block(Block(tuple(files), name)), next_number=listed.next_number + 1)

    def _commit(
        self, changed: FileList, added: Sequence[ListedFile] = (), replaced: Collection[ListedFile] = ()
    ) -> None:
        obsolete = [file.name for file in replaced]
        if changed.blocks is not self.file_list.blocks:
            obsolete += self.file_list.indexes - changed.indexes
        self.state = self.state._replace(stored=self.state.stored.store(changed, added, replaced))
        self._finish([file.name for file in added], obsolete)

    def _finish(self, added: Collection[str], obsolete: Iterable[str]) -> None:
        """The list must be durable. If a crash interrupts these steps, `clean_up` repeats them."""
        for name in added:
            os.replace(self._prefix + name + _NEW, self._prefix + name)
        if added:
            # Only with its final name does a file show that a journal which lacks it was cut, and not torn by a crash.
            sync_folder(self.path)
        kept = []
        for name in obsolete:
            with suppress(FileNotFoundError):
                if name.endswith(DATA_SUFFIX) and is_pinned(self.path, name):
                    os.replace(self._prefix + name, self._prefix + name + _OLD)
                    kept.append(name)
                else:
                    os.unlink(self._prefix + name)
        self._note_old_files(kept)


def make_empty_folder(path: Path, shard_id: int) -> None:
    make_private_folder(path, exist_ok=False)
    write_durably(f"{path}/{LIST_NAME}", encode_list(shard_id, EMPTY_LIST, FORMAT_WITHOUT_BLOCKS))
    sync_folder(path)


def load_file(path: Path, shard_id: int) -> DataFile:
    """Like `ShardFolder.load`, without the cost of opening the folder. Only that can say whether an error is damage."""
    with _open_data_file(path, shard_id) as loaded:
        loaded.check()
    return loaded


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
                batches += file.read_groups([index])
    return batches


def _list_names(path: Path, shard_id: int) -> set[str]:
    with noticing_damage(shard_id, "its folder"):
        return set(os.listdir(path))


def _describe_older_list(stored: StoredList, newer: FileName) -> str:
    if stored.format == FORMAT_WITH_JOURNAL:
        return f"its list ({LIST_NAME} with {JOURNAL_NAME}) has lost a part, or is older than its file {newer}"
    return f"its file {LIST_NAME} is older than its file {newer}"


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


def _move(staged: Path, path: str) -> None:
    try:
        os.replace(staged, path)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        # The shard's folder is a link to another disk.
        write_durably(path, staged.read_bytes())
