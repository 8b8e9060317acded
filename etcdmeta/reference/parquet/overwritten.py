"""`OverwrittenRows`: finds out how much of a shard is overwritten, and which merges would free that.

Times cannot tell many series from few that are written again and again. So if the list leaves room for too many
overwritten rows, an *examination* reads each overlapping file once, for a sample of its keys. Its result is only an
estimate, and never decides about a row.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from etcdmeta.durable_files import write_durably
from etcdmeta.reference.parquet.file_list import FINDING_NAME, Block, FileList, ListedFile, measure_space
from etcdmeta.reference.parquet.key_samples import SharedBytes, compare_samples, take_sample
from etcdmeta.reference.parquet.overlaps import find_overlapping, measure_overlap
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_SAMPLED_ROWS = 1024
"""Of each block. A tenth of its rows is thus never mistaken for a thirtieth."""
_MAX_FILES_PER_STEP = 30
_MAX_FINDING_BYTES = 100


class Finding(NamedTuple):
    """The files with a number below ``next_number`` had so much overwritten space. Later changes only lower that."""

    next_number: int
    overwritten_bytes: int

    def encode(self) -> bytes:
        line = b"%d %d\n" % self
        return line + b"crc32 %08x\n" % zlib.crc32(line)

    def estimate_shares(self, listed: FileList) -> tuple[float, float]:
        """Returns the share of the shard that is overwritten, and the further share that may be."""
        blocks = listed.list_as_blocks()
        by_list = (0, measure_overlap(blocks))
        if not any(by_list) or not 0 < self.next_number <= listed.next_number:
            return by_list
        return min(
            by_list,
            (self.overwritten_bytes / measure_space(blocks), measure_overlap(blocks, self.next_number)),
            key=max,
        )


NO_FINDING = Finding(next_number=0, overwritten_bytes=0)


def read_finding(path: Path) -> Finding:
    """Returns the one that is saved in this folder of a shard. Its loss only costs another examination."""
    with suppress(OSError, ValueError), (path / FINDING_NAME).open("rb") as file:
        content = file.read(_MAX_FINDING_BYTES)
        next_number, overwritten_bytes = map(int, content.partition(b"\n")[0].split())
        if (finding := Finding(next_number, overwritten_bytes)).encode() == content:
            return finding
    return NO_FINDING


class OverwrittenRows:
    """Serves the shard in the folder ``path``. ``file_bytes`` is the size of a full file."""

    def __init__(self, path: Path, file_bytes: int) -> None:
        self._path = path
        self._file_bytes = file_bytes
        self._finding: Finding | None = None
        self._samples: dict[ListedFile, pa.RecordBatch] = {}
        self._examined_number: int | None = None
        """The running examination leaves out the files from this number on, so that writes cannot keep it running."""

    @property
    def finding(self) -> Finding:
        """The latest one. Any thread may ask."""
        return self._finding or read_finding(self._path)

    def may_exceed(self, listed: FileList, share: float) -> bool:
        """Returns whether more than this share of the shard is overwritten, or may be and is not examined."""
        return max(self.finding.estimate_shares(listed)) > share

    def examine(self, folder: ShardFolder, blocks: Sequence[Block]) -> SharedBytes | None:
        """Reads about one file of these intact blocks. Returns None until the examination has ended."""
        next_number = self._examined_number = self._examined_number or folder.file_list.next_number
        overlapping = find_overlapping([block for block in blocks if max(block.file_numbers) < next_number])
        names = folder.file_list.names
        self._samples = {file: sample for file, sample in self._samples.items() if file.name in names}
        room = self._file_bytes
        for block in overlapping:
            for file in block.files:
                if file not in self._samples:
                    if room <= 0:
                        return None
                    room -= max(file.memory_bytes, self._file_bytes // _MAX_FILES_PER_STEP)
                    count = 1 + _SAMPLED_ROWS * file.memory_bytes // block.memory_bytes
                    self._samples[file] = take_sample(file, folder.read(file), count)
        shared = compare_samples({block: [self._samples[file] for file in block.files] for block in overlapping})
        self._finding, self._examined_number = Finding(next_number, round(sum(shared.values()))), None
        return shared

    def save_finding(self, listed: FileList, share: float) -> None:
        """Saves it if the list alone leaves room for more than this share. A restart then needs no examination."""
        if self._finding is None:
            return
        finding = self._finding if measure_overlap(listed.list_as_blocks()) > share else NO_FINDING
        if finding == read_finding(self._path):
            return
        with suppress(OSError):  # An older finding stays true, and a torn one is ignored.
            (self._path / FINDING_NAME).unlink(missing_ok=True)
            if finding != NO_FINDING:
                write_durably(f"{self._path}/{FINDING_NAME}", finding.encode())

    def forget_samples(self) -> None:
        self._samples, self._examined_number = {}, None
