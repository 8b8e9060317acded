"""The sends of a router: how long it waits for each, and which nodes have fallen silent."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Generic, TypeVar

from etcdmeta.errors import InvalidInput
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.routing import Point
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.tickets import Destination

P = TypeVar("P", bound=Point)

DEFAULT_SEND_TIMEOUT_SECONDS = 2.0
DEFAULT_SENDS_PER_NODE = 8
SILENCE_SECONDS = 10.0
"""How long a node counts as silent without another try. By then, the default lease of a dead node has ended."""


@dataclass(slots=True, eq=False)
class Send(Generic[P]):
    """One call of the database's ``send``. Times are those of ``time.monotonic()``."""

    to: Destination
    points: list[P]
    queued_at: float
    started_at: float = math.inf
    is_stored: bool = False
    error: BaseException | None = None


class SendMonitor:
    """What all writes of a router know about the answers of nodes. Any thread may use it."""

    def __init__(self, timeout: float) -> None:
        self.timeout = check_positive("send_timeout", timeout)
        self._stored_at: dict[int, float] = {}
        self._silent: dict[int, tuple[float, Snapshot]] = {}

    def on_return(self, send: Send[P], result: object) -> None:
        """Only None counts as stored. A result may be a coroutine that never ran, or an answer that nobody checked."""
        if result is not None:
            send.error = SendMisused(type(result).__name__)
            return
        send.is_stored = True
        self._stored_at[send.to.node_id] = time.monotonic()
        self._silent.pop(send.to.node_id, None)

    def expiry(self, send: Send[P]) -> float:
        """When the owner counts as silent. Time in the router's own queue counts only while the node stores nothing."""
        return min(send.started_at, max(send.queued_at, self._stored_at.get(send.to.node_id, 0.0))) + self.timeout

    def seconds_to_wait(self, sends: Iterable[Send[P]], deadline: float) -> float:
        """How long any of these unanswered sends may still take."""
        return min(deadline, max(map(self.expiry, sends), default=0.0)) - time.monotonic()

    def on_timeout(self, node_id: int, snapshot: Snapshot) -> None:
        now = time.monotonic()
        if self._stored_at.get(node_id, -math.inf) + self.timeout <= now:
            self._silent[node_id] = now + SILENCE_SECONDS, snapshot

    def is_silent(self, shard_id: int, owner: ShardOwner) -> bool:
        """Whether the owner's node has just timed out, and has not begun to copy this shard since."""
        silence = self._silent.get(owner.node_id)
        if silence is None:
            return False
        if silence[0] < time.monotonic():
            self._silent.pop(owner.node_id, None)
            return False
        shard = silence[1].find_shard(shard_id)
        return owner.attempt <= (0 if shard is None else shard.last_attempt)


class SendMisused(Exception):
    """The database's ``send`` returned a value. The argument is the name of its type."""


def check_positive(name: str, value: float) -> float:
    """Raises `InvalidInput`."""
    if not 0 < value < math.inf:
        raise InvalidInput(f"invalid value for {name}: {value}", value=value, rule="a finite number above 0")
    return value
