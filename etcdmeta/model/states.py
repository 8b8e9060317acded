"""Statuses and states that are stored as text, and everything that distinguishes the statuses of a shard's owners.

To add a status of an owner, add it to `OwnerStatus`. The type checker then names the table that must describe it. All
other code uses that table. It compares a status with a single value only for what is special about that status: for
example, only an owner that is copying has progress.

A newer version may store a status that this version does not know. Such a status is kept as a plain ``str``: it is
shown, but never changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Final, Literal, NamedTuple, assert_never

from etcdmeta.errors import TransitionRefused

# --- The status of a shard's owner


class OwnerStatus(StrEnum):
    """What an owner of a shard does at the moment. `_describe` has the meaning of each status."""

    ACTIVE = "active"
    COPYING = "copying"
    LEAVING = "leaving"
    FAILED = "failed"


AnyOwnerStatus = OwnerStatus | Literal["active", "copying", "leaving", "failed"]
"""A status as an argument."""

StoredOwnerStatus = OwnerStatus | str
"""A known status, or the text of one that only a newer version knows."""


class OwnerSymbol(NamedTuple):
    """How a terminal shows an owner.

    - ``letter`` replaces ``mark`` if the terminal cannot show it. A capital: the owner should serve, but does not.
    - ``colour``: a number of an SGR escape sequence, "" for none.
    - ``severity``: if there is room for only one of several owners, the one with the highest number is shown.
    """

    mark: str
    letter: str
    colour: str
    severity: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnerStatusInfo:
    """Everything that distinguishes a status from the others.

    - ``next``: the statuses that may follow, None for "not an owner any more". For each, the rule as a sentence. The
      commands in `etcdmeta.commands.shard` check the rules that depend on other records.
    - ``serves_reads``, ``takes_writes``: whether the database reads the shard from this owner, and sends it new points.
    - ``is_replica``: whether it counts as one of the copies that the retention policy wants. An owner can only be
      removed if enough of them remain. They must be able to leave, so that plans can move them.
    - ``meaning``: for `shard explain` and the help, after the name of the status.
    - ``problem``: for `shard status`, "" if such an owner is as it should be. ``{node}`` is the name of its node,
      ``{reason}`` the stored reason in brackets, if there is one.
    """

    next: Mapping[str | None, str]
    serves_reads: bool
    takes_writes: bool
    is_replica: bool
    symbol: OwnerSymbol
    meaning: str
    problem: str


_COPY_RETRIED: Final = "a retried copy is a new attempt, from an active or leaving owner"
_COPY_CANCELLED: Final = "an owner that does not serve the shard can be removed at any time"
_OWNER_REMOVED: Final = (
    "a serving owner can be removed while as many active owners remain as the policy requires, or if forced with a "
    "reason; removing the last one needs a second confirmation"
)


def _describe(status: OwnerStatus) -> OwnerStatusInfo:
    """The table of all statuses. It is a function, because then the type checker reports a missing status."""
    match status:
        case OwnerStatus.ACTIVE:
            return OwnerStatusInfo(
                next={
                    OwnerStatus.LEAVING: "an active owner can start to leave",
                    OwnerStatus.FAILED: "an active owner can be marked as failed while another owner serves the shard, "
                    "or if forced with a reason",
                    None: _OWNER_REMOVED,
                },
                serves_reads=True,
                takes_writes=True,
                is_replica=True,
                symbol=OwnerSymbol("●", "a", "32", severity=0),
                meaning="can serve the shard",
                problem="",
            )
        case OwnerStatus.COPYING:
            return OwnerStatusInfo(
                next={
                    OwnerStatus.ACTIVE: "only the newest attempt to copy a shard can finish",
                    OwnerStatus.FAILED: "a failed copy keeps the reason of its failure",
                    None: _COPY_CANCELLED,
                },
                serves_reads=False,
                takes_writes=False,
                is_replica=False,
                symbol=OwnerSymbol("◐", "c", "35", severity=2),
                meaning="is receiving a copy, and cannot serve yet",
                problem="{node} copies",
            )
        case OwnerStatus.LEAVING:
            return OwnerStatusInfo(
                next={
                    OwnerStatus.ACTIVE: "a leaving owner can become active again",
                    OwnerStatus.FAILED: "a leaving owner can be marked as failed while another owner serves the shard, "
                    "or if forced with a reason",
                    None: _OWNER_REMOVED,
                },
                serves_reads=True,
                takes_writes=True,
                is_replica=False,
                symbol=OwnerSymbol("◑", "l", "35", severity=1),
                meaning="still serves, until another owner has a copy",
                problem="{node} is leaving",
            )
        case OwnerStatus.FAILED:
            return OwnerStatusInfo(
                next={
                    OwnerStatus.COPYING: _COPY_RETRIED,
                    OwnerStatus.ACTIVE: "a failed owner becomes active without a copy only if forced with a reason, "
                    "and if no other owner serves the shard on a node that may be up",
                    None: _COPY_CANCELLED,
                },
                serves_reads=False,
                takes_writes=False,
                is_replica=False,
                symbol=OwnerSymbol("✖", "F", "1;31", severity=5),
                meaning="its copy failed, or its data is lost",
                problem="{node}: failed{reason}",
            )
        case _:
            assert_never(status)


_NEW_OWNER: Final[Mapping[str | None, str]] = MappingProxyType(
    {
        OwnerStatus.ACTIVE: "a new owner is active only if its shard group is being created or imported, or if "
        "the shard has no owners",
        OwnerStatus.COPYING: "a shard is copied from an active or leaving owner to a node that accepts shards",
    }
)
"""The first status of an owner."""

OWNER_STATUSES: Final[Mapping[str, OwnerStatusInfo]] = MappingProxyType(
    {status: _describe(status) for status in OwnerStatus}
)

UNKNOWN_STATUS: Final = OwnerStatusInfo(
    next={},
    serves_reads=False,
    takes_writes=False,
    is_replica=False,
    symbol=OwnerSymbol("?", "?", "", severity=3),
    meaning="status unknown to this version",
    problem="{node}: status {status!r} is unknown to this version",
)
"""For each status that only a newer version knows."""

SERVING_STATUSES: Final[frozenset[str]] = frozenset(s for s, info in OWNER_STATUSES.items() if info.serves_reads)
REPLICA_STATUSES: Final[frozenset[str]] = frozenset(s for s, info in OWNER_STATUSES.items() if info.is_replica)


def check_owner_transition(before: StoredOwnerStatus | None, after: StoredOwnerStatus | None) -> str:
    """Returns the rule for a change between two statuses, None for "not an owner". The caller must check the rule.

    Raises `TransitionRefused` if the change is never allowed, also for a status that only a newer version knows.
    """
    following = _NEW_OWNER if before is None else OWNER_STATUSES.get(before, UNKNOWN_STATUS).next
    rule = following.get(after)
    if rule is not None:
        return rule
    step = f"from {_format_status(before)} to {_format_status(after)}"
    if following:
        allowed = ", ".join(map(_format_status, following))
        rule, remedy = f"after {_format_status(before)}, the next status is one of: {allowed}", None
    else:
        rule = f"status {before!r} was stored by a newer version of etcdmeta, and this version does not know its rules"
        remedy = "use the newer version"
    raise TransitionRefused(f"an owner's status cannot change {step}", value=step, rule=rule, remedy=remedy)


def _format_status(status: StoredOwnerStatus | None) -> str:
    return "no owner" if status is None else str(status)


# --- Nodes, users and subscriptions


class NodeState(StrEnum):
    """The stored state of a database node. Only a joined node accepts new shards."""

    JOINED = "joined"
    DRAINING = "draining"
    REMOVING = "removing"
    REMOVED = "removed"  # the record stays, so that the id is never used again


class Privilege(StrEnum):
    """What a user may do in a database, as in InfluxDB."""

    NONE = "none"
    READ = "read"
    WRITE = "write"
    ALL = "all"

    @property
    def number(self) -> int:
        """InfluxDB's number: 0 none, 1 read, 2 write, 3 all."""
        return _PRIVILEGE_NUMBERS[self]

    @classmethod
    def from_number(cls, number: int) -> Privilege:
        """The privilege with InfluxDB's ``number``. Raises ValueError if there is none."""
        for privilege, known in _PRIVILEGE_NUMBERS.items():
            if known == number:
                return privilege
        raise ValueError(f"InfluxDB has no privilege {number}")

    def allows(self, wanted: Privilege) -> bool:
        """Whether this privilege includes ``wanted``. Neither read nor write includes the other."""
        return self.number & wanted.number == wanted.number  # the numbers are bit sets


AnyPrivilege = Privilege | Literal["none", "read", "write", "all", "NONE", "READ", "WRITE", "ALL"]
"""A privilege as an argument."""

_PRIVILEGE_NUMBERS: Final[Mapping[Privilege, int]] = MappingProxyType(
    {Privilege.NONE: 0, Privilege.READ: 1, Privilege.WRITE: 2, Privilege.ALL: 3}
)


class SubscriptionMode(StrEnum):
    """Whether a subscription sends each point to one of its destinations or to all of them."""

    ANY = "ANY"
    ALL = "ALL"


AnySubscriptionMode = SubscriptionMode | Literal["ANY", "ALL", "any", "all"]
"""A mode as an argument."""
