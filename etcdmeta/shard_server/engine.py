"""`Engine` and `Entry`: what the author of a `ShardServer` implements, and what it stores."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from etcdmeta.durable_files import create_folder


class Entry(NamedTuple):
    """One item of a write, of at most 10 MB. Its ``time`` and its ``series`` choose the shard."""

    time: int
    """Nanoseconds since 1970."""
    series: str
    """Any name that is not empty, such as that of a host."""
    data: bytes
    """Only the engine looks into it."""


class Engine(ABC):
    """Base class of a storage engine that keeps shards of entries in ``folder``, for a `ShardServer`.

    **Entries may come twice, and in any order, with the same result.** So may the parts of an export.

    The methods block, and each call may run in another thread. For one shard, `size` and `is_size_settled` may run at
    any time, and `answer` beside anything but `salvage` and `drop`. Its other calls never overlap.

    Raise `ShardDamaged` if a shard's files are unreadable, and never return less instead. The node then stops serving
    the shard, and heals it. Its text is shown to operators, so it must not contain secrets. A full disk or a locked
    file is not damage: let such errors pass. The node logs them, and other owners take over.

    The node keeps files of its own in ``folder``, whose names begin with ``gate`` or ``.gate``.

    `etcdmeta.testing.EngineTests` checks these rules.
    """

    def __init__(self, folder: str | Path) -> None:
        """Creates the folder with mode 0700 if it is missing."""
        self.folder = Path(folder)
        create_folder(self.folder)

    @abstractmethod
    def create(self, shard_id: int) -> None:
        """Creates an empty shard durably. A crash must leave no shard, or one that works.

        It is called only if `size` returns None. The shard may have lost its files, so close what is left of them.
        `store`, `answer`, `export`, `merge` and `salvage` are called only for a shard that exists. The first four must
        never create one, or a file that has just been deleted could come back as an empty one.
        """

    @abstractmethod
    def store(self, shard_id: int, entries: Sequence[Entry]) -> None:
        """Adds entries to a shard, and returns when they survive a power failure.

        Raise `PointsRefused` for a bad entry, and harm no stored one. All owners must refuse the same entries. A call
        can have the entries of several writes; after an error, they come again in smaller calls.
        """

    @abstractmethod
    def answer(self, shard_id: int, start: int, end: int, request: bytes) -> bytes:
        """Answers a request of `ShardServer.query` about the entries with ``start <= time < end``.

        Raise `InvalidQuery` for a bad request. Nothing interrupts the call, so limit its time yourself.
        """

    @abstractmethod
    def export(self, shard_id: int) -> Iterable[bytes]:
        """Yields all entries that the shard has now, in parts for `merge` on another node.

        A part should have about 1 MB, and may have 100 MB. Writes wait while it is read, so keep each step below a
        second. They run between the parts, and it does not matter whether their entries are included. A generator is
        closed before `salvage` and `drop`.
        """

    @abstractmethod
    def merge(self, shard_id: int, part: bytes) -> None:
        """Adds one part of an `export` durably, and keeps all that the shard has."""

    @abstractmethod
    def salvage(self, shard_id: int) -> None:
        """Makes a damaged shard work again. Keeps what is readable, or moves the files aside, and deletes no entry.

        It is called only after the engine has raised `ShardDamaged`, and again after an error or a crash. Another owner
        then brings what is missing. If there is none, the shard keeps only what this method has kept.
        """

    @abstractmethod
    def drop(self, shard_id: int) -> None:
        """Deletes a shard that has moved away or expired, with the files that were moved aside. It may not exist."""

    @abstractmethod
    def shards(self) -> Iterable[int]:
        """Returns the ids of all shards that exist."""

    @abstractmethod
    def size(self, shard_id: int) -> int | None:
        """Returns the shard's bytes on the disk, or None if it does not exist. Creates nothing.

        Keep it cheap, because it runs before and after each request. Look at the disk, and not at your own memory: a
        None is how the node notices lost files. `ShardServer` checks that with the id 0, which no shard has.

        A max size deletes data by it. So leave out temporary files, and those that `salvage` has moved aside.
        """

    def is_size_settled(self, shard_id: int) -> bool | None:  # noqa: ARG002 - overrides use it
        """Returns False while `size` may still fall by itself, as until a compaction frees repeated entries. Optional.

        Its growth then deletes no data for a max size, for up to a day. With True, the size counts at once. With None,
        the engine cannot say, and growth after the end of the shard's group counts when it has lasted an hour.
        """
        return None
