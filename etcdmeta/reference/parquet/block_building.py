"""`BlockBuilder`: makes the blocks and indexes of one shard, in steps between which writes and reads go on.

The files of a new block grow outside of the shard's folder. They replace their inputs in one change of the list, and
only if that still has all of these. So a crash, an erasure or a drop merely costs the work.
"""

from __future__ import annotations

import errno
import logging
import math
import shutil
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise, starmap
from pathlib import Path

from etcdmeta.durable_files import make_private_folder, write_durably
from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import KEY_COLUMNS, Batch, join_batches
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.reference.parquet.block_index import IndexWriter
from etcdmeta.reference.parquet.block_merging import BlockMerger
from etcdmeta.reference.parquet.block_plans import Merge, propose_merges
from etcdmeta.reference.parquet.compaction import claim_room, is_large
from etcdmeta.reference.parquet.data_file import COMPACTED, GROUP_BYTES, DataFile, encode_file
from etcdmeta.reference.parquet.file_list import Block, FileList, ListedFile
from etcdmeta.reference.parquet.heap_holes import limit_holes
from etcdmeta.reference.parquet.shard_folder import ShardFolder, StagedBlock, StagedFile
from etcdmeta.reference.parquet.sorting import BY_SERIES, is_sorted_by_series, sort_newest
from etcdmeta.reference.parquet.time_samples import TimeSample

log = logging.getLogger("etcdmeta.node")

_ENDED = object()
_OVERSIZE = 0.1
"""A block may be too large by this share, because the rows that a merge keeps are only estimated."""
_ROOM_FACTOR_TO_GO_ON = 2
"""It is less than a job needs to begin. Otherwise its own files could end it, again and again."""


class BlockBuilder:
    """Does one job: a merge, or an index. Each step handles about one file."""

    _folder: ShardFolder
    """As of the current step."""

    def __init__(self, job: Merge | Block, staging: Path, file_bytes: int) -> None:
        self._inputs = list(job.inputs if isinstance(job, Merge) else [job])
        self.is_merge = isinstance(job, Merge)
        self._staging = staging
        self._file_bytes = file_bytes
        self._staged_files = 0
        self._steps = self._merge(job) if isinstance(job, Merge) else self._make_index()

    @property
    def files(self) -> list[ListedFile]:
        """Its inputs. Writes should leave them, or the job would have to begin again."""
        return [file for block in self._inputs for file in block.files]

    def has_inputs(self, folder: ShardFolder) -> bool:
        """Returns whether all its inputs are still listed. Its unfinished files then have no erased row."""
        return folder.file_list.names.issuperset(file.name for file in self.files)

    def take_step(self, folder: ShardFolder) -> bool:
        """Returns whether the job goes on. It ends early if an input was replaced, or if the disk lacks room."""
        if not self.has_inputs(folder):
            return False
        self._folder = folder
        limit_holes()
        with claim_room(folder.path, self.files, _ROOM_FACTOR_TO_GO_ON) as is_claimed:
            return is_claimed and next(self._steps, _ENDED) is not _ENDED

    def _merge(self, merge: Merge) -> Iterator[None]:
        yield from self._sort_inputs()
        _create_staging(self._staging)
        blocks = []
        for part in self._divide_time(merge):
            block = yield from self._stage_block(part)
            if block is not None:
                blocks.append(block)
        for file in (file for block in blocks for file in block.files):
            self._load_staged(file)  # This is the last moment at which damage to it costs no row.
        self._folder.add_blocks(blocks, replaced=self.files)
        loose = sum(is_large(file, self._file_bytes) for file in self._folder.file_list.loose)
        log.info("shard %d has a new block; its large files without an index: %d", self._folder.shard_id, loose)

    def _divide_time(self, merge: Merge) -> Iterator[TimeRange]:
        """Returns the times of each new block."""
        files = self.files
        start, end = min(file.first_time for file in files), max(file.last_time for file in files) + 1
        borders = {start, *merge.borders, end}
        blocks = merge.kept_share * sum(block.memory_bytes for block in merge.inputs) / merge.block_bytes
        if blocks > 1 + _OVERSIZE:
            sample = TimeSample(self._folder, files, self._file_bytes)
            for first, following in pairwise(sorted(borders)):
                share = sample.estimate_bytes(first, following) / sample.estimate_bytes(start, end)
                borders.update(sample.divide(first, following, math.ceil(share * blocks - _OVERSIZE)))
        return starmap(TimeRange, pairwise(sorted(borders)))

    def _make_index(self) -> Iterator[None]:
        yield from self._sort_inputs()
        (block,) = self._inputs
        _create_staging(self._staging)
        index = self._begin_index()
        for file in block.files:
            yield from index.add_in_steps(self._folder.load(file))
            yield
        self._folder.set_index(block, index.finish())

    def _begin_index(self) -> IndexWriter:
        self._staged_files += 1
        path = self._staging / f"{self._staged_files}.index.new"
        return IndexWriter(self._folder.shard_id, self._file_bytes, path)

    def _sort_inputs(self) -> Iterator[None]:
        """Rewrites each loose file that cannot be read as a stream, such as that of one large write."""
        for place, block in enumerate(self._inputs):
            file, *_ = block.files
            if file.name in self._folder.file_list.loose_by_name:
                if not _can_stream(self._folder.load(file), file):
                    rows = sort_newest(self._folder.read(file), BY_SERIES)
                    self._inputs[place] = Block(tuple(self._folder.add([rows], COMPACTED, replaced=[file])))
                yield

    def _stage_block(self, times: TimeRange) -> Generator[None, None, StagedBlock | None]:
        merger = BlockMerger(self._inputs, times, self._file_bytes)
        index = self._begin_index()
        files: list[StagedFile] = []
        while not merger.is_done:
            staged = [self._stage_file(rows) for rows in merger.take_step(self._folder)]
            for file in staged:
                yield from index.add_in_steps(self._load_staged(file))
            files += staged
            yield
        return StagedBlock(files, index.finish()) if files else None

    def _stage_file(self, rows: Batch) -> StagedFile:
        encoded = encode_file(self._folder.shard_id, rows, COMPACTED)
        self._staged_files += 1
        listed = encoded.describe(self._staged_files)
        staged = StagedFile(self._staging / f"{listed.name}.new", encoded.checksum, listed)
        write_durably(str(staged.path), encoded.content)
        return staged

    def _load_staged(self, staged: StagedFile) -> DataFile:
        """Raises OSError for its damage, because the shard is intact."""
        with staged.path.open("rb") as file:
            try:
                loaded = DataFile(self._folder.shard_id, staged.listed.name, file)
                loaded.check()
            except ShardDamaged as error:
                raise OSError(errno.EIO, "a file of an unfinished block is damaged", str(staged.path)) from error
        return loaded


