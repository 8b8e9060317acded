"""`Intake`: the writes of clients that a node has admitted."""

from __future__ import annotations

from contextlib import AbstractContextManager

from etcdmeta.replication.backlog import Backlog

_MAX_REQUEST_BYTES = 100_000_000
"""Of all requests that are admitted."""
_MIN_SLOW_REQUESTS = 8
"""A few clients with very large requests are served, however long each takes."""


class Intake:
    """Belongs to one event loop."""

    def __init__(self) -> None:
        self._requests = Backlog(min_slow=_MIN_SLOW_REQUESTS, max_bytes=_MAX_REQUEST_BYTES)

    def admit(self, node_id: int, size: int) -> AbstractContextManager[None]:
        """See `DatabaseNode.admit_write`."""
        self._requests.require_room(node_id)
        return self._requests.holding(size)
