"""``etcdmeta shard copy``, ``cancel``, ``repair``, ``set-status`` and ``remove-owner``: change the owners of shards."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Annotated

import typer

from etcdmeta.admin.nodes import check_force
from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.admin.shards import (
    describe_owner_copy,
    find_accepted_damage,
    find_finished_pulls,
    find_unfinished_pulls,
    merge_after_damage,
    prepare_cancel,
    prepare_copy,
    prepare_damage_acceptance,
    prepare_first_owners,
    prepare_owner_removal,
    prepare_owner_status,
    wait_for_pulls,
)
from etcdmeta.cli.commands.plan_run import (
    ImmediatePlanOptions,
    WaitForSpace,
    process_draft,
    read_current_snapshot,
    resume_plan,
)
from etcdmeta.cli.commands.shard import app
from etcdmeta.cli.commands.shard_options import OptionalShardIds, make_status_view, parse_shard_id
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.app import DRY_RUN, YES, Force, Reason, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.session import CliSession, Declined, confirm
from etcdmeta.commands.damage import AcceptDamage
from etcdmeta.commands.shard import AssignOwner
from etcdmeta.errors import CopyCancelled, MoveBlocked, PlanDoesNotFit, Refused
from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.moves import find_active_moves
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import MovePlan, PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OWNER_STATUSES, OwnerStatus
from etcdmeta.placement import plan_repair
from etcdmeta.quoting import quote_text
from etcdmeta.report.leftover_notices import describe_moved_files
from etcdmeta.report.listing import Listing
from etcdmeta.report.plan_review import describe_left_out, describe_shard_data
from etcdmeta.report.shard_json import ShardStatusItem, make_status_listing
from etcdmeta.report.shard_status import ShardFilter

ShardArgument = Annotated[int, typer.Argument(metavar="SHARD", parser=parse_shard_id, help="Id of the shard.")]
OwnerArgument = Annotated[str, typer.Argument(metavar="NODE", help="The owner's node, by id or host.")]


def _change_owners(session: CliSession, shard_id: int, change: PreparedChange) -> None:
    """Execute a command and print the shard; see `execute`."""

    def show(snapshot: Snapshot) -> Listing[ShardStatusItem]:
        return make_status_listing(make_status_view(session, ShardFilter(shards=[shard_id]), snapshot))

    for warning in change.warnings:
        session.note(warning, level="warning")
    execute(session, *change.commands, show=show, question=change.question)


def _remove_owner(session: CliSession, shard_id: int, node: str, change: PreparedChange) -> None:
    """Like `_change_owners`, and say what becomes of the node's files."""
    before = session.store().snapshot()
    _change_owners(session, shard_id, change)
    if notice := describe_moved_files(before, {before.node(node).id: [shard_id]}):
        session.note(notice)


# --- ``shard copy``


@subcommand(
    app,
    "copy",
    DRY_RUN,
    epilog="The target node becomes an owner at once, and serves the shard when the copy is complete. If an earlier "
    "copy to this node failed, it is repeated. Ctrl-C ends only the waiting; shard cancel cancels the copy.\n\nExit "
    "code with --wait: 0 copied, 4 the copy failed, 124 not copied before --timeout.",
)
def copy(
    session: CliSession,
    shard: ShardArgument,
    source: Annotated[
        str, typer.Option("--from", metavar="NODE", help="The node to copy from; it must serve the shard.")
    ],
    target: Annotated[str, typer.Option("--to", metavar="NODE", help="The node that becomes an owner.")],
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the new owner serves the shard.")] = False,
) -> None:
    """Copy a shard to one more node."""
    change = prepare_copy(session.store(), shard, source, target)
    target_id = session.store().snapshot().node(target).id
    waits = wait and not session.dry_run
    if not waits or session.output.is_table:
        _change_owners(session, shard, change)
    else:  # JSON is one document, which is printed after the copy
        for warning in change.warnings:
            session.note(warning, level="warning")
        change.run(timeout=session.remaining_seconds())
    if waits:
        _wait_for_copy(session, shard, target_id)


def _wait_for_copy(session: CliSession, shard_id: int, node_id: int) -> None:
    """Wait until the copy is complete.

    Raises `Refused` if it fails, `CopyCancelled`, and `WaitTimedOut`.
    """
    session.output.stream.flush()  # so that a reader at a pipe sees that the copy has begun

    def find_missing(snapshot: Snapshot) -> str:
        owner = snapshot.shard(shard_id).owner(node_id)
        if owner is None:
            raise CopyCancelled(f"the copy of shard {shard_id} to node {node_id} was cancelled", value=node_id)
        if owner.status == OwnerStatus.FAILED:
            raise Refused(
                f"the copy of shard {shard_id} to node {node_id} failed: {quote_text(owner.reason)}",
                value=node_id,
                remedy=f"etcdmeta shard explain {shard_id}",
            )
        progress = describe_owner_copy(snapshot, shard_id, owner)
        return "" if owner.serves else f"shard {shard_id} to node {node_id}: {progress}"

    remedy = f"the copy continues; to wait for it: `etcdmeta shard wait {shard_id} --for active`"
    try:
        session.wait_for("copied", find_missing, remedy)
    except KeyboardInterrupt:
        session.note(f"the copy continues; to cancel it: `etcdmeta shard cancel {shard_id} {node_id}`")
        raise
    view = make_status_view(session, ShardFilter(shards=[shard_id]))
    session.output.print_result(
        f"node {node_id} serves shard {shard_id}", make_status_listing(view), view.snapshot_info
    )


