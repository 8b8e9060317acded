"""Changes the owners of shards by hand, with the checks and warnings that the bare commands lack."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Set
from dataclasses import replace

from etcdmeta.admin.hints import names_cluster
from etcdmeta.admin.maintenance import OnWait, wait_until_nothing_is_missing
from etcdmeta.admin.operator import Operator
from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.admin.pull_wait import PullWait
from etcdmeta.admin.verification import verify_in_rounds
from etcdmeta.commands.damage import AcceptDamage
from etcdmeta.commands.shard import AssignOwner, BeginCopy, CancelCopy, RemoveOwner, SetOwnerStatus
from etcdmeta.errors import InvalidInput, NodeUnavailable
from etcdmeta.model.catch_up import NoCatchUp, why_no_catch_up
from etcdmeta.model.damage import must_step_back
from etcdmeta.model.damaged_copies import find_shards_served_damaged
from etcdmeta.model.doubted_shards import describe_pulling, list_pulling, warn_of_ended_doubts
from etcdmeta.model.doubts import find_report, list_sources
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.health import is_copy_advancing
from etcdmeta.model.holders import list_holders, list_possible_holders
from etcdmeta.model.leftover_files_rules import find_discarded, find_places
from etcdmeta.model.moves import describe_down, find_live_shard
from etcdmeta.model.names import list_some, name_nodes, pluralize
from etcdmeta.model.plans import Move
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import find_owners_without_push
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus
from etcdmeta.model.ungated import find_ungated_copies
from etcdmeta.placement import choose_first_owners
from etcdmeta.quoting import quote_text
from etcdmeta.report.data_loss_advice import list_holders_of_ownerless
from etcdmeta.report.holders import find_doubts_after_losses
from etcdmeta.report.node_advice import part_to_start
from etcdmeta.report.plan_disks import find_space_warnings
from etcdmeta.report.plan_review import describe_missing_agents, describe_shard_data
from etcdmeta.report.shard_status import check_no_plan_adds_owner
from etcdmeta.report.text import describe_copy, format_time_to_second
from etcdmeta.report.verification import VerificationProgress, VerificationResult
from etcdmeta.store import MetaStore
from etcdmeta.store.arguments import parse_enum
from etcdmeta.store.reading import require_cluster

_EXTENT_OF_DAMAGE = "one changed bit can cost a whole file, and values that the lost points had overwritten can return"
_OWNERS_PER_TRANSACTION = 25
"""Each compares its group, its node and its ledger entry; a transaction may have 100 compares (I5)."""


def prepare_copy(store: MetaStore, shard: int, source: int | str, target: int | str) -> PreparedChange:
    """Prepare to copy a shard to one more node. Raises `NodeUnavailable` if a node is down, or must pull first."""
    snapshot = require_cluster(store, store.snapshot())
    command = BeginCopy(shard_id=shard, source=snapshot.node(source).id, target=snapshot.node(target).id)
    store.plan(command)  # its errors come first
    for node in map(snapshot.node, (command.target, command.source)):
        if snapshot.is_live(node.id) is False:
            raise NodeUnavailable(
                f"cannot copy shard {command.shard_id}: node {node.id} ({node.host}) is down",
                value=node.id,
                rule="a copy needs a source and a target that are up",
                remedy=f"start its {part_to_start(snapshot, node.id)}, or choose another node: `etcdmeta node list`",
            )
    if command.source in list_pulling(snapshot, snapshot.shard(shard)):
        raise NodeUnavailable(
            f"cannot copy now: {describe_pulling(shard, [command.source])}",
            value=command.source,
            rule="a copy in doubt is no source until it has pulled",
            remedy=f"try again in a moment, or choose another source: `etcdmeta shard explain {shard}`",
        )
    warnings = _review_copy(snapshot, shard, command.target)
    return PreparedChange(store, [command], "", warnings + describe_missing_agents(snapshot, {command.target}))


def prepare_cancel(store: MetaStore, shard: int, node: int | str, *, force: bool = False) -> PreparedChange:
    """Prepare to cancel a copy. Raises `Refused` if a running plan would begin it again, unless ``force``."""
    snapshot = require_cluster(store, store.snapshot())
    record = snapshot.node(node)
    owner = snapshot.shard(shard).owner(record.id)
    # Cancel only the attempt that the question names, not one that begins while the user thinks.
    command = CancelCopy(shard_id=shard, node_id=record.id, attempt=None if owner is None else owner.attempt)
    if not force:
        check_no_plan_adds_owner(snapshot, shard, record.id)
    copy_state = "" if owner is None else f" ({describe_owner_copy(snapshot, shard, owner)})"
    question = (
        f"this removes node {record.id} ({record.host}) as an owner of shard {shard}{copy_state}; "
        "it may delete what it has of the shard"
    )
    return PreparedChange(store, [command], question, warn_of_ended_doubts(snapshot, record.id, [shard]))


def prepare_first_owners(
    store: MetaStore, shards: Collection[int] | None = None, *, owner: int | str | None = None
) -> PreparedChange:
    """Prepare to give each shard without owners one, so that it takes points again and can be repaired.

    Nothing is copied: a shard has only what its new owner still has of its files. ``owner`` names a node that has them.
    ``shards``: only these ids. There are no ``commands`` if no shard needs an owner, or no live node takes shards.
    Raises `InvalidInput`, `ShardNotFound`, `NodeNotFound`, `NodeUnavailable`.
    """
    _check_shard_ids(shards)
    snapshot = require_cluster(store, store.snapshot())
    only = None if shards is None else {snapshot.shard(each).id for each in shards}
    nodes = choose_first_owners(snapshot, only)
    if owner is not None:
        nodes = dict.fromkeys(nodes, snapshot.node(owner).id)
    waiting = _explain_discarded_files(snapshot, only, nodes)
    if not nodes:
        return PreparedChange(store, [], warnings=waiting or _explain_no_first_owners(snapshot, only, owner))
    commands = [AssignOwner(shard_id=shard_id, node_id=node_id) for shard_id, node_id in nodes.items()]
    barred = set() if owner is None else set(find_discarded(snapshot, commands[0].node_id))
    first_to_fail = next((command for command in commands if command.shard_id in barred), commands[0])
    store.plan(first_to_fail)  # raises errors before anybody is asked
    if owner is None:
        question, warnings = _review_chosen_owners(snapshot, nodes)
    else:
        data, warnings = describe_shard_data(snapshot, nodes), []
        lost = "data that it does not have" + " and cannot pull" * bool(_find_files_to_pull(snapshot, nodes))
        question = f"this makes node {commands[0].node_id} the owner of {data}; {lost} is lost"
        if snapshot.is_live(commands[0].node_id) is False:
            warnings.append(f"{describe_down(snapshot, commands[0].node_id)}: nobody serves this data until it is back")
    return PreparedChange(store, commands, question, warnings + waiting, together=_OWNERS_PER_TRANSACTION)


def _explain_discarded_files(snapshot: Snapshot, only: set[int] | None, assigned: Collection[int]) -> list[str]:
    """A warning for each shard that stays without owners, because all nodes that could get it have discarded files."""
    targets = [node.id for node in snapshot.nodes() if node.takes_shards and snapshot.is_live(node.id) is not False]
    discarded = {shard_id for node_id in targets for shard_id in find_discarded(snapshot, node_id)}
    places = find_places(snapshot, discarded if only is None else discarded & only)
    return [
        f"shard {shard_id} gets no owner until a node has deleted its discarded files: "
        f"`etcdmeta cluster delete-files --shard {shard_id}`"
        for shard_id, place in sorted(places.items())
        if not (place.node_ids or place.is_deleted or shard_id in assigned)
    ]


def _review_chosen_owners(snapshot: Snapshot, owners: Mapping[int, int]) -> tuple[str, list[str]]:
    """The question and the warnings for first owners that the caller has not named. ``owners``: node by shard id."""
    reports = filter(None, (snapshot.leftovers(node.id) for node in snapshot.nodes()))
    files = {report.node_id: report.shard_ids.difference(report.discarded) for report in reports}
    with_files = [shard_id for shard_id, node_id in owners.items() if shard_id in files.get(node_id, ())]
    empty = sorted(owners.keys() - set(with_files))
    parts = [
        f"{pluralize(len(shard_ids), 'shard')} {kind} ({name_nodes(owners[shard_id] for shard_id in shard_ids)})"
        for shard_ids, kind in ((empty, "a new, empty owner"), (with_files, "an owner that still has files"))
        if shard_ids
    ]
    to_pull = _find_files_to_pull(snapshot, owners)
    lost = [i for i in empty if i not in to_pull and not _is_just_dropped(snapshot.shard(i))]
    only_files = [shard_id for shard_id in with_files if shard_id not in to_pull]
    return f"this gives {', and '.join(parts)}", _warn_of_lost_data(snapshot, files, to_pull, lost, only_files)


def _warn_of_lost_data(
    snapshot: Snapshot,
    files: Mapping[int, Set[int]],
    to_pull: Mapping[int, list[int]],
    lost: list[int],
    only_files: list[int],
) -> list[str]:
    """One warning for each way in which shards get their first owner. ``files``: the leftover shards by node id."""
    warnings = []
    if to_pull:
        holders = name_nodes(node_id for node_ids in to_pull.values() for node_id in node_ids)
        warnings.append(
            f"no node owns {describe_shard_data(snapshot, to_pull)}: the new owner gets what former owners still "
            f"have ({holders}), and the rest is lost"
        )
    if lost:
        others = [f"n{node_id}" for node_id, shard_ids in files.items() if not shard_ids.isdisjoint(lost)]
        hint = f" (files are left on {list_some(others)})" if others else ""
        warnings.append(
            f"no node owns {describe_shard_data(snapshot, lost)}: this data is lost, "
            f"unless you name a node with the files as the owner{hint}"
        )
    if only_files:
        warnings.append(f"no node owns {describe_shard_data(snapshot, only_files)}: what these files lack is lost")
    return warnings


def _find_files_to_pull(snapshot: Snapshot, owners: Mapping[int, int]) -> dict[int, list[int]]:
    """By shard id, the former owners whose points its first owner will get. ``owners``: node by shard id."""
    pulling = {node_id for node_id in set(owners.values()) if find_report(snapshot, node_id) is not None}
    holders = {i: list_holders_of_ownerless(snapshot, i) for i, node_id in owners.items() if node_id in pulling}
    return {shard_id: node_ids for shard_id, node_ids in holders.items() if node_ids}


def _is_just_dropped(shard: Shard) -> bool:
    """Whether it has had no owner since a ``DROP SHARD``, so that it has no points to lose."""
    return 0 < shard.drop_attempt == shard.last_attempt


def prepare_damage_acceptance(store: MetaStore, shards: Collection[int] | None = None) -> PreparedChange:
    """Prepare to give up the damaged parts of each shard whose only serving copy is damaged.

    Its owner then serves the rest, and can be the source of a repair. Call `merge_after_damage` afterwards.
    ``shards``: only these ids. There are no ``commands`` for a shard that has an intact owner, even one that is down,
    nor if its damaged owner is down, or if the loss is accepted already. Raises `InvalidInput`, `ShardNotFound`.
    """
    snapshot = require_cluster(store, store.snapshot())
    chosen, waiting = {}, []
    for shard in _find_without_intact_copy(snapshot, shards):
        owners = shard.serving_owners(snapshot)
        if not owners:
            waiting.append(shard.id)
        elif not any(owner.damage_accepted for owner in owners):
            chosen[shard.id] = owners[0]  # any other damaged owner shares its rows, and then heals from this one
    warnings = []
    if waiting:
        data = describe_shard_data(snapshot, waiting)
        warnings.append(f"the only serving copy of {data} is damaged, and its node is down: start it first")
    if not chosen:
        return PreparedChange(store, [], warnings=warnings)
    commands = [AcceptDamage(shard_id=shard_id, node_id=owner.node_id) for shard_id, owner in chosen.items()]
    store.plan(commands[0])  # raises errors before anybody is asked
    others = {
        n for i, owner in chosen.items() for n in list_possible_holders(snapshot, snapshot.shard(i), owner.node_id)
    }
    if down := [node_id for node_id in others if snapshot.is_live(node_id) is False]:
        warnings.append(
            "owners or former owners that are down may have points that are damaged here: "
            f"start {name_nodes(down)} first, if you can"
        )
    causes = list_some(
        list(dict.fromkeys(f"n{owner.node_id}: {quote_text(owner.damage)}" for owner in chosen.values()))
    )
    question = (
        f"the only serving copy of {describe_shard_data(snapshot, chosen)} is damaged ({causes}); this removes the "
        f"damaged parts and merges all copies; points that no node has intact are lost; {_EXTENT_OF_DAMAGE}"
    )
    return PreparedChange(store, commands, question, warnings, together=_OWNERS_PER_TRANSACTION)


def find_accepted_damage(snapshot: Snapshot, shards: Collection[int] | None = None) -> list[int]:
    """The ids of the shards whose loss is accepted, and whose live owner has not removed the damaged parts yet."""
    found = _find_without_intact_copy(snapshot, shards)
    return [shard.id for shard in found if any(owner.damage_accepted for owner in shard.serving_owners(snapshot))]


def find_unfinished_pulls(snapshot: Snapshot, shards: Collection[int] | None = None) -> set[int]:
    """The ids of those of these shards, or of all, of which a copy is in doubt after a loss."""
    found = set[int]().union(*find_doubts_after_losses(snapshot).values())
    return found if shards is None else found.intersection(shards)


def find_finished_pulls(snapshot: Snapshot, shards: Collection[int]) -> list[int]:
    """Of these shards, which have just got a first owner, those whose owner has pulled from all former owners."""

    def has_pulled(shard: Shard, owner: ShardOwner) -> bool:
        can_pull = find_report(snapshot, owner.node_id) is not None
        has_holders = bool(list_possible_holders(snapshot, shard, owner.node_id))
        return can_pull and has_holders and not list_holders(snapshot, shard, owner)

    found = filter(None, map(snapshot.find_shard, shards))
    return [shard.id for shard in found if any(has_pulled(shard, owner) for owner in shard.serving_owners())]


@names_cluster
def wait_for_pulls(
    store: MetaStore, shards: Collection[int], *, timeout: float | None = None, on_wait: OnWait | None = None
) -> dict[int, str]:
    """Wait for the pulls after a loss, like `merge_after_damage`. Returns, by shard id, why some have not ended."""
    pulls = PullWait(shards)
    return pulls.find_problems(wait_until_nothing_is_missing(store, pulls.describe_awaited, timeout, on_wait))


@names_cluster
def merge_after_damage(
    store: MetaStore, shards: Collection[int], *, timeout: float | None = None, on_wait: OnWait | None = None
) -> VerificationResult:
    """Wait until the damaged parts that were given up are removed, and the owners have pulled from all holders.

    It also waits for the copies of these shards that make progress, such as the catch-up of another owner. Where all
    owners can push and the cluster is not held, it then verifies the shard, which brings the rows that no pull can.
    The result's ``problems`` name the shards that could not be merged; all others are ``verified``. A node that is
    absent is not awaited, and a step that keeps failing only for a minute. ``on_wait`` gets the progress of each step.
    Raises `InvalidInput`, `ShardNotFound`, `WaitTimedOut`.
    """
    _check_shard_ids(shards)
    operator, snapshot = Operator(store, timeout), require_cluster(store, store.snapshot())
    only_by_pull = {i for i in shards if snapshot.is_held or find_owners_without_push(snapshot, [i])}
    pulls = PullWait(shards, only_by_pull)

    def describe_awaited(now: Snapshot) -> str:
        return _describe_healing(shards, now) or pulls.describe_awaited(now)

    def wait_for_owners() -> Snapshot:
        nonlocal snapshot
        snapshot = wait_until_nothing_is_missing(store, describe_awaited, operator.seconds_left(), on_wait)
        return snapshot

    def report(progress: VerificationProgress) -> None:
        if on_wait is not None:
            on_wait(progress.describe())

    wait_for_owners()
    stuck = {i for i in pulls.find_problems(snapshot) if not list_sources(snapshot, snapshot.shard(i))}
    result = VerificationResult([], {}, [])
    if pushed := set(shards) - only_by_pull - stuck:
        # The healed owner is a source again, so a copy that has waited for one can begin during the verification.
        result = verify_in_rounds(operator, snapshot, pushed, read_after_round=wait_for_owners, report=report)
    deleted = {shard_id: "the shard was deleted" for shard_id in shards if not find_live_shard(snapshot, shard_id)}
    problems = dict(sorted({**deleted, **result.problems, **pulls.find_problems(snapshot)}.items()))
    return replace(result, verified=sorted(set(shards).difference(problems)), problems=problems)


def _describe_healing(shard_ids: Collection[int], snapshot: Snapshot) -> str:
    shards = filter(None, map(snapshot.find_shard, shard_ids))
    waiting = {shard.id: owner for shard in shards for owner in shard.owners if _is_awaited(snapshot, shard, owner)}
    if not waiting:
        return ""
    if all(owner.status == OwnerStatus.COPYING for owner in waiting.values()):
        return f"an owner is still copying {describe_shard_data(snapshot, waiting)}"
    return f"the damaged parts of {describe_shard_data(snapshot, waiting)} are not removed yet"


def _is_awaited(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether the copies cannot be merged before this owner has done something about its damage, or ended its copy.

    A second damaged owner must step back, because nothing can be compared with it while it serves. Then it must remove
    its damaged parts, because it can send no rows meanwhile. Its copy begins directly after that, and a shard does not
    count as verified until a copy has ended. That holds for the copy of an undamaged owner, too.
    A removal that has failed is left to `PullWait`, whose patience ends.
    """
    if snapshot.is_live(owner.node_id) is False:
        return False
    if not owner.damage or owner.status == OwnerStatus.COPYING:
        return is_copy_advancing(snapshot, shard, owner, time.time_ns())
    if owner.healing_problem:
        return False
    if owner.serves:
        return owner.damage_accepted or must_step_back(snapshot, shard, owner)
    return why_no_catch_up(snapshot, shard, owner) is NoCatchUp.DAMAGED_PARTS


