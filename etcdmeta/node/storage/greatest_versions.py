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


@dataclass(slots=True)
class _RecentWrites:
    """For each write that has raised the greatest version: the moment at which it has ended, and that version.

    ``origin``: of the shard's time.
    """

    origin: int | None = None
    moments: list[int] = field(default_factory=list)
    versions: list[int] = field(default_factory=list)


class GreatestVersions:
    """Belongs to the node's event loop. Only `load`, `save_bound` and `remove` block, and run in threads."""

    def __init__(self, folder: Path, calls: StorageCalls) -> None:
        self._folder = MarkerFolder(folder / "gate.versions")
        """Has an empty file ``SHARD.BOUND`` for each shard. A new name needs no space, and cannot be torn."""
        self._calls = calls
        self._bounds: dict[int, int] = {}
        self._greatest: dict[int, int] = {}
        """By shard id, like the others. It includes the writes that are running."""
        self._earlier: dict[int, int] = {}
        """The version that counts at any moment: a loaded bound, that of another node, or that of forgotten writes."""
        self._recent: dict[int, _RecentWrites] = {}
        self._next_sweep = 0

    # --- Answers

    def find(self, shard_id: int) -> int:
        """Returns 0 if the shard has no automatic version, or only those from before the rule."""
        return self._greatest.get(shard_id, 0)

    def find_at(self, shard_id: int, moment: int) -> int:
        """Covers the writes that had ended at that moment. A later one cannot have been acknowledged by then."""
        earlier, recent = self._earlier.get(shard_id, 0), self._recent.get(shard_id)
        if recent is None or not (count := bisect_right(recent.moments, moment)):
            return earlier
        return max(earlier, recent.versions[count - 1])

    def find_time(self, shard_id: int) -> int:
        """Returns the present time of the coordinator that is furthest ahead. 0 if none has written lately."""
        recent = self._recent.get(shard_id)
        return 0 if recent is None or recent.origin is None else find_time(recent.origin)

    # --- Counting

    @contextmanager
    def counting(self, shard_id: int, stamp: Stamp) -> Iterator[None]:
        """Counts a write, also one that fails. The block must call `save_bound` before it stores the rows."""
        self._greatest[shard_id] = max(stamp.greatest, self.find(shard_id))
        try:
            yield
        finally:
            self._note_end(shard_id, stamp)

    def _note_end(self, shard_id: int, stamp: Stamp) -> None:
        if (now := clock.counter()) >= self._next_sweep:
            self._forget_idle_shards(now)
        if (recent := self._recent.get(shard_id)) is None:
            recent = self._recent[shard_id] = _RecentWrites()
        if stamp.moment is not None and (recent.origin is None or recent.origin < stamp.origin):
            recent.origin = stamp.origin
        if not recent.versions or stamp.greatest > recent.versions[-1]:
            recent.moments.append(now)
            recent.versions.append(stamp.greatest)
        if len(recent.versions) > 2 * _MAX_RECENT_WRITES:
            self._raise_earlier(shard_id, recent.versions[_MAX_RECENT_WRITES - 1])
            del recent.moments[:_MAX_RECENT_WRITES], recent.versions[:_MAX_RECENT_WRITES]

    async def count(self, shard_id: int, version: int) -> None:
        """Counts the version of a deletion, durably. Raises `ShardUnavailable`."""
        with self.counting(shard_id, Stamp(version)):
            if version > self._bounds.get(shard_id, 0):
                save = partial(self.save_bound, shard_id, lead=0)
                await self._calls.run(Call("fsync", shard_id, Purpose.WRITE), save)

    async def take_over(self, shard_id: int, version: int) -> None:
        """Like `count`, for the greatest version of another node. Its writes may have been acknowledged long ago."""
        await self.count(shard_id, version)
        self._raise_earlier(shard_id, version)

    def _raise_earlier(self, shard_id: int, version: int) -> None:
        self._earlier[shard_id] = max(version, self._earlier.get(shard_id, 0))

    def _forget_idle_shards(self, now: int) -> None:
        memory = int(MEMORY_SECONDS * SECOND)
        self._next_sweep = now + memory
        for shard_id, recent in list(self._recent.items()):
            if recent.moments[-1] < now - memory:
                self._raise_earlier(shard_id, recent.versions[-1])
                self._recent.pop(shard_id, None)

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
            self._bounds[shard_id] = self._greatest[shard_id] = self._earlier[shard_id] = max(bounds)
            for outdated in sorted(bounds)[:-1]:  # A folder that was copied over another one can have several.
                with suppress(OSError):
                    self._file(shard_id, outdated).unlink()

    def save_bound(self, shard_id: int, lead: int = BOUND_LEAD) -> None:
        """Returns when a bound for the writes that have begun survives a power failure. It needs the shard's turn."""
        saved, greatest = self._bounds.get(shard_id, 0), self.find(shard_id)
        if greatest <= saved:
            return
        file = self._file(shard_id, greatest + lead)
        try:
            self._file(shard_id, saved).rename(file)
        except FileNotFoundError:
            self._folder.create()
            file.touch()
        sync_folder(self._folder.path)
        self._bounds[shard_id] = greatest + lead

    def remove(self, shard_id: int) -> None:
        """For a shard whose files are deleted. It needs the shard's turn, and no write may be running."""
        self._file(shard_id, self._bounds.get(shard_id, 0)).unlink(missing_ok=True)
        for known in (self._bounds, self._greatest, self._earlier, self._recent):
            known.pop(shard_id, None)

    def _file(self, shard_id: int, bound: int) -> Path:
        return self._folder.path / f"{shard_id}.{bound}"