# --- ``shard cancel``


@subcommand(
    app,
    "cancel",
    YES,
    DRY_RUN,
    epilog="The node deletes what it has copied. To remove an owner that serves the shard, use shard remove-owner.",
)
def cancel(
    session: CliSession,
    shard: ShardArgument,
    node: Annotated[
        str, typer.Argument(metavar="NODE", help="The node that is copying, or failed to copy (id or host).")
    ],
    force: Annotated[
        bool, typer.Option("--force", help="Cancel it even if a running plan will start the copy again.")
    ] = False,
) -> None:
    """Cancel a copy, or remove an owner whose copy failed.

    Asks for confirmation.
    """
    _remove_owner(session, shard, node, prepare_cancel(session.store(), shard, node, force=force))


# --- ``shard repair``


@subcommand(
    app,
    "repair",
    YES,
    DRY_RUN,
    epilog="The work is done by a plan; plan show, plan pause, plan abort and plan undo accept it. A failed copy is "
    "repeated on the same node. An owner whose node is down or removed is replaced on another node. A shard that no "
    "owner serves cannot be copied: start one of its nodes. A shard without owners gets a new, empty one. If "
    "the only serving copy is damaged, its damaged parts are given up. After such a loss, the command waits until the "
    "owners have pulled the points that other nodes still have."
    "\n\nExit code: 0 repaired, or nothing to repair; 4 the copies do not fit, or no shard can be repaired; 8 some "
    "shards could not be repaired, an owner could not pull, or the plan was paused or aborted.",
)
def repair(
    session: CliSession,
    options: ImmediatePlanOptions,
    ids: OptionalShardIds = None,
    owner: Annotated[
        str | None, typer.Option(metavar="NODE", help="For shards without owners: the node that has their files.")
    ] = None,
    force: WaitForSpace = False,
) -> int:
    """Make new copies for shards that have too few working ones.

    Asks for confirmation on a terminal. Elsewhere, shards that would lose data are left out unless you add --yes.
    """
    check_force(force, options.reason)
    read_current_snapshot(session)
    shards = set(ids) if ids else None
    assigned = _assign_owners(session, shards, owner)
    try:
        accepted = _accept_damage(session, shards)
    except Declined:
        if not assigned:
            raise
        return _stop_before_copies(session, ids)
    if session.dry_run:
        return _make_copies(session, options, ids, assigned | accepted, wait_for_space=force)
    with_loss = assigned | accepted | find_unfinished_pulls(session.store().latest(), shards)
    problems = _merge_copies(session, with_loss, accepted)
    before = session.store().latest()
    if session.output.is_table and (pulled := find_finished_pulls(before, assigned.difference(problems))):
        session.output.print_message(f"pulled what the former owners had of {pluralize(len(pulled), 'shard')}")
    # A plan would wait for ever for a source whose pull keeps failing.
    stuck = {shard.id for shard in filter(None, map(before.find_shard, problems)) if list_pulling(before, shard)}
    try:
        code = _make_copies(session, options, ids, with_loss, wait_for_space=force, without=stuck)
        # A damaged owner can be pulled from only when it has healed, which may have needed these copies.
        after = session.store().latest()
        changed = {i for i in problems.keys() - stuck if after.find_shard(i) != before.find_shard(i)}
        if changed and not options.detach:
            remaining = _merge_copies(session, changed, accepted)
            problems = {i: problem for i, problem in problems.items() if i not in changed} | remaining
    finally:
        _warn_of_unmerged(session, problems)
    if session.output.is_table and (merged := with_loss.difference(problems, assigned)):
        count = pluralize(len(merged), "shard")
        session.output.print_message(f"merged the copies of {count}; points that no node had intact are lost")
    return code or (exit_codes.PARTLY_DONE if problems else 0)