def _find_without_intact_copy(snapshot: Snapshot, shard_ids: Collection[int] | None) -> list[Shard]:
    """Those of these shards, or of all, that are served only by damaged owners."""
    _check_shard_ids(shard_ids)
    found = find_shards_served_damaged(snapshot)
    if shard_ids is not None:
        found &= {snapshot.shard(shard_id).id for shard_id in shard_ids}
    return [shard for shard in map(snapshot.shard, sorted(found)) if not shard.intact_owners()]


def prepare_owner_status(
    store: MetaStore,
    shard: int,
    node: int | str,
    status: OwnerStatus | str,
    *,
    source: int | str | None = None,
    reason: str = "",
    force: bool = False,
) -> PreparedChange:
    """Prepare to set the status of an owner. ``force`` with a ``reason`` makes a failed one active, with its gaps."""
    status, warnings = parse_enum(OwnerStatus, status), []
    snapshot = require_cluster(store, store.snapshot())
    record = snapshot.node(node)
    command = SetOwnerStatus(
        shard_id=shard,
        node_id=record.id,
        status=status,
        source=None if source is None else snapshot.node(source).id,
        reason=reason,
        force=force,
    )
    serving = snapshot.shard(shard).serving_owners()
    others = [owner for owner in serving if owner.node_id != record.id]
    question = ""
    if len(others) < len(serving) and status not in SERVING_STATUSES:
        question = (
            f"node {record.id} ({record.host}) will no longer serve shard {shard}; "
            f"{pluralize(len(others), 'other owner')} will{_describe_damaged(others)}"
        )
    if status == OwnerStatus.COPYING:
        store.plan(command)  # its errors come first
        warnings += _review_copy(snapshot, shard, record.id)
    if force and status == OwnerStatus.ACTIVE:
        question = _describe_forced_owner(snapshot, shard, record.id)
    if status == OwnerStatus.COPYING and snapshot.is_live(record.id) is False:
        warnings += describe_missing_agents(snapshot, {record.id})
    return PreparedChange(store, [command], question, warnings)


