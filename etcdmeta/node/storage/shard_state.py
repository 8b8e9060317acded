"""`ShardState`: all that this process knows about one shard of its storage."""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import dataclass, field
from enum import Enum, auto

from etcdmeta.dataplane.streams import Working
from etcdmeta.model.times import MIN_TIME
from etcdmeta.node.storage.forms import ColumnShard, RowShard
from etcdmeta.node.storage.tombstone_file import TombstoneFile

SalvageSteps = Generator[Working, None, None]
"""Blocking work that pauses after each page, so that it can be cancelled."""


class Presence(Enum):
    """What this process has found out about a shard's files by opening them."""

    UNOPENED = auto()
    UNCREATED = auto()
    """The shard has never had rows, and no read creates it: the disk was full, or another node pulls from it."""
    EMPTY = auto()
    """The shard is open, and may have no rows."""
    HAS_ROWS = auto()
    """The shard is open, and is damaged if it has no rows."""


@dataclass(slots=True)
class FilesState:
    """The part of a shard's state that begins anew when its files are replaced."""

    presence: Presence = Presence.UNOPENED
    form: RowShard | ColumnShard | None = None
    """As of the last use of the shard."""
    damage: str | None = None
    """The reason, if this process has found damage."""
    has_misplaced_rows: bool = False
    """Valid rows are in a wrong place. Those may be another shard's, so no row can be trusted."""
    rescue_bytes: int = 0
    """How much space the valid rows need at least, if a salvage has found that they do not fit on the disk."""

    @property
    def has_failed(self) -> bool:
        return self.damage is not None

    @property
    def is_open(self) -> bool:
        return self.presence in (Presence.EMPTY, Presence.HAS_ROWS)


@dataclass(slots=True)
class ShardState:
    """The state of one shard. Any thread may read it, but only a call that has the shard's turn may change it."""

    files: FilesState = field(default_factory=FilesState)
    tombstones: TombstoneFile | None = None
    """None until they are loaded."""
    salvage: SalvageSteps | None = None
    """One that runs or was interrupted. It has open files, so closing it needs the shard's turn."""
    has_files_aside: bool | None = None
    """Whether files that were set aside may still take space. None until that is looked up."""
    misplacements: int = 0
    """How often rows were found in a wrong place. It never falls, because a reader may still have such rows."""
    merges: int = 0
    """How often this process has stored rows."""
    adoptions: int = 0
    """How often it has begun to adopt a file, which may have deleted rows."""
    changes: int = 0
    """How often it has stored or erased rows."""
    erased_pages: int = 0
    """How often it has told the storage to erase a row that scans returned."""
    stored_bytes: int = 0
    """What the stored rows took in memory."""
    newest_time: int = MIN_TIME
    """The greatest time of those rows."""
    stored_at: float = -math.inf
    """When it last did so, by `clock.monotonic`."""
