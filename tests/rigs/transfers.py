"""`DirectoryTransfer`: a `ShardTransfer` that copies plain files between local directories."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

from etcdmeta.copies.copying import CopyJob, ShardTransfer

CHUNK_BYTES = 64 * 1024


class DirectoryTransfer(ShardTransfer):
    """Each node has a directory, with one subdirectory for each of its shards.

    A copy adds files to the shard and keeps the others, because routers may already write to it. So a file must not
    change once it is written, and new files need names that no other node uses for other content. The source's gate is
    not asked: do not use this class as a model for copies under writes.

    - ``root``: the directory of this node. ``root_of``: returns the directory of a node by id.
    - ``gate``: awaited after each chunk with the job and the number of copied bytes, to slow down or stop a copy.
    """

    def __init__(
        self,
        root: Path,
        root_of: Callable[[int], Path],
        gate: Callable[[CopyJob, int], Awaitable[None]] | None = None,
    ) -> None:
        self._root = root
        self._root_of = root_of
        self._gate = gate
        root.mkdir(parents=True, exist_ok=True)

    async def copy(self, job: CopyJob) -> None:
        """Copy into a temporary directory, check it, and then move its files into the shard's directory."""
        source = self._root_of(job.source.node_id) / str(job.shard.id)
        files = sorted(path for path in source.rglob("*") if path.is_file())
        if not source.is_dir():
            raise FileNotFoundError(f"node {job.source.node_id} has no files of shard {job.shard.id}")
        total, done = sum(path.stat().st_size for path in files), 0
        incomplete = self._root / f".{job.shard.id}.partial"
        if incomplete.exists():
            shutil.rmtree(incomplete)  # left by an earlier attempt
        incomplete.mkdir()
        for path in files:
            target = incomplete / path.relative_to(source)
            target.parent.mkdir(parents=True, exist_ok=True)
            with path.open("rb") as reader, target.open("wb") as writer:
                while chunk := reader.read(CHUNK_BYTES):
                    writer.write(chunk)
                    done += len(chunk)
                    if self._gate is not None:
                        await self._gate(job, done)
                    await job.report(done, total)
        if checksum(incomplete) != checksum(source):
            raise OSError(f"the files of shard {job.shard.id} changed while they were copied")
        _move_files(incomplete, self._root / str(job.shard.id))

    async def drop(self, shard_id: int) -> None:
        """Delete the shard's files, including those of an incomplete copy."""
        for name in (str(shard_id), f".{shard_id}.partial"):
            shutil.rmtree(self._root / name, ignore_errors=True)

    async def shards(self) -> Collection[int]:
        names = (path.name.removeprefix(".").removesuffix(".partial") for path in self._root.iterdir())
        return {int(name) for name in names if name.isdigit()}


def _move_files(source: Path, target: Path) -> None:
    target.mkdir(exist_ok=True)
    for path in source.iterdir():
        if path.is_dir():
            _move_files(path, target / path.name)
        else:
            path.replace(target / path.name)
    source.rmdir()


def checksum(directory: Path) -> str:
    """SHA-256 of the names and contents of all files in a directory."""
    digest = hashlib.sha256()
    for path in sorted(path for path in directory.rglob("*") if path.is_file()):
        digest.update(str(path.relative_to(directory)).encode() + b"\0" + path.read_bytes() + b"\0")
    return digest.hexdigest()