def prepare_owner_removal(
    store: MetaStore, shard: int, node: int | str, *, force: bool = False, reason: str = "", allow_last: bool = False
) -> PreparedChange:
    """Prepare `MetaStore.remove_owner`. Raises `Refused` if a running plan would add it again, unless ``force``."""
    snapshot = require_cluster(store, store.snapshot())
    record = snapshot.node(node)
    command = RemoveOwner(shard_id=shard, node_id=record.id, force=force, reason=reason, allow_last=allow_last)
    if not force:
        check_no_plan_adds_owner(snapshot, shard, record.id)
    remaining = _describe_remaining_owners(snapshot, shard, record.id)
    question = f"this removes node {record.id} ({record.host}) as an owner of shard {shard}; {remaining}"
    return PreparedChange(store, [command], question, warn_of_ended_doubts(snapshot, record.id, [shard]))


def _check_shard_ids(shards: object) -> None:
    if shards is not None and not (isinstance(shards, Collection) and all(isinstance(each, int) for each in shards)):
        raise InvalidInput(f"invalid shards: {shards!r}", value=repr(shards), rule="a list of ids, or None for all")


def _explain_no_first_owners(snapshot: Snapshot, only: set[int] | None, owner: int | str | None) -> list[str]:
    if not any(node.takes_shards and snapshot.is_live(node.id) is not False for node in snapshot.nodes()):
        ownerless = (shard.id for group in snapshot.groups() for shard in group.shards if not shard.owners)
        if left := [shard_id for shard_id in ownerless if only is None or shard_id in only]:
            return [f"no node owns {describe_shard_data(snapshot, left)}, and no live node takes shards"]
    return [] if owner is None else [f"naming node {owner} as the owner has no effect: no shard gets a first owner"]