def _make_copies(
    session: CliSession,
    options: ImmediatePlanOptions,
    ids: list[int] | None,
    revived: set[int],
    *,
    wait_for_space: bool,
    without: Collection[int] = (),
) -> int:
    """The usual repair. ``revived``: the shards that have just got a source, or would without ``--dry-run``.

    ``without``: the shards that get no copies.
    """
    shards = set(ids) if ids else None
    snapshot = session.store().latest()
    with session.show_progress("planning"):
        draft = plan_repair(
            snapshot,
            shards=shards,
            zone_label=options.zone_label,
            is_due=lambda shard_id, _: shard_id not in without,
            now=time.time_ns(),
        )
    if not draft.moves and not draft.left_out and (behind := _find_catching_up(snapshot, shards)):
        session.note(f"owners that catch up need no repair; see `etcdmeta shard explain {behind}`")
    if session.dry_run:
        draft = replace(draft, left_out=tuple(left for left in draft.left_out if left.shard_id not in revived))
    plan = None if draft.moves else _find_active_repair(snapshot, (left.shard_id for left in draft.left_out))
    if plan is not None:
        return resume_plan(session, plan, options)
    code = 0
    if session.output.is_table and not draft.moves:
        if not revived:
            session.output.print_message("no shard can be repaired" if draft.left_out else "nothing to repair")
    else:
        try:
            code = process_draft(session, draft, options, wait_for_space=wait_for_space)
        except PlanDoesNotFit as error:
            if not revived or session.dry_run:
                raise
            session.note(str(error), level="warning")
            return _stop_before_copies(session, ids)
        except Declined:
            if not revived:
                raise
            return _stop_before_copies(session, ids)
    if not draft.left_out:
        return code
    if not draft.moves and not revived and not session.dry_run:
        first = draft.left_out[0].shard_id
        (status,) = make_status_view(session, ShardFilter(shards=[first]), snapshot).statuses
        way_out = "add a node or lower --replicas; see " if status.ready and status.missing_nodes else ""
        if not session.can_confirm and any(owner.record.serves and owner.record.damage for owner in status.owners):
            way_out = "add --yes to give up damaged parts that no owner has intact; see "
        raise MoveBlocked(
            describe_left_out(draft.left_out),
            value=first,
            rule="a shard is copied from an owner that serves it to a node that takes shards",
            remedy=f"{way_out}`etcdmeta shard explain {first}`",
        )
    session.note(describe_left_out(draft.left_out), level="warning")
    return code if session.dry_run else code or exit_codes.PARTLY_DONE


def _stop_before_copies(session: CliSession, ids: list[int] | None) -> int:
    command = " ".join(["etcdmeta shard repair", *map(str, ids or ())])
    session.note(f"what was done stays, but nothing is copied; to continue: `{command}`")
    return exit_codes.PARTLY_DONE


def _find_catching_up(snapshot: Snapshot, shard_ids: set[int] | None) -> int | None:
    """The id of one of these shards, or of all, at which an owner catches up."""
    shards = map(snapshot.shard, shard_ids) if shard_ids else (s for group in snapshot.groups() for s in group.shards)
    return next((shard.id for shard in shards if any(owner.is_catching_up for owner in shard.owners)), None)


def _assign_owners(session: CliSession, shards: set[int] | None, owner: str | None) -> set[int]:
    """Give each shard without owners a new one, after asking for confirmation. Returns the ids of these shards."""
    change = prepare_first_owners(session.store(), shards, owner=owner)
    assigned = {command.shard_id for command in change.commands if isinstance(command, AssignOwner)}
    for warning in change.warnings:
        session.note(warning, level="warning")
    if not assigned:
        return set()
    count, data = pluralize(len(assigned), "shard"), describe_shard_data(change.store.latest(), assigned)
    if owner is None:
        session.note("--owner NODE chooses the owner")
    if session.dry_run:
        session.note(f"without --dry-run {change.question}")
        return assigned
    if owner is None and not session.can_confirm:
        session.note(f"left out {count} that would get an owner without a copy; add --yes for that", "warning")
        return set()
    confirm(session, change.question)
    with session.show_progress("assigning owners"):
        change.run(timeout=session.remaining_seconds())
    session.note(f"{data} got an owner without a copy: earlier points may be missing", level="warning")
    session.output.print_message(f"{count} got a new owner (generation {change.store.latest().generation})")
    return assigned


def _accept_damage(session: CliSession, shards: set[int] | None) -> set[int]:
    """Give up the damaged parts of each last serving copy, after asking for confirmation.

    Returns the ids of these shards, and of those at which an interrupted repair had done so.
    """
    earlier = set(find_accepted_damage(session.store().latest(), shards))
    change = prepare_damage_acceptance(session.store(), shards)
    chosen = {command.shard_id for command in change.commands if isinstance(command, AcceptDamage)}
    for warning in change.warnings:
        session.note(warning, level="warning")
    if not chosen:
        return earlier
    if session.dry_run:
        session.note(f"without --dry-run, after a question: {change.question}")
        return earlier | chosen
    if not session.can_confirm:
        count = pluralize(len(chosen), "shard")
        session.note(f"left out {count} whose damaged parts would be given up; add --yes for that", "warning")
        return earlier
    confirm(session, change.question)
    with session.show_progress("accepting the damage"):
        change.run(timeout=session.remaining_seconds())
    data = describe_shard_data(change.store.latest(), chosen)
    loss = "earlier points may be missing, or have values that were overwritten"
    session.note(f"the damaged parts of {data} are given up: {loss}", level="warning")
    return earlier | chosen


