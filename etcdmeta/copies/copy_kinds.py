"""The kinds of copy, and everything that distinguishes them.

To add a kind, add it to `CopyKind` and `find_copy_kind`. The type checker then names the table that must describe it.
All other code asks that table.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, assert_never

from etcdmeta.model.entities import ShardOwner

MERGE_ATTEMPT: Final = 0
"""The ``attempt`` of a `CopyJob` that is a merge or a pull. Real attempts count from 1."""


class CopyKind(Enum):
    """Why a node fetches a shard."""

    NEW = auto()  # It has not served the shard, as in a move.
    RETURN = auto()  # It has served the shard, and has only missed writes.
    HEAL = auto()  # Its copy was damaged, and the damaged parts are removed.
    MERGE = auto()  # After a restore or a loss, it adds the points of another node to a shard that it may be serving.
    PULL = auto()  # It serves the shard, but its copy is in doubt after a crash.


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyRules:
    """Everything that distinguishes a kind of copy from the others.

    - ``adds_shard``: the disk must have room for the whole shard. Other copies go on until it is nearly full.
    - ``has_most``: the node has most of the shard, so the bytes on its disk do not show how far the copy is.
    - ``checks_own_copy``: it relies on its own files and rows only after it has checked their checksums.
    - ``trusts_digests``: it skips the windows whose saved digests equal those of the source. Otherwise it forgets them.
    - ``takes_whole_files``: it asks for files before it compares rows.
    - ``makes_room``: it deletes files that were set aside if it needs their space, and fails before the disk is full.
    - ``outcome``: what the log says when it has finished.
    - ``log_level``: of that line. A log that has shown why the copy was needed must show its end, too.
    """

    adds_shard: bool
    has_most: bool
    checks_own_copy: bool
    trusts_digests: bool
    takes_whole_files: bool
    makes_room: bool
    outcome: str
    log_level: int = logging.INFO


def find_copy_kind(owner: ShardOwner | None, attempt: int, *, is_pull: bool = False) -> CopyKind:
    """``owner`` is the target of the copy."""
    if is_pull:
        return CopyKind.PULL
    if owner is None or attempt == MERGE_ATTEMPT:
        return CopyKind.MERGE
    if owner.damage:
        return CopyKind.HEAL
    if owner.has_fallen_behind:
        return CopyKind.RETURN
    return CopyKind.NEW


def find_copy_rules(owner: ShardOwner | None, attempt: int, *, is_pull: bool = False) -> CopyRules:
    """The row of the table for this copy."""
    return _describe(find_copy_kind(owner, attempt, is_pull=is_pull))


def _describe(kind: CopyKind) -> CopyRules:
    """The table of all kinds. It is a function, because then the type checker reports a missing kind."""
    match kind:
        case CopyKind.NEW:
            return CopyRules(
                adds_shard=True,
                has_most=False,
                checks_own_copy=True,  # It may replace the source, and may have old files that nobody has checked.
                trusts_digests=False,
                takes_whole_files=True,
                makes_room=False,
                outcome="the node serves the shard",
            )
        case CopyKind.RETURN:
            return CopyRules(
                adds_shard=False,
                has_most=True,
                checks_own_copy=False,  # It is verified like any other owner.
                trusts_digests=True,
                takes_whole_files=True,
                makes_room=False,
                outcome="the node has caught up, and serves the shard again",
            )
        case CopyKind.HEAL:
            return CopyRules(
                adds_shard=False,
                has_most=False,
                checks_own_copy=True,
                trusts_digests=False,
                takes_whole_files=True,
                makes_room=True,
                outcome="the copy has healed, and is no longer damaged",
                log_level=logging.WARNING,
            )
        case CopyKind.MERGE:
            return CopyRules(
                adds_shard=False,
                has_most=True,
                checks_own_copy=True,
                trusts_digests=False,
                takes_whole_files=False,  # A running query could meet the deleted rows of a new file.
                makes_room=False,
                outcome="the node has the points of both copies",
            )
        case CopyKind.PULL:
            return CopyRules(
                adds_shard=False,
                has_most=True,
                checks_own_copy=False,
                trusts_digests=True,
                takes_whole_files=False,  # The copy may answer reads while it pulls; see a merge.
                makes_room=False,
                outcome="the node has all points of the other copy",
            )
        case _:
            assert_never(kind)
