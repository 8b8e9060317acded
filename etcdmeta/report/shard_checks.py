"""What verification and hand-over have found, for `shard explain` and the metrics."""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.model.entities import Shard
from etcdmeta.model.leftover_files_rules import has_given_intact_rows
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.model.verification_record import format_rows_and_tombstones
from etcdmeta.model.verification_results import find_current_record, findings_of, last_verified
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import Id, Item, OptionalText, Time
from etcdmeta.report.leftover_files import advise_discarding
from etcdmeta.report.leftover_notices import find_stuck_files
from etcdmeta.report.text import format_time_to_second


class ShardFindingItem(Item):
    """What node ``foundBy`` found when it compared its copy with those of the serving owners.

    - ``lackingNode``: the owner that lacked rows, or null. It has the ``sentRows`` now. It still lacks the
      ``withheldRows``, because they have no checksum. ``sentTombstones``: how many deletions had not reached it.
    - ``problem``: why the shard is not verified; null if it is.
    """

    time: Time
    found_by: Id
    lacking_node: Id | None
    sent_rows: int
    withheld_rows: int
    problem: OptionalText
    sent_tombstones: int = 0


class BlockedHandOverItem(Item):
    """A former owner keeps its files of the shard, because it cannot give their rows to the owners.

    ``gaveIntactRows``: the files are damaged, and the owners have got all rows that can be read in them.
    """

    node_id: Id
    problem: str
    gave_intact_rows: bool = False


# --- One shard


def find_findings(snapshot: Snapshot, shard_id: int) -> list[ShardFindingItem]:
    """The newest come last."""
    return [
        ShardFindingItem.of(finding, found_by=node_id, lacking_node=finding.node_id or None)
        for node_id, finding in findings_of(snapshot, shard_id)
    ]


def find_blocked_hand_overs(snapshot: Snapshot, shard_id: int) -> list[BlockedHandOverItem]:
    return [
        BlockedHandOverItem(
            node_id=node.id, problem=problem, gave_intact_rows=has_given_intact_rows(snapshot, node.id, shard_id)
        )
        for node in snapshot.nodes()
        for problem, shard_ids in find_stuck_files(snapshot, node.id).items()
        if shard_id in shard_ids
    ]


def describe_last_verification(snapshot: Snapshot, shard: Shard) -> str:
    """``Last verified: 2026-11-23T10:00:00Z.``"""
    time = last_verified(snapshot, snapshot.group_of_shard(shard.id), shard)
    if time is not None:
        return f"Last verified: {format_time_to_second(time)}."
    unable = [f"n{owner.node_id}" for owner in shard.serving_owners() if not can_push(snapshot, owner.node_id)]
    if unable:
        return f"Last verified: unknown; the database on {list_some(unable)} cannot verify."
    return "Last verified: unknown."


def describe_finding(finding: ShardFindingItem) -> str:
    lacking, facts = f"n{finding.lacking_node}", []
    if sent := format_rows_and_tombstones(finding.sent_rows, finding.sent_tombstones):
        facts.append(f"gave {lacking} {sent} that it lacked")
    if finding.withheld_rows:
        facts.append(f"withheld {pluralize(finding.withheld_rows, 'row')} without a checksum from {lacking}")
    elif finding.problem:  # otherwise the problem only repeats the withheld rows
        facts.append(f"could not verify the shard: {finding.problem}")
    return (
        f"{format_time_to_second(finding.time)}  n{finding.found_by} {', and '.join(facts) or 'found no difference'}."
    )


def describe_blocked_hand_over(blocked: BlockedHandOverItem) -> str:
    return f"n{blocked.node_id} keeps leftover files of the shard, and cannot hand them over: {blocked.problem}."


def advise_on_checks(
    shard_id: int, findings: Sequence[ShardFindingItem], hand_overs: Sequence[BlockedHandOverItem]
) -> list[Advice]:
    """The ways out for withheld rows, other problems of verification, and files that cannot be handed over."""
    advice, verify = [], f"etcdmeta shard verify {shard_id}"
    if any(finding.withheld_rows for finding in findings):
        advice.append(Advice(verify, "also sends rows without a checksum"))
        advice.append(
            Advice(
                remark="If rows are still withheld, two copies have different values for the same point. Find out "
                "which is wrong, and delete the shard's file on that node: it heals from the other one."
            )
        )
    elif any(finding.problem for finding in findings):
        advice.append(Advice(verify, "tries again now"))
    if hand_overs:
        advice.append(Advice("etcdmeta cluster files", "lists the leftover files"))
    advice += [advise_discarding(blocked.node_id, shard_id) for blocked in hand_overs if blocked.gave_intact_rows]
    return advice


# --- The whole cluster


def count_repaired_rows(snapshot: Snapshot) -> dict[str, int]:
    """By the id of the node that has sent them. Nodes that cannot verify are left out."""
    records = filter(None, (snapshot.verification(node.id) for node in snapshot.nodes()))
    return {str(record.node_id): record.repaired_rows for record in records}


def count_verification_problems(snapshot: Snapshot) -> dict[str, int]:
    """The number of shards by cause. It can be too low, because each node records only a limited number."""
    withheld, other = set(), set()
    for record in filter(None, (find_current_record(snapshot, node.id) for node in snapshot.nodes())):
        for finding in record.findings:
            if finding.withheld_rows:
                withheld.add(finding.shard_id)
            elif finding.problem:
                other.add(finding.shard_id)
    by_cause = {"withheld-rows": withheld, "other": other - withheld}
    return {cause: sum(find_live_shard(snapshot, each) is not None for each in ids) for cause, ids in by_cause.items()}


def count_blocked_hand_overs(snapshot: Snapshot) -> int:
    """The number of leftover copies that stay, because their node cannot hand them over."""
    return sum(
        len(shard_ids) for node in snapshot.nodes() for shard_ids in find_stuck_files(snapshot, node.id).values()
    )