def _merge_copies(session: CliSession, shard_ids: set[int], accepted: set[int]) -> dict[int, str]:
    """Waits for the pulls after a loss. Returns why the copies of some shards are not merged, by shard id."""
    store, draw, problems = session.store(), session.status_line.draw, dict[int, str]()
    damaged, warnings = shard_ids & accepted, list[str]()
    if damaged or find_unfinished_pulls(store.latest(), shard_ids):
        removal = (
            "the damaged parts are removed, and " if damaged.intersection(find_accepted_damage(store.latest())) else ""
        )
        session.note(f"waiting until {removal}the owners have pulled from the other nodes; that goes on after Ctrl-C")
    try:
        if damaged:
            result = merge_after_damage(store, damaged, timeout=session.remaining_seconds(), on_wait=draw)
            problems, warnings = dict(result.problems), list(result.warnings)
        if others := shard_ids - damaged:
            problems |= wait_for_pulls(store, others, timeout=session.remaining_seconds(), on_wait=draw)
    finally:
        draw("")
    for warning in warnings:
        session.note(warning, level="warning")
    return problems


def _warn_of_unmerged(session: CliSession, problems: Mapping[int, str]) -> None:
    if problems:
        first, count = min(problems), pluralize(len(problems), "shard")
        session.note(
            f"the copies of {count} are not merged, so reads can lack points that another node still has, or fail "
            f"(shard {first}: {problems[first]}); `etcdmeta shard explain {first}` shows the ways out",
            level="warning",
        )


def _find_active_repair(snapshot: Snapshot, shard_ids: Iterable[int]) -> MovePlan | None:
    """Find the repair plan that already takes care of all these shards; None if there is no such plan, or several."""
    plan_ids: set[int] = set()
    for shard_id in shard_ids:
        repairs = {move.plan.id for move in find_active_moves(snapshot, shard_id) if move.plan.kind == PlanKind.REPAIR}
        if not repairs:
            return None
        plan_ids |= repairs
    if len(plan_ids) != 1:
        return None
    plan = snapshot.plan(plan_ids.pop())
    return plan if plan.state in {PlanState.RUNNING, PlanState.PAUSED} else None


# --- ``shard set-status``


@subcommand(
    app,
    "set-status",
    YES,
    DRY_RUN,
    epilog="\b\n"
    + "\n".join(f"{status:<{max(map(len, OWNER_STATUSES))}}  {info.meaning}" for status, info in OWNER_STATUSES.items())
    + """

To begin a copy, set the status copying; the node becomes an owner if it is not one. If the owner stops serving the
shard, the command asks for confirmation.

If no complete copy is left, --force --reason TEXT sets a failed owner to active. All other owners fail, and it pulls
their points when it can. The rest of what it lacks is given up. The command shows that and asks.
""",
)
def set_status(
    session: CliSession,
    shard: ShardArgument,
    node: OwnerArgument,
    status: Annotated[OwnerStatus, typer.Argument(metavar="STATUS", help="The new status; see below.")],
    source: Annotated[str | None, typer.Option(metavar="NODE", help="The node to copy from, for copying.")] = None,
    reason: Reason = "",
    force: Force = False,
) -> None:
    """Set the status of an owner by hand.

    Only changes that the life cycle of an owner allows are accepted.
    """
    _change_owners(
        session,
        shard,
        prepare_owner_status(session.store(), shard, node, status, source=source, reason=reason, force=force),
    )


# --- ``shard remove-owner``


@subcommand(
    app,
    "remove-owner",
    YES,
    DRY_RUN,
    epilog="If fewer active owners would be left than the policy wants, this needs --force --reason TEXT. To remove "
    "the last owner that serves the shard, add --allow-last; the data is then lost.",
)
def remove_owner(
    session: CliSession,
    shard: ShardArgument,
    node: OwnerArgument,
    force: Force = False,
    reason: Reason = "",
    allow_last: Annotated[
        bool,
        typer.Option("--allow-last", help="Allow removing the last owner that serves the shard; its data is lost."),
    ] = False,
) -> None:
    """Remove a shard from a node.

    The node may then delete its data of the shard. Asks for confirmation.
    """
    _remove_owner(
        session,
        shard,
        node,
        prepare_owner_removal(session.store(), shard, node, force=force, reason=reason, allow_last=allow_last),
    )
