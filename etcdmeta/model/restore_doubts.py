"""What a restore of etcd means for reads, and when the doubt about a shard is over.

schemas/README.md has the rules, under "Files after a restore". `etcdmeta.model.doubts` has those for a single copy.
"""

from __future__ import annotations

from collections import defaultdict
from enum import Enum, auto

from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.files_after_restore_record import UnlistedRange
from etcdmeta.model.holders import is_given_up, list_complete_holders, list_holders
from etcdmeta.model.names import list_some, name_nodes
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.times import format_time

RESTORE_RULE = "after a restore of etcd, other nodes may have points that the owners lack"
FILES_GONE = "etcd was restored, and no node has a complete copy any more"
"""The reason for the damage of an owner whose `Shortfall` is ``GONE``."""


class Shortfall(Enum):
    """Why an owner that ``lacks_points`` will never get them."""

    GIVEN_UP = auto()
    """It has its older files, and an operator has given up the nodes that had all points."""
    GONE = auto()
    """Its own files or the complete ones were deleted, or the complete ones are damaged."""


def find_shortfall(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Shortfall | None:
    """None while a report or a pull can still help, and for a copy that is known to be damaged."""
    doubt = shard.restore_doubt
    if doubt is None or not (owner.lacks_points and owner.has_intact_copy):
        return None
    if list_awaited_nodes(snapshot) or list_complete_holders(snapshot, shard, owner):
        return None
    had_all = set(doubt.complete).difference(doubt.freed)
    has_word = all(snapshot.find_node(i) is not None and is_given_up(snapshot, shard, i) for i in had_all)
    return Shortfall.GIVEN_UP if had_all and has_word and owner.node_id not in doubt.freed else Shortfall.GONE


def is_merging(snapshot: Snapshot, shard: Shard) -> bool:
    """Whether an owner of the shard must still pull because of a restore."""
    if shard.restore_doubt is None:
        return False
    return any(owner.lacks_points or list_holders(snapshot, shard, owner) for owner in shard.serving_owners())


def list_unlisted_ranges(snapshot: Snapshot) -> list[tuple[int, UnlistedRange]]:
    """The ranges in which no read is complete, each with the id of the node that has the files."""
    if not snapshot.tables.file_reports:
        return []
    return snapshot.derive_from_file_reports(_read_unlisted_ranges)


def _read_unlisted_ranges(snapshot: Snapshot) -> list[tuple[int, UnlistedRange]]:
    reports = filter(None, (snapshot.file_report(node.id) for node in snapshot.nodes()))
    return [(report.node_id, unlisted) for report in reports for unlisted in report.kept_unlisted]


def applies_to(unlisted: UnlistedRange, policy: PolicyView) -> bool:
    if unlisted.policy_id:
        return unlisted.policy_id == policy.id
    return (unlisted.database, unlisted.policy) in (("", ""), (policy.database.name, policy.name))


def describe_awaited(node_ids: list[int]) -> str:
    return f"all shards are in doubt after a restore, until the files of {name_nodes(node_ids)} are reported"


def describe_unlisted(node_id: int, unlisted: UnlistedRange) -> str:
    return (
        f"node {node_id} has files of shard {list_some(unlisted.shards)}, which the restored metadata lacks: "
        f"{format_time(unlisted.start)} to {format_time(unlisted.end)}"
    )


def list_blocked_ranges(snapshot: Snapshot) -> list[tuple[int, UnlistedRange, PolicyView]]:
    """Like `list_unlisted_ranges`, with each policy whose reads fail. A range whose policy is missing has none."""
    ranges = list_unlisted_ranges(snapshot)
    policies = [policy for database in snapshot.databases() for policy in database.policies()] if ranges else []
    found: dict[tuple[int, str, str], list[PolicyView]] = {}
    blocked = []
    for node_id, unlisted in ranges:
        key = unlisted.policy_id, unlisted.database, unlisted.policy
        if key not in found:
            found[key] = [policy for policy in policies if applies_to(unlisted, policy)]
        blocked += [(node_id, unlisted, policy) for policy in found[key]]
    return blocked


def find_unlisted_overlaps(snapshot: Snapshot) -> dict[int, tuple[int, ...]]:
    """By the id of each live group that an unlisted range overlaps, the ids of the nodes with the files."""
    nodes_by_range: dict[tuple[int, int, int], tuple[PolicyView, set[int]]] = {}
    for node_id, unlisted, policy in list_blocked_ranges(snapshot):
        _, node_ids = nodes_by_range.setdefault((policy.id, unlisted.start, unlisted.end), (policy, set()))
        node_ids.add(node_id)
    overlaps: dict[int, set[int]] = defaultdict(set)
    for (_, start, end), (policy, node_ids) in nodes_by_range.items():
        for group in policy.groups_between(start, end - 1):
            overlaps[group.id] |= node_ids
    return {group_id: tuple(sorted(node_ids)) for group_id, node_ids in overlaps.items()}


def may_keep_files(snapshot: Snapshot, node_id: int, shard_id: int) -> bool:
    """Whether the node keeps files of the shard from before a restore, or has yet to say so."""
    if (report := snapshot.file_report(node_id)) is not None:
        return report.keeps(shard_id)
    return node_id in list_awaited_nodes(snapshot)


def require_reports(snapshot: Snapshot) -> None:
    """Raises `ShardUnavailable` while a node has not reported its files after a restore."""
    if awaited := list_awaited_nodes(snapshot):
        raise ShardUnavailable(
            describe_awaited(awaited),
            value=awaited[0],
            rule=RESTORE_RULE,
            remedy=f"try again; start each node that is down, or see `etcdmeta node show {awaited[0]}` if it is gone",
        )


def require_listed(snapshot: Snapshot, policy: PolicyView, start: int, end: int) -> None:
    """Raises `ShardUnavailable` if a node has files with such points that belong to no shard of the metadata."""
    for node_id, unlisted in list_unlisted_ranges(snapshot):
        if start < unlisted.end and unlisted.start < end and applies_to(unlisted, policy):
            raise ShardUnavailable(
                describe_unlisted(node_id, unlisted),
                value=unlisted.shards[0],
                rule="a read without their points would be incomplete",
                remedy="read another time; `etcdmeta cluster files` shows how to get them back or give them up",
            )


def is_settled(snapshot: Snapshot) -> bool:
    """Whether nothing that the nodes have reported after a restore, or will report, restricts a read."""
    return not (list_awaited_nodes(snapshot) or list_unlisted_ranges(snapshot))
