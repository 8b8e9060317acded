"""Works out how far the owners are with the pulls after a restore."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from etcdmeta.model.doubts import Doubt, find_doubt_after_loss, find_report, list_awaited_nodes, pulls_after_restore
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.files_after_restore_rules import MergeStatus
from etcdmeta.model.snapshot import Snapshot

_UPGRADE = "`etcdmeta help changes` says how"


class _Problem(NamedTuple):
    """``text`` follows the name of the node. ``can_pass``: it may end without an operator."""

    node_id: int
    text: str
    remedy: str
    can_pass: bool = False


def merge_status(snapshot: Snapshot, silent: Collection[int] = ()) -> MergeStatus:
    """``silent``: nodes that have shown no progress in time."""
    unreported, of_nodes = _judge_nodes(snapshot)
    problems, pulling = {problem.node_id: problem for problem in of_nodes}, set[int]()
    can_pull, done, total = not list_awaited_nodes(snapshot), 0, 0
    for shard in _list_doubted_shards(snapshot):
        found = [] if shard.serving_owners() else list(_describe_unserved(shard))
        total += not shard.serving_owners()
        for owner in shard.serving_owners():
            doubt = find_doubt_after_loss(snapshot, shard, owner)
            total += 1
            if owner.damage:
                found.append(_describe_damage(shard, owner.node_id))
            elif doubt is None:
                done += 1
            elif can_pull:
                found += _list_pull_problems(snapshot, shard, owner, doubt)
                pulling.update([owner.node_id] if _has_work(snapshot, owner, doubt) else ())
        for problem in found:
            problems.setdefault(problem.node_id, problem)
    awaited = {*pulling, *unreported.difference(problems), *(i for i in problems if problems[i].can_pass)}
    for node_id in awaited.intersection(silent):
        problems.setdefault(node_id, _describe_silence(node_id, has_reported=node_id not in unreported))
    in_order = sorted(problems.values())
    texts, remedies = {p.node_id: p.text for p in in_order}, {p.node_id: p.remedy for p in in_order}
    return MergeStatus(done, total, texts, frozenset(awaited.difference(silent)), remedies)


def is_merge_complete(snapshot: Snapshot) -> bool:
    """`MergeStatus.is_complete`, but it stops at the first copy that is in doubt."""
    if any(_judge_nodes(snapshot)):
        return False
    return all(_is_merged(snapshot, shard) for shard in _list_doubted_shards(snapshot))


def needs_hold(snapshot: Snapshot) -> bool:
    """Whether the cluster was released before the owners could pull from a live node whose gate knows no pulls."""
    for shard in () if snapshot.is_held else _list_doubted_shards(snapshot):
        doubts = filter(None, (find_doubt_after_loss(snapshot, shard, owner) for owner in shard.serving_owners()))
        if any(_needs_hold(snapshot, shard, holder_id) for doubt in doubts for holder_id in doubt.absent):
            return True
    return False


def _needs_hold(snapshot: Snapshot, shard: Shard, holder_id: int) -> bool:
    node = snapshot.find_node(holder_id)
    if snapshot.is_held or shard.restore_doubt is None or node is None or not node.uses_gate:
        return False
    return bool(snapshot.is_live(holder_id)) and find_report(snapshot, holder_id) is None


def _is_merged(snapshot: Snapshot, shard: Shard) -> bool:
    owners = shard.serving_owners()
    return bool(owners) and not any(o.damage or find_doubt_after_loss(snapshot, shard, o) for o in owners)


def _list_doubted_shards(snapshot: Snapshot) -> Iterator[Shard]:
    """The live shards that the last restore has put in doubt, and those with holders: a loss replaces that doubt."""
    epoch = snapshot.cluster.epoch if snapshot.cluster else 0
    encoded = epoch.to_bytes(8, "little")  # Only groups that contain these bytes can have a doubt of this epoch.
    unusual = _find_unusual_groups(snapshot)
    for group_id, row in snapshot.tables.groups.items():
        value, _, _, database_id, policy_id = row
        if (encoded in value or group_id in unusual) and snapshot.tables.policy(database_id, policy_id) is not None:
            group = snapshot.decode_group(row)
            yield from (shard for shard in group.shards if not group.is_deleted and _is_doubted(shard, epoch))


def _find_unusual_groups(snapshot: Snapshot) -> set[int]:
    """The ids of the groups with an owner that is not simply active."""
    nodes = frozenset(snapshot.tables.nodes)
    patterns = (each for section in snapshot.shard_index().sections.values() for each in section.items())
    return {group_id for pattern, refs in patterns if not nodes.issuperset(pattern) for _, group_id, _ in refs}


def _is_doubted(shard: Shard, epoch: int) -> bool:
    if shard.restore_doubt is not None and shard.restore_doubt.epoch == epoch:
        return True
    return any(owner.holders or owner.lacks_points for owner in shard.serving_owners())


def _judge_nodes(snapshot: Snapshot) -> tuple[set[int], list[_Problem]]:
    """The nodes that have not reported their files, and why the files of some cannot be merged."""
    unreported, problems = set[int](), list[_Problem]()
    start = snapshot.cluster.epoch_start if snapshot.cluster else None
    for node in () if start is not None and start.is_move else snapshot.nodes():
        report = snapshot.file_report(node.id)
        if report is None and node.uses_gate:
            unreported.add(node.id)
        if report is None and snapshot.is_live(node.id) is False:
            problems.append(_describe_down(node.id))
        elif not node.uses_gate:
            remedy = "compare its copies with the tools of its database, then run `etcdmeta cluster release`"
            problems.append(_Problem(node.id, "does not use the gate", remedy))
        elif report is not None and not report.is_checked:
            problems.append(_Problem(node.id, "must be upgraded", _UPGRADE))
    return unreported, problems


def _has_work(snapshot: Snapshot, owner: ShardOwner, doubt: Doubt) -> bool:
    """Whether the owner can pull now, or can report that no node has the points."""
    if snapshot.is_live(owner.node_id) is False or _is_read_only(snapshot):
        return False
    return pulls_after_restore(snapshot, owner.node_id) and bool(doubt.sources or not doubt.absent)


def _is_read_only(snapshot: Snapshot) -> bool:
    return snapshot.cluster is not None and snapshot.cluster.read_only


def _list_pull_problems(snapshot: Snapshot, shard: Shard, owner: ShardOwner, doubt: Doubt) -> Iterator[_Problem]:
    node_id, report = owner.node_id, find_report(snapshot, owner.node_id)
    if snapshot.is_live(node_id) is False:
        yield _describe_down(node_id)
    elif _is_read_only(snapshot):
        yield _Problem(node_id, "cannot record its pulls", "run `etcdmeta cluster read-only off`")
    elif not pulls_after_restore(snapshot, node_id):
        yield _Problem(node_id, "cannot pull", "start its database with Copying", can_pass=True)
    elif report is not None and report.problem:
        remedy = "it tries again; mend the cause, or see `etcdmeta shard status`"
        yield _Problem(node_id, f"could not merge {report.problem}", remedy, can_pass=True)
    yield from (_describe_absent(snapshot, shard, holder_id) for holder_id in doubt.absent)


def _describe_absent(snapshot: Snapshot, shard: Shard, holder_id: int) -> _Problem:
    capabilities, owner = snapshot.capabilities(holder_id), shard.owner(holder_id)
    if not capabilities.is_up:
        return _describe_down(holder_id)
    if capabilities.impairment and not (capabilities.serves_reads and capabilities.is_reachable):
        text = f"cannot give its points: {capabilities.impairment.summary}"
        return _Problem(holder_id, text, f"see `etcdmeta node show {holder_id}`", can_pass=True)
    if holder_id in shard.damaged_holders if owner is None else owner.damage:
        return _describe_damage(shard, holder_id)
    if _needs_hold(snapshot, shard, holder_id):
        return _Problem(holder_id, "gives its files only during the hold", "run `etcdmeta cluster merge`")
    return _Problem(holder_id, "must be upgraded", _UPGRADE)


def _describe_damage(shard: Shard, node_id: int) -> _Problem:
    can_heal = shard.owner(node_id) is not None and bool(shard.intact_owners())
    remedy = f"see `etcdmeta shard explain {shard.id}`"
    return _Problem(node_id, f"has a damaged copy of shard {shard.id}", remedy, can_pass=can_heal)


def _describe_unserved(shard: Shard) -> Iterator[_Problem]:
    complete = shard.restore_doubt.complete if shard.restore_doubt else ()
    text = f"may have points of shard {shard.id}, which no owner serves"
    for node_id in [owner.node_id for owner in shard.owners] or complete:
        yield _Problem(node_id, text, f"see `etcdmeta shard explain {shard.id}`")


def _describe_down(node_id: int) -> _Problem:
    return _Problem(node_id, "is down", f"start it, or see `etcdmeta node show {node_id}` if it is gone")


def _describe_silence(node_id: int, *, has_reported: bool) -> _Problem:
    if has_reported:
        return _Problem(node_id, "has finished no pull in time", "read its log; for large shards, raise --patience")
    remedy = f"start its database with Copying, or see `etcdmeta node show {node_id}` if it is gone"
    return _Problem(node_id, "did not answer", remedy)
