"""`GateChecks`: what a gate asks of the disk, before and after each use of a shard."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from etcdmeta.callbacks import run_callback, run_without_exit
from etcdmeta.errors import ConfigurationInvalid, ShardUnavailable
from etcdmeta.replication.missing_disk import MissingDiskCheck
from etcdmeta.replication.stored_shards import FILES_MISSING, StoredShards
from etcdmeta.supervision import describe_error
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.replication")

_MAX_THREADS = 32


class GateChecks:
    """Notices lost files and a missing disk, for a database that can only say whether a shard exists.

    - ``on_damage`` gets the id of a lost shard, and the reason.
    - ``exclude_removals``: see `Gate._exclude_removals`.

    Any thread may use it. All methods block, and raise `ShardUnavailable` if the disk cannot answer. They change
    nothing while it is missing, but only `MissingDiskCheck.end_use` shows that their result counts. An event loop runs
    them in ``threads``, because the gate's other threads may all be waiting for metadata.
    """

    def __init__(
        self,
        shard_exists: Callable[[int], bool],
        stored: StoredShards,
        disk: MissingDiskCheck,
        on_damage: Callable[[int, str], None],
        exclude_removals: Callable[[int], AbstractContextManager[bool]],
    ) -> None:
        self.stored = stored
        self.disk = disk
        self.threads = Threads("gate-checks", _MAX_THREADS)
        self._shard_exists = shard_exists
        self._on_damage = on_damage
        self._exclude_removals = exclude_removals
        self._logged: set[type] = set()
        self._durable: set[int] = set()
        """The records that this process has synced. One that is only visible may still be on its way to the disk."""

    def check(self, shard_id: int) -> None:
        """Reports damage if the shard is recorded, and does not exist."""
        with self._exclude_removals(shard_id) as is_free:
            if is_free and self._is_recorded(shard_id) and not self.exists(shard_id):
                self._report_loss(shard_id)

    def record(self, shard_id: int) -> bool:
        """Checks the shard like `check`, and records it if it exists. Returns whether it does."""
        with self._exclude_removals(shard_id) as is_free:
            return is_free and self._record(shard_id)

    def has_recorded(self, shard_id: int) -> bool:
        """Whether `record` has succeeded in this process. Does not block."""
        return shard_id in self._durable

    def confirm_write(self, shard_id: int) -> None:
        """Records the shard. If it does not exist, the write has stored nothing that lasts."""
        if not self.record(shard_id):
            raise ShardUnavailable(
                f"shard {shard_id} does not exist after a write",
                value=shard_id,
                rule="shard_exists returns True from the first write until the shard is dropped or salvaged",
                remedy="unless its files were just deleted: correct that function, let each write create the shard, "
                "and let salvage close files that were lost",
            )

    def end_drop(self, shard_id: int) -> None:
        """Removes the record. The caller has the shard to itself."""
        self.disk.require_disk()
        self._durable.discard(shard_id)
        with self._explaining("remove the record of", shard_id):
            self.stored.remove(shard_id)

    def end_salvage(self, shard_id: int) -> None:
        """Keeps the record only if the salvage has left any files. The caller has the shard to itself."""
        if self.exists(shard_id):
            self._record(shard_id)
        else:
            self.end_drop(shard_id)

    def exists(self, shard_id: int) -> bool:
        with self._explaining("look for", shard_id):
            answer: object = run_without_exit(run_callback, "shard_exists", self._shard_exists, shard_id)
        if not isinstance(answer, bool):  # A missing `return` would make every shard seem lost.
            raise ShardUnavailable(
                f"shard_exists has returned a {type(answer).__name__} for shard {shard_id}",
                value=type(answer).__name__,
                rule="it returns True or False",
                remedy="correct that function",
            )
        return answer

    def _record(self, shard_id: int) -> bool:
        # The record is read first. Otherwise a first write could create and record the shard between the two answers.
        was_recorded = self._is_recorded(shard_id)
        if not self.exists(shard_id):
            if was_recorded:
                self._report_loss(shard_id)
            return False
        if shard_id not in self._durable:
            self.disk.require_disk()  # The answer may have been about another disk, which must get no record.
            with self._explaining("record", shard_id):
                self.stored.add(shard_id)
            self._durable.add(shard_id)
        return True

    def _is_recorded(self, shard_id: int) -> bool:
        with self._explaining("read the record of", shard_id):
            return shard_id in self._durable or self.stored.has(shard_id)

    def _report_loss(self, shard_id: int) -> None:
        self.disk.require_disk()  # The files may be intact on a disk that has just gone away.
        self._on_damage(shard_id, FILES_MISSING)

    @contextmanager
    def _explaining(self, action: str, shard_id: int) -> Iterator[None]:
        """Turns any error into one that makes the sender use another owner. Its text may reach the metadata."""
        try:
            yield
        except ShardUnavailable:
            raise
        except Exception as error:
            problem = f"cannot {action} shard {shard_id}: {describe_error(error)}"
            if type(error) not in self._logged:  # Otherwise each request would add a traceback.
                self._logged.add(type(error))
                log.exception("%s", problem)
            remedy = "check the node's disk, and its function shard_exists; its log has the first such error"
            raise ShardUnavailable(problem, value=shard_id, remedy=remedy) from error


def require_shard_exists(shard_exists: Callable[[int], bool] | None) -> Callable[[int], bool]:
    """Returns it. Raises `ConfigurationInvalid` unless it is a plain function."""
    if not callable(shard_exists) or inspect.iscoroutinefunction(shard_exists):
        raise ConfigurationInvalid(
            "a Gate needs the function shard_exists" if shard_exists is None else "invalid value for shard_exists",
            value=type(shard_exists).__name__,
            rule="it is a plain function, not async, by which the gate tells a lost shard from an empty one",
            remedy="pass a function that says whether the node has a shard's files, such as "
            "shard_exists=lambda shard_id: (folder / str(shard_id)).exists()",
        )
    return shard_exists
