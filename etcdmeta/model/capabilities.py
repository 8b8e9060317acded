"""What a node can do now, and if not, why. Screens, planners, readers and the node itself all ask here.

An `Impairment` is a cause, and `_describe` is the table of what each one leaves of a node. To add a cause, add it to
`Impairment`, give it a row, and find it in `Snapshot.capabilities`. If a node has several, it can do what all allow.

All of this is a preference (invariant I3 in schemas/README.md). The rules that keep points safe do not depend on it:
damage, salvage and the deletion of files use `Snapshot.is_live` alone, and a router asks here only to refuse a mark.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from functools import cache
from types import MappingProxyType
from typing import Final, NamedTuple, assert_never

from etcdmeta.model.entities import StorageProblem, StorageProblemKind


class Impairment(StrEnum):
    """Why a node cannot do all of its work. The worst comes first. A storage problem has the value of its kind."""

    DOWN = "down"
    DATABASE_DOWN = "database-down"
    DISK_MISSING = "missing"
    STORAGE_HANGS = "hangs"
    UNREACHABLE = "unreachable"
    """Other nodes say so. `etcdmeta.model.unreachable` has the rule."""
    DISK_UNWRITABLE = "unwritable"
    DISK_FULL = "full"
    STORAGE_FAILS = "fails"
    STORAGE_PROBLEM = "storage"
    """Of a kind that only a newer version knows."""

    @property
    def summary(self) -> str:
        """A few words for screens, such as "disk full"."""
        return _IMPAIRMENTS[self].summary


class ReadOrder(IntEnum):
    """When a read asks an owner. It still tries each of them, in this order."""

    FIRST = 0
    AFTER_LIVE_NODES = 1
    """The node may only have lost its lease."""
    AFTER_DOWN_NODES = 2
    LAST = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class _ImpairmentInfo:
    """A row of the table. It names what the node can still do; see `NodeCapabilities` for the fields."""

    summary: str
    is_up: bool = False
    is_reachable: bool = False
    serves_reads: bool = False
    takes_writes: bool = False
    is_source: bool = False
    takes_new_shards: bool = False
    read_order: ReadOrder
    own_read_order: ReadOrder


def _describe(impairment: Impairment) -> _ImpairmentInfo:
    """The table of all impairments. It is a function, because then the type checker reports a missing one."""
    match impairment:
        case Impairment.DOWN:
            return _ImpairmentInfo(
                summary="node down",
                read_order=ReadOrder.AFTER_LIVE_NODES,
                own_read_order=ReadOrder.FIRST,  # A node that reads has certainly only lost its lease.
            )
        case Impairment.DATABASE_DOWN:
            return _ImpairmentInfo(
                summary="database down",
                read_order=ReadOrder.AFTER_LIVE_NODES,
                own_read_order=ReadOrder.AFTER_LIVE_NODES,
            )
        case Impairment.DISK_MISSING:
            return _with_unusable_storage("disk missing")
        case Impairment.STORAGE_HANGS:
            return _with_unusable_storage("storage hangs")
        case Impairment.UNREACHABLE:
            return _ImpairmentInfo(
                summary="unreachable",
                is_up=True,
                read_order=ReadOrder.AFTER_DOWN_NODES,
                own_read_order=ReadOrder.FIRST,
            )
        case Impairment.DISK_UNWRITABLE:
            return _with_readable_storage("disk unwritable", is_source=False)  # An export writes the gate's file.
        case Impairment.DISK_FULL:
            return _with_readable_storage("disk full", is_source=True)
        case Impairment.STORAGE_FAILS:
            return _with_readable_storage("storage fails", is_source=True)
        case Impairment.STORAGE_PROBLEM:
            return _with_readable_storage("storage problem", is_source=True)
        case _:
            assert_never(impairment)


def _with_unusable_storage(summary: str) -> _ImpairmentInfo:
    return _ImpairmentInfo(
        summary=summary, is_up=True, is_reachable=True, read_order=ReadOrder.LAST, own_read_order=ReadOrder.LAST
    )


def _with_readable_storage(summary: str, *, is_source: bool) -> _ImpairmentInfo:
    return _ImpairmentInfo(
        summary=summary,
        is_up=True,
        is_reachable=True,
        serves_reads=True,
        is_source=is_source,
        read_order=ReadOrder.FIRST,
        own_read_order=ReadOrder.FIRST,
    )


_IMPAIRMENTS: Final[Mapping[Impairment, _ImpairmentInfo]] = MappingProxyType(
    {impairment: _describe(impairment) for impairment in Impairment}
)


class NodeCapabilities(NamedTuple):
    """What a node can do now. A node that never reported its liveness is assumed to work.

    - ``impairments``: why it cannot do everything, the worst first.
    - ``is_up``: it is not down.
    - ``is_reachable``: other nodes get answers from it. If they do not, plans wait for it, and then give it up.
    - ``serves_reads``: its intact copies count as ready.
    - ``takes_writes``: it stores points. Only then does it catch up, and do its copies make a shard healthy.
    - ``is_source``: others can copy from it. Otherwise it is their last choice.
    - ``takes_new_shards``: otherwise it is the last choice as a target, or none if it is down or being emptied. Being
      emptied is no impairment.
    - ``read_order``: for the reads of other nodes. ``own_read_order``: for those of the node itself.
    """

    impairments: tuple[Impairment, ...] = ()
    is_up: bool = True
    is_reachable: bool = True
    serves_reads: bool = True
    takes_writes: bool = True
    is_source: bool = True
    takes_new_shards: bool = True
    read_order: ReadOrder = ReadOrder.FIRST
    own_read_order: ReadOrder = ReadOrder.FIRST

    @property
    def impairment(self) -> Impairment | None:
        """The worst impairment of a node that half works. None if it is down, or has none."""
        return self.impairments[0] if self.is_up and self.impairments else None

    @property
    def is_unreachable(self) -> bool:
        """Whether it is up, and still gives other nodes no answers."""
        return self.is_up and not self.is_reachable


def derive_capabilities(impairments: Iterable[Impairment], *, is_joined: bool) -> NodeCapabilities:
    """``is_joined``: the value of `Node.takes_shards`."""
    return _combine_rows(frozenset(impairments), is_joined)


@cache
def _combine_rows(impairments: frozenset[Impairment], is_joined: bool) -> NodeCapabilities:
    rows = [_IMPAIRMENTS[impairment] for impairment in impairments]
    return NodeCapabilities(
        impairments=tuple(impairment for impairment in Impairment if impairment in impairments),
        is_up=all(row.is_up for row in rows),
        is_reachable=all(row.is_reachable for row in rows),
        serves_reads=all(row.serves_reads for row in rows),
        takes_writes=all(row.takes_writes for row in rows),
        is_source=all(row.is_source for row in rows),
        takes_new_shards=is_joined and all(row.takes_new_shards for row in rows),
        read_order=max((row.read_order for row in rows), default=ReadOrder.FIRST),
        own_read_order=max((row.own_read_order for row in rows), default=ReadOrder.FIRST),
    )


def impairment_of(problem: StorageProblem) -> Impairment:
    is_known = isinstance(problem.kind, StorageProblemKind)
    return Impairment(problem.kind) if is_known else Impairment.STORAGE_PROBLEM
