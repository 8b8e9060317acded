"""`IssuedVersions`: notices that a node has given points versions which its clock has not reached.

That happens if all clocks were ahead together, so that none could correct the others. Nobody knows it at that time,
and the correction may come with a reboot. So the node keeps the greatest version of each database in a file.
"""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from etcdmeta.durable_files import replace_file
from etcdmeta.errors import NotFound, RecordUnreadable
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.node_problems import choose_ids
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.asking.versions import MAX_LEAD
from etcdmeta.reading import read_json
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.node")

_PRECISION = MINUTE
"""Of the file after a crash, and of the report. Nodes with the same problem then mostly report the same time."""


class IssuedVersions:
    """``now``: the time that new versions get. The constructor reads the file, and so blocks."""

    def __init__(self, store: MetaStore, path: Path, now: Callable[[], int]) -> None:
        self._store = store
        self._path = path
        self._now = now
        self._saved = self._greatest = _load(path)
        """By database id. The dictionaries are replaced and never changed, because other threads read them."""
        self._recent: dict[str, int] = {}
        """By name, so that a write need not look its database up."""
        self._saving = threading.Lock()
        self._has_warned = False

    def note(self, database: str, version: int) -> None:
        """Call this on the event loop."""
        self._recent[database] = max(version, self._recent.get(database, version))

    def find_problems(self) -> Iterator[NodeProblem]:
        if ahead := self._find_ahead():
            until = (max(ahead.values()) // _PRECISION + 1) * _PRECISION
            yield NodeProblem(kind=NodeProblemKind.VERSIONS_AHEAD, database_ids=choose_ids(ahead), until=until)

    def _find_ahead(self) -> dict[int, int]:
        limit, databases = self._now() + MAX_LEAD, self._store.latest().tables.databases
        return {key: version for key, version in self._greatest.items() if version > limit and key in databases}

    async def keep_saving(self, every: float) -> None:
        """Runs until it is cancelled."""
        while True:
            await asyncio.sleep(every)
            self.take_recent()
            if self._is_save_due():
                await run_in_thread(self.save)

    def take_recent(self) -> None:
        """Call this on the event loop."""
        if not self._recent:
            return
        snapshot, recent, self._recent = self._store.latest(), self._recent, {}
        greatest = {key: version for key, version in self._greatest.items() if key in snapshot.tables.databases}
        for name, version in recent.items():
            with suppress(NotFound, RecordUnreadable):  # Clients can send any name.
                database_id = snapshot.database(name).id
                greatest[database_id] = max(version, greatest.get(database_id, version))
        self._greatest = greatest

    def _is_save_due(self) -> bool:
        if self._greatest is self._saved:
            return False
        has_advanced = max(self._greatest.values(), default=0) >= max(self._saved.values(), default=0) + _PRECISION
        return has_advanced or not self._find_ahead().items() <= self._saved.items()

    def save(self) -> None:
        """Blocks. Logs a failure: the node can work without the file."""
        with self._saving:
            greatest = self._greatest
            if greatest is self._saved:
                return
            content = {"version": 1, "databases": {str(key): str(version) for key, version in greatest.items()}}
            try:
                replace_file(self._path, json.dumps(content, indent=1).encode())
            except OSError as error:
                if not self._has_warned:
                    log.warning("cannot save the greatest versions in %s: %s", self._path, error)
                self._has_warned = True
            else:
                self._saved, self._has_warned = greatest, False


def _load(path: Path) -> dict[int, int]:
    try:
        stored = {int(key): int(version) for key, version in read_json(path)["databases"].items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, KeyError, AttributeError, OverflowError) as error:
        log.warning("cannot read %s, which is therefore ignored: %s", path, error)
        return {}
    return {key: version for key, version in stored.items() if version < MAX_TIME - _PRECISION}