def find_job(
    folder: ShardFolder, known_damage: Collection[str], bad_indexes: Collection[str], file_bytes: int, *, is_quiet: bool
) -> Merge | Block | None:
    """Returns the first job for which the disk has room. Merges go first, because they would outdate an index."""
    listed = folder.file_list
    intact = list_intact_blocks(listed, known_damage)
    mergeable = choose_mergeable(intact, listed, file_bytes, is_quiet=is_quiet)
    for merge in propose_merges(mergeable, file_bytes, is_quiet=is_quiet):
        if has_room(folder, merge.files):
            return merge
    blocks = choose_mergeable(intact, listed, file_bytes, is_quiet=False)
    # A block that deletions keep changing must not hold up the others.
    for block in sorted(blocks, key=lambda block: max(block.file_numbers)):
        is_lost = block.index in bad_indexes or block.index in folder.missing_indexes
        if (is_lost or not block.index) and has_room(folder, block.files):
            if is_lost:
                log.warning(
                    "the index %s of shard %d is missing or damaged, and is made again", block.index, folder.shard_id
                )
            return block
    return None


def list_intact_blocks(listed: FileList, known_damage: Collection[str]) -> list[Block]:
    return [block for block in listed.list_as_blocks() if not any(file.name in known_damage for file in block.files)]


def choose_mergeable(blocks: Sequence[Block], listed: FileList, file_bytes: int, *, is_quiet: bool) -> Sequence[Block]:
    """Small files are left to the writes while those go on. A shard that has nothing else needs no block."""
    small_files = {Block((file,)) for file in listed.loose if not is_large(file, file_bytes)}
    others = [block for block in blocks if block not in small_files]
    return blocks if is_quiet and others else others


def _create_staging(staging: Path) -> None:
    make_private_folder(staging.parent)
    make_private_folder(staging, exist_ok=False)


def delete_staging(staging: Path) -> None:
    """Also deletes the folder around it, unless that has other files."""
    with suppress(FileNotFoundError):
        shutil.rmtree(staging)
    with suppress(OSError):
        staging.parent.rmdir()


def has_room(folder: ShardFolder, files: Sequence[ListedFile]) -> bool:
    with claim_room(folder.path, files) as is_claimed:
        return is_claimed


def _can_stream(loaded: DataFile, file: ListedFile) -> bool:
    if file.memory_bytes > 2 * GROUP_BYTES * len(loaded.row_groups):
        return False
    return is_sorted_by_series(join_batches(loaded.read_columns(loaded.row_groups, KEY_COLUMNS).to_batches()))