def _review_copy(snapshot: Snapshot, shard_id: int, target: int) -> list[str]:
    moves = [Move(shard_id, to_node=target)]
    return [*find_ungated_copies(snapshot, moves, time.time_ns()).warnings, *find_space_warnings(snapshot, moves)]


def describe_owner_copy(snapshot: Snapshot, shard_id: int, owner: ShardOwner) -> str:
    """``copying, 43 %, 12 MiB/s, 4 min left``; only the status if the node reports no progress."""
    progress = snapshot.progress(shard_id, owner.node_id)
    facts = [str(owner.status)]
    if owner.status == OwnerStatus.COPYING and progress is not None and progress.attempt == owner.attempt:
        facts += describe_copy(progress)
    return ", ".join(facts)


def _describe_forced_owner(snapshot: Snapshot, shard_id: int, node_id: int) -> str:
    """What is given up if this owner is forced to active; "" unless it has failed."""
    shard = snapshot.shard(shard_id)
    owner = shard.owner(node_id)
    if owner is None or owner.status != OwnerStatus.FAILED:
        return ""
    text = f"this gives up the points of {describe_shard_data(snapshot, [shard_id])} that node {node_id} lacks"
    if find_report(snapshot, node_id) is not None:
        text += ", unless it can pull them from another node"
    if owner.source is not None:
        text += ": its copy was not finished, so any may be missing"
    elif owner.since:
        text += f": at least all written since {format_time_to_second(owner.since)}"
    if owner.damage:
        text += f"; its copy is damaged ({quote_text(owner.damage)}), "
        text += f"and the damaged parts are given up, too; {_EXTENT_OF_DAMAGE}"
    others = [f"n{other.node_id} ({other.status})" for other in shard.owners if other.status != OwnerStatus.FAILED]
    return text + (f"; {', '.join(others)} will be set to failed" if others else "")


def _describe_damaged(owners: Collection[ShardOwner]) -> str:
    return "".join(f", but the copy on node {owner.node_id} is damaged" for owner in owners if owner.damage)


def _describe_remaining_owners(snapshot: Snapshot, shard_id: int, node_id: int) -> str:
    others = [owner for owner in snapshot.shard(shard_id).owners if owner.node_id != node_id]
    if serving := [owner for owner in others if owner.serves]:
        return f"{pluralize(len(serving), 'owner')} will serve it{_describe_damaged(serving)}"
    if others:
        return "no owner will serve it"
    text, group = "no owner is left, and its data is lost", snapshot.find_group_of_shard(shard_id)
    owners = [owner for shard in group.shards for owner in shard.owners] if group else []
    if group and len(owners) == 1 and owners[0].serves:
        text += f"; group {group.id} is deleted, so that none of its shards can get an owner again"
    return text
