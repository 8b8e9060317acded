"""The troubles that make reads fail after a restore, whatever the owners do: awaited nodes, and unlisted ranges."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import partial

from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.files_after_restore_record import UnlistedRange
from etcdmeta.model.names import format_policy, list_some, name_nodes
from etcdmeta.model.restore_doubts import list_blocked_ranges
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.report.advice import Advice, show_nodes
from etcdmeta.report.node_advice import advise_on_down_nodes
from etcdmeta.report.text import format_period
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble

SEE_UNLISTED_FILES = Advice("etcdmeta cluster files", "shows how to get them back or give them up")
WAIT_FOR_MERGE = Advice("etcdmeta cluster merge", "waits until the owners have all points")
_MAX_POLICIES_NAMED = 2


def find_restore_troubles(
    snapshot: Snapshot, now: int, database_ids: Collection[int] | None = None
) -> Iterator[Trouble]:
    """``database_ids``: only the unlisted ranges of these databases count."""
    if awaited := list_awaited_nodes(snapshot):
        steps = partial(advise_on_awaited_nodes, snapshot, now)
        yield Trouble.of(TroubleKind.FILES_UNREPORTED, name_nodes(awaited), steps=steps)
    blocked = list_blocked_ranges(snapshot)
    if selected := [(i, each, rp) for i, each, rp in blocked if database_ids is None or rp.database.id in database_ids]:
        yield Trouble.of(TroubleKind.UNLISTED_FILES, _describe_ranges(selected), steps=[SEE_UNLISTED_FILES])


def advise_on_awaited_nodes(snapshot: Snapshot, now: int) -> list[Advice]:
    """Nothing if no node is awaited."""
    awaited = list_awaited_nodes(snapshot)
    down = [node_id for node_id in awaited if snapshot.is_live(node_id) is False]
    advice = advise_on_down_nodes(snapshot, down, now)
    if others := sorted(set(awaited).difference(down)):
        remark = f"The database on {name_nodes(others)} reports its files by itself. If not, start it, or read its log."
        advice += [Advice(remark=remark), *show_nodes(others, "if a node is gone for good")]
    return [*advice, WAIT_FOR_MERGE] if awaited else []


def _describe_ranges(blocked: Sequence[tuple[int, UnlistedRange, PolicyView]]) -> str:
    """``metrics.autogen (within 2026-11-09 – 2026-11-23, files on n2)``."""
    by_policy: dict[str, list[tuple[int, int, int]]] = {}
    for node_id, unlisted, policy in blocked:
        name = format_policy(policy.database.name, policy.name)
        by_policy.setdefault(name, []).append((node_id, unlisted.start, unlisted.end))
    parts = []
    for name, ranges in sorted(by_policy.items()):
        node_ids, starts, ends = zip(*ranges, strict=True)
        parts.append(f"{name} (within {format_period(min(starts), max(ends))}, files on {name_nodes(node_ids)})")
    return list_some(parts, _MAX_POLICIES_NAMED)
