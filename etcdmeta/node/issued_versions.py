"""`IssuedVersions`: reports the versions that a node of 0.7.0 has given to points, while they are ahead of the clock.

No owner has counted them, so new versions can be lower. That release has kept the greatest one of each database.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from pathlib import Path

from etcdmeta.model.durations import MINUTE
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.node_problems import choose_ids
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.asking.versions import MAX_LEAD
from etcdmeta.reading import read_json
from etcdmeta.store import MetaStore

log = logging.getLogger("etcdmeta.node")

_PRECISION = MINUTE
"""Of the file, and of the report. Nodes with the same problem then mostly report the same time."""


class IssuedVersions:
    """``now``: the clock for versions. The constructor reads the file, and so blocks."""

    def __init__(self, store: MetaStore, path: Path, now: Callable[[], int]) -> None:
        self._store = store
        self._now = now
        self._greatest = _load(path)
        """By database id."""

    def find_problems(self) -> Iterator[NodeProblem]:
        if ahead := self._find_ahead():
            until = (max(ahead.values()) // _PRECISION + 1) * _PRECISION
            yield NodeProblem(kind=NodeProblemKind.VERSIONS_AHEAD, database_ids=choose_ids(ahead), until=until)

    def _find_ahead(self) -> dict[int, int]:
        limit, databases = self._now() + MAX_LEAD, self._store.latest().tables.databases
        return {key: version for key, version in self._greatest.items() if version > limit and key in databases}


def _load(path: Path) -> dict[int, int]:
    try:
        stored = {int(key): int(version) for key, version in read_json(path)["databases"].items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, KeyError, AttributeError, OverflowError) as error:
        log.warning("cannot read %s, which is therefore ignored: %s", path, error)
        return {}
    return {key: version for key, version in stored.items() if version < MAX_TIME - _PRECISION}
