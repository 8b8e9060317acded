"""A single submission of a command: its operation id, its author, and its outcome."""

from __future__ import annotations

import hashlib
import secrets
import time
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from etcdmeta.commands.base import Command
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import InvalidInput, OperationIdInvalid

MAX_CLOCK_DIFFERENCE_NS = 3_600_000_000_000


class Operation(NamedTuple):
    """A command to commit, with its id and author."""

    id: str
    """A UUIDv7, see `new_operation_id`."""
    command: Command
    actor: str
    issued_at: int
    """Nanoseconds since 1970."""
    external: bool = False
    """Whether the id came from the caller, who may have submitted the operation before."""
    is_first_submission: bool = False
    """Whether an external id is certain to be new, because the sender created it for this call."""
    fence: Fence | None = None

    @property
    def repeatable(self) -> bool:
        """Whether there may be other submissions with the same id.

        Then the result must come from the ledger, not from the current state, so that all of them get the same answer.
        """
        return self.external and not self.is_first_submission


def describe_commands(operations: Sequence[Operation]) -> str:
    """For messages, such as ``create database + set record (40 times)``."""
    counts = Counter(operation.command.NAME for operation in operations)
    return " + ".join(name if count == 1 else f"{name} ({count:,} times)" for name, count in counts.items())


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of an operation that was committed, or that had nothing to change."""

    operation_id: str
    generation: int | None
    """The generation of the commit; if nothing changed, that of the snapshot that already had the requested state.

    None if etcd's answer was lost and etcd has compacted the revision since.
    """
    revision: int
    """As ``generation``: of the commit or of the snapshot."""
    changed: bool
    """False if the requested state was there already."""
    result: Mapping[str, Any]
    summary: str
    more: bool = False
    """Whether this was one step of a workflow and another step is left."""
    notices: tuple[str, ...] = ()


def new_operation_id() -> str:
    """A new UUIDv7 (RFC 9562). It begins with the time in milliseconds, so ids sort by age."""
    return make_operation_id(time.time_ns())


def make_operation_id(now: int) -> str:
    """`new_operation_id` for the time ``now``, in nanoseconds since 1970."""
    return _format_id(now // 1_000_000, secrets.randbits(80))


def derive_operation_ids(first_id: str, count: int) -> list[str]:
    """The ids for the commands of one transaction. Raises `InvalidInput`.

    A retry knows only the first id, and may run on another release, so this derivation must never change. The ids
    ascend, because the history sorts the operations of one revision by id. They are hashes, because a caller's own
    generator may count upwards.
    """
    if count == 1:
        return [first_id]
    milliseconds = operation_time(first_id) // 1_000_000 + 1
    hashes = (hashlib.sha256(f"{first_id}/{count}/{place}".encode()).digest() for place in range(1, count))
    return [first_id, *sorted(_format_id(milliseconds, int.from_bytes(digest[:10])) for digest in hashes)]


def _format_id(milliseconds: int, random_bits: int) -> str:
    value = (milliseconds & (2**48 - 1)) << 80 | random_bits
    value = value & ~(0xF << 76) | 7 << 76  # version
    value = value & ~(0b11 << 62) | 0b10 << 62  # variant
    digits = f"{value:032x}"
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def operation_time(operation_id: str) -> int:
    """When an operation id was created, in nanoseconds since 1970.

    Raises `InvalidInput` if the id is not a UUIDv7 in canonical form.
    """
    try:
        parsed = uuid.UUID(str(operation_id))
    except ValueError:
        parsed = None
    if parsed is None or parsed.version != 7 or str(parsed) != operation_id:
        raise InvalidInput(
            f"{operation_id!r} is not a valid operation id",
            value=operation_id,
            rule="operation ids are UUIDv7 as text in lower case, with hyphens",
            remedy="create one with etcdmeta.new_operation_id(), or leave it out",
        )
    return (parsed.int >> 80) * 1_000_000


def check_operation_id(operation_id: str, now: int = 0) -> None:
    """Refuse an operation id that is not valid, or more than an hour ahead of both this machine's clock and ``now``.

    The ledger recognises a repeated id for 30 days, counted from the time in the id. With a time far ahead, the command
    could be executed a second time after its ledger entry was pruned. Raises `InvalidInput`, `OperationIdInvalid`.
    """
    ahead = operation_time(operation_id) - max(time.time_ns(), now)
    if ahead > MAX_CLOCK_DIFFERENCE_NS:
        raise OperationIdInvalid(
            f"operation id {operation_id} was created {ahead / 3.6e12:,.0f} hours in the future",
            value=operation_id,
            rule="the time in an operation id is at most one hour ahead of the clock of the machine that commits it",
            remedy="correct the clock of the machine that created the id, and create a new id",
        )


ACTING_FOR = ContextVar("acting_for", default="")
"""Replaces the store's actor while an agent calls methods of its store for a client."""


class Clock(Protocol):
    """Gives commands the current time. They are pure functions and do not read a clock themselves."""

    def now(self) -> int:
        """Nanoseconds since 1970."""


class SystemClock:
    """The clock of this machine."""

    def now(self) -> int:
        """Nanoseconds since 1970."""
        return time.time_ns()
