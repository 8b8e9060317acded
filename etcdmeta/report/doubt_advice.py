"""What the screens say about copies in doubt."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from etcdmeta.model.deletions import can_delete_points
from etcdmeta.model.health import OwnerDetails, ShardStatus
from etcdmeta.model.names import name_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import Advice
from etcdmeta.report.holders import describe_absent_holder
from etcdmeta.report.leftover_notices import format_delete_command


def explain_doubt(snapshot: Snapshot, shard_id: int, owner: OwnerDetails) -> Iterator[str]:
    """What an owner in doubt does, and waits for."""
    if owner.awaits_reports:
        yield f"After a restore, it refuses reads until the files of {name_nodes(owner.awaits)} are reported."
        return
    if owner.is_binding and not (owner.pulls_from or owner.awaits):
        yield "After a restore, it lacks points that no node can give. It refuses reads until it has recorded that."
    if owner.pulls_from:
        yield (
            f"It may lack points after {_name_cause(owner)}. It takes writes, and serves when it has pulled from "
            f"{name_nodes(owner.pulls_from)}."
        )
    elif not owner.is_binding and (partners := set(owner.awaits).difference(owner.absent_holders)):
        yield (
            f"It serves, but is in doubt after a crash. If its disk is an older image, it lacks points or has deleted "
            f"ones, until it has pulled from {name_nodes(partners)}. Removing an absent owner gives up that pull."
        )
    for holder_id in owner.absent_holders:
        cause = describe_absent_holder(snapshot, snapshot.shard(shard_id), holder_id)
        yield f"{_describe_wait(snapshot, shard_id, owner)} until it has pulled from n{holder_id}: {cause}."
    if owner.absent_holders and not owner.is_binding and can_delete_points(snapshot, owner.node_id):
        yield "If it may have lost tombstones, it also refuses writes until then."
    if owner.pull_problem:
        yield f"A pull of its node has failed: {quote_text(owner.pull_problem)}."


def _describe_wait(snapshot: Snapshot, shard_id: int, owner: OwnerDetails) -> str:
    if owner.is_binding:
        return "After a restore, it refuses reads"
    return f"After a {'restore' if snapshot.shard(shard_id).restore_doubt else 'loss'}, its reads can lack points"


def _name_cause(owner: OwnerDetails) -> str:
    if owner.is_binding:
        return "a restore"
    return "a crash" if set(owner.pulls_from).isdisjoint(owner.record.holders) else "a loss"


def list_absent_holders(status: ShardStatus) -> list[int]:
    """The nodes whose points the shard's reads lack or wait for after a loss or a restore. They need not be owners."""
    return sorted({node_id for owner in status.owners for node_id in owner.absent_holders})


def advise_on_pulls(snapshot: Snapshot, statuses: Iterable[ShardStatus], max_nodes: int) -> list[Advice]:
    """For the nodes that must pull first. Those whose pulls fail come first."""
    examples: dict[int, tuple[ShardStatus, OwnerDetails]] = {}
    for status in statuses:
        for owner in status.owners:
            if owner.pulls_from or (owner.is_binding and not owner.awaits):
                examples.setdefault(owner.node_id, (status, owner))
    failing = [examples[node_id] for node_id in sorted(examples) if examples[node_id][1].pull_problem]
    advice = [step for example in failing[:max_nodes] for step in _advise_on_failing_pull(snapshot, *example)]
    unaided: dict[str, list[int]] = {}
    for node_id, (_, owner) in examples.items():
        if not owner.pull_problem:
            unaided.setdefault(_name_cause(owner), []).append(node_id)
    if "a restore" in unaided and snapshot.cluster is not None and snapshot.cluster.read_only:
        del unaided["a restore"]
        advice.append(Advice("etcdmeta cluster read-only off", "lets the owners record their pulls"))
    for cause, node_ids in unaided.items():
        text = f"The doubt on {name_nodes(node_ids)} follows {cause}, and ends by itself: no operator is needed."
        advice.append(Advice(remark=text))
    return advice


def _advise_on_failing_pull(snapshot: Snapshot, status: ShardStatus, owner: OwnerDetails) -> list[Advice]:
    named = [node_id for node_id in owner.pulls_from if f" from n{node_id}:" in owner.pull_problem]
    source = (named or owner.pulls_from)[0]
    text = (
        f"n{owner.node_id} is in doubt, and a pull has failed: {quote_text(owner.pull_problem)}. It tries again by "
        f"itself. If it cannot pull from {name_nodes(owner.pulls_from)}, mend that node."
    )
    if not owner.is_binding:
        text += f" If you stop it, n{owner.node_id} serves what it has."
    condition = "only if neither helps"
    if source not in owner.record.holders:
        removal = _format_removal(status.shard_id, source)
        return [Advice(remark=text), Advice(removal, f"{condition}; gives up what only n{source} has")]
    # A node shows only one of its failures, and the files of a holder that works must not be deleted for that.
    return [Advice(remark=text), *(_give_up_holder(snapshot, status, source, condition) if named else ())]


def advise_on_absent_holders(snapshot: Snapshot, status: ShardStatus) -> Iterator[Advice]:
    """How to go on without their points. An owner whose node is up has a better way out: it gets an intact copy."""
    owner_ids = {owner.node_id for owner in status.owners}
    for node_id in list_absent_holders(status):
        capabilities = snapshot.capabilities(node_id)
        if not capabilities.is_up:
            if not snapshot.owner_counts().get(node_id):  # Otherwise `node show` has the exact command.
                yield Advice(f"etcdmeta node remove {node_id}", "only if it is gone for good; gives up its points")
        elif not capabilities.impairment:
            if node_id in owner_ids:
                continue
            if node_id not in snapshot.shard(status.shard_id).damaged_holders:
                yield Advice(remark=f"Upgrade n{node_id}, so that the owners can pull its points.")
        yield from _give_up_holder(snapshot, status, node_id, f"only to go on without n{node_id}")


def _give_up_holder(snapshot: Snapshot, status: ShardStatus, node_id: int, condition: str) -> list[Advice]:
    discard = f"{format_delete_command({node_id: [status.shard_id]})} --discard"
    result = f"gives up what only n{node_id} has"
    if (report := snapshot.file_report(node_id)) is not None and report.keeps(status.shard_id):
        discard = f"etcdmeta cluster release-files {node_id} --shard {status.shard_id}"
    if all(owner.node_id != node_id for owner in status.owners):
        return [Advice(discard, f"{condition}; {result}")]
    return [Advice(_format_removal(status.shard_id, node_id), condition), Advice(discard, f"afterwards; {result}")]


def _format_removal(shard_id: int, node_id: int) -> str:
    return f"etcdmeta shard remove-owner {shard_id} {node_id} --force --reason 'cannot be pulled from'"
