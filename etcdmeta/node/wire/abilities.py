"""What other nodes can do. They may run an older release, or be written in another language."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from etcdmeta import clock
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.wire import encoding

_ROW_OWNER_MEMORY_SECONDS = 60.0


@dataclass(slots=True)
class Abilities:
    """What one node can do, as far as its latest answer and its record in the metadata show that."""

    knows_digests: Callable[[], bool]
    """Looks up whether it has recorded that it takes part in verification. A node without that may know them, too."""
    knows_columns: bool = False
    """It takes rows as columns, and knows selections and queries."""
    knows_deletions: bool = False
    knows_windows: bool = False
    """It lists its saved digests, and compares without sending rows."""
    knows_files: bool = False

    def note_answer(self, headers: Mapping[str, str]) -> None:
        """Takes over what an answer says. A node loses abilities when it goes back to an older release."""
        self.knows_columns = encoding.KEEPS_HEADER in headers
        self.knows_deletions = encoding.DELETIONS_HEADER in headers
        self.knows_windows = encoding.WINDOWS_HEADER in headers
        self.knows_files = encoding.FILES_HEADER in headers


class KnownPeers:
    """Has the `Abilities` of each node, by its id. ``can_share`` looks up `Abilities.knows_digests`."""

    def __init__(self, own_id: int, can_share: Callable[[int], bool]) -> None:
        self._can_share = can_share
        self._abilities = {own_id: Abilities(lambda: True, knows_columns=True, knows_deletions=True)}
        self._rows_met_at: float | None = None
        """When an owner that keeps rows last answered a write. None before any owner has answered one."""

    def __getitem__(self, node_id: int) -> Abilities:
        if node_id not in self._abilities:
            self._abilities[node_id] = Abilities(partial(self._can_share, node_id))
        return self._abilities[node_id]

    def note_write(self, *, has_columns: bool) -> None:
        """Remembers in which form an owner has said that it keeps the shard of a write."""
        if not has_columns:
            self._rows_met_at = clock.monotonic()
        elif self._rows_met_at is None:
            self._rows_met_at = -math.inf

    def choose_write_budget(self) -> PageBudget:
        """Returns the size of the next batch. An owner that keeps rows would seem silent during one of columns."""
        if self._rows_met_at is None or clock.monotonic() - self._rows_met_at < _ROW_OWNER_MEMORY_SECONDS:
            return PageBudget.AS_ROWS
        return PageBudget.AS_COLUMNS
