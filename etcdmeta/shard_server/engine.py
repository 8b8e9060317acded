"""`Engine` and `Entry`: what the author of a `ShardServer` implements, and what it stores."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol


class Entry(NamedTuple):
    """``time``, in nanoseconds since 1970, and ``series`` choose the shard. Only the engine looks into ``data``."""

    time: int
    series: str
    data: bytes


class Engine(Protocol):
    """Keeps shards in ``folder``, where the gate adds files of its own. The methods block, and run in any thread.

    Calls for one shard never overlap, except those of `exists`. Entries and parts may come twice, and in any order.
    """

    folder: Path

    def store(self, shard_id: int, entries: Sequence[Entry]) -> None:
        """Returns when the entries are durable. Creates the shard if necessary. `PointsRefused` fails all of them."""

    def answer(self, shard_id: int, request: bytes, start: int, end: int) -> bytes:
        """Answers a request about the entries with ``start <= time < end``. A shard that does not exist has none.

        It may refuse the request with `InvalidQuery`. After any other error, or if it hangs, another owner is asked.
        Writes of the shard wait meanwhile, so an answer that takes seconds can get this owner marked.
        """

    def export(self, shard_id: int) -> Generator[bytes, None, None]:
        """Yields all entries that the shard has now, in parts of about 1 MB. A shard that does not exist has none.

        Other calls run between the parts, and each part may be read in another thread.
        """

    def merge(self, shard_id: int, part: bytes) -> None:
        """Like `store`, for a part of another node's `export`."""

    def drop(self, shard_id: int) -> None:
        """Deletes the shard, if it exists."""

    def shards(self) -> Iterable[int]:
        """Returns the ids of the shards that exist."""

    def exists(self, shard_id: int) -> bool:
        """See ``shard_exists`` of `Gate`."""
