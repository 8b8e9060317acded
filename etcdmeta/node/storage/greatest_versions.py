"""`GreatestVersions`: the greatest automatic version of each shard of this node (schemas/README.md, "Versions")."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.durable_files import sync_folder
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.model.durations import SECOND
from etcdmeta.node.data.stamps import BOUND_LEAD, MEMORY_SECONDS, Stamp, find_time
from etcdmeta.replication.markers import MarkerFolder

_FILE_NAME = re.compile(r"([0-9]+)\.([0-9]+)")
_MAX_RECENT_WRITES = 1000


class _Greatest(NamedTuple):
    """The greatest ``version`` of some writes, its ``sequence``, and the greatest one of all other sequences."""

    version: int = 0
    sequence: int = 0
    of_others: int = 0

    def add(self, stamp: Stamp) -> _Greatest:
        if stamp.sequence == self.sequence:
            return _Greatest(max(self.version, stamp.greatest), self.sequence, self.of_others)
        if stamp.greatest > self.version:
            return _Greatest(stamp.greatest, stamp.sequence, self.version)
        return _Greatest(self.version, self.sequence, max(self.of_others, stamp.greatest))


@dataclass(slots=True)
class _Shard:
    """What a node knows of the versions of one shard.

    - ``greatest``: with the writes that are running.
    - ``earlier``: counts at any moment. It is a bound from the last run, or that of another node or of older writes.
    - ``moments``: when the recent writes have ended. For each, ``ended`` has the greatest versions by then.
    - ``origin``: of the shard's time, while there are recent writes.
    - ``next_bound``, ``named_bound``, ``saved_bound``: what the file's name shall have, has, and durably has.
    """

    greatest: int = 0
    earlier: int = 0
    moments: list[int] = field(default_factory=list)
    ended: list[_Greatest] = field(default_factory=list)
    origin: int | None = None
    next_bound: int = 0
    named_bound: int = 0
    saved_bound: int = 0

    def forget_oldest(self, count: int) -> None:
        self.earlier = max(self.earlier, self.ended[count - 1].version)
        del self.moments[:count], self.ended[:count]
        if not self.moments:
            self.origin = None


class GreatestVersions:
    """Belongs to the node's event loop. Only `load`, `save_bound` and `remove` block, and run in threads."""

    def __init__(self, folder: Path, calls: StorageCalls) -> None:
        self._folder = MarkerFolder(folder / "gate.versions")
        """Has an empty file ``SHARD.BOUND`` for each shard. A new name needs no space, and cannot be torn."""
        self._calls = calls
        self._shards: dict[int, _Shard] = {}
        self._next_sweep = 0

    # --- Answers

    def find(self, shard_id: int) -> int:
        """Returns 0 if the shard has no automatic version, or only those from before the rule."""
        shard = self._shards.get(shard_id)
        return 0 if shard is None else shard.greatest

    def find_at(self, shard_id: int, moment: int, sequence: int = 0) -> int:
        """Covers the writes that had ended at that moment. A later one cannot have been acknowledged by then.

        It may leave out those of this ``sequence``. The moment of a request that was long on its way is too late.
        """
        if (shard := self._shards.get(shard_id)) is None:
            return 0
        if not (count := bisect_right(shard.moments, moment)):
            return shard.earlier
        ended = shard.ended[count - 1]
        return max(shard.earlier, ended.of_others if sequence and sequence == ended.sequence else ended.version)

    def find_time(self, shard_id: int) -> int:
        """Returns the present time of the coordinator that is furthest ahead. 0 if none has written lately."""
        shard = self._shards.get(shard_id)
        return 0 if shard is None or shard.origin is None else find_time(shard.origin)

    # --- Counting

    @contextmanager
    def counting(self, shard_id: int, stamp: Stamp) -> Iterator[None]:
        """Counts a write, also one that fails. The block must call `save_bound` before it stores the rows."""
        if (shard := self._shards.get(shard_id)) is None:
            shard = self._shards[shard_id] = _Shard()
        # A bound follows the time, and not the versions. Those may come from another bound, and the leads would add up.
        ahead = 0 if stamp.moment is None else find_time(stamp.origin) + BOUND_LEAD
        shard.next_bound = max(shard.next_bound, stamp.greatest, ahead)
        shard.greatest = max(shard.greatest, stamp.greatest)  # This comes last, because a thread may read both.
        try:
            yield
        finally:
            self._note_end(shard, stamp)

    def _note_end(self, shard: _Shard, stamp: Stamp) -> None:
        if (now := clock.counter()) >= self._next_sweep:
            self._forget_idle_shards(now)
        if stamp.moment is not None and (shard.origin is None or shard.origin < stamp.origin):
            shard.origin = stamp.origin
        shard.moments.append(now)
        shard.ended.append((shard.ended[-1] if shard.ended else _Greatest()).add(stamp))
        if len(shard.moments) > 2 * _MAX_RECENT_WRITES:
            shard.forget_oldest(_MAX_RECENT_WRITES)

    def _forget_idle_shards(self, now: int) -> None:
        memory = int(MEMORY_SECONDS * SECOND)
        self._next_sweep = now + memory
        for shard in list(self._shards.values()):
            if shard.moments and shard.moments[-1] < now - memory:
                shard.forget_oldest(len(shard.moments))

    async def count(self, shard_id: int, version: int) -> None:
        """Counts the version of a deletion, durably. Raises `ShardUnavailable`."""
        with self.counting(shard_id, Stamp(version)):
            if version > self._shards[shard_id].saved_bound:
                await self._calls.run(Call("fsync", shard_id, Purpose.WRITE), partial(self.save_bound, shard_id))

    async def take_over(self, shard_id: int, version: int) -> None:
        """Like `count`, for the greatest version of another node. Its writes may have been acknowledged long ago."""
        await self.count(shard_id, version)
        if (shard := self._shards.get(shard_id)) is not None:
            shard.earlier = max(shard.earlier, version)

    # --- The files

    def load(self) -> None:
        """Call it before any other method. Raises `ConfigurationInvalid`."""
        found = defaultdict[int, list[int]](list)
        try:
            with suppress(FileNotFoundError):
                for match in filter(None, (_FILE_NAME.fullmatch(file.name) for file in self._folder.path.iterdir())):
                    found[int(match[1])].append(int(match[2]))
        except OSError as error:
            raise ConfigurationInvalid(
                f"cannot list the greatest versions in {self._folder.path}: {error.strerror}",
                value=str(self._folder.path),
                rule="it is a readable folder, on the disk that has the shards",
                remedy="check that disk, and the permissions of the folder",
            ) from None
        for shard_id, bounds in found.items():
            *outdated, bound = sorted(bounds)  # A folder that was copied over another one can have several.
            self._shards[shard_id] = _Shard(bound, bound, next_bound=bound, named_bound=bound, saved_bound=bound)
            for other in outdated:
                with suppress(OSError):
                    self._file(shard_id, other).unlink()

    def save_bound(self, shard_id: int) -> None:
        """Returns when a bound for the writes that have begun survives a power failure. It needs the shard's turn."""
        shard = self._shards.get(shard_id)
        if shard is None or shard.greatest <= shard.saved_bound:
            return
        bound = shard.next_bound
        file = self._file(shard_id, bound)
        try:
            self._file(shard_id, shard.named_bound).rename(file)
        except FileNotFoundError:
            self._folder.create()
            file.touch()
        shard.named_bound = bound
        sync_folder(self._folder.path)
        shard.saved_bound = bound

    def remove(self, shard_id: int) -> None:
        """For a shard whose files are deleted. It needs the shard's turn, and no write may be running."""
        if (shard := self._shards.get(shard_id)) is not None:
            self._file(shard_id, shard.named_bound).unlink(missing_ok=True)
            del self._shards[shard_id]

    def _file(self, shard_id: int, bound: int) -> Path:
        return self._folder.path / f"{shard_id}.{bound}"
