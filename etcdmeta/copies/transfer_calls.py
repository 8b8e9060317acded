"""Calls `ShardTransfer.copy`, for a copy or a pull."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from etcdmeta.callbacks import await_callback
from etcdmeta.copies.checked_transfer import CheckedTransfer
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_kinds import MERGE_ATTEMPT
from etcdmeta.copies.copy_requests import RequestedCopy
from etcdmeta.copies.copy_room import Claim, CopyRoom, Report
from etcdmeta.copies.headway import Headway
from etcdmeta.copies.pace import Pace
from etcdmeta.copies.shard_transfer import CopyJob, CopySource
from etcdmeta.model.doubts import exports_for_merge, find_stored_report
from etcdmeta.model.entities import Shard, ShardGroup
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.tickets import (
    MERGE_TOKEN,
    PULL_ANY_TOKEN,
    PULL_TOKEN,
    Destination,
    Ticket,
    find_count_revision,
    make_destination,
)

log = logging.getLogger(__name__)

_WAYS_TO_READ_THE_TICKET = {
    "ticket",  # job.ticket, dataclasses.replace(job) and dataclasses.asdict(job)
    "__dict__",  # vars(job)
    "__reduce_ex__",  # copy.copy(job)
}


class _ObservedJob(CopyJob):
    """A job that notes whether the transfer has read its ticket. In all else it is a `CopyJob`.

    A property would not do: it is not called when the transfer takes all fields at once.
    """

    has_read_ticket = False

    def __getattribute__(self, name: str) -> Any:
        """Python calls this for each attribute that is read."""
        if name in _WAYS_TO_READ_THE_TICKET:
            self.has_read_ticket = True
        return super().__getattribute__(name)


async def copy_shard(
    context: JobContext,
    snapshot: Snapshot,
    copy: RequestedCopy,
    report: Report,
    note_fraction: Callable[[float | None], None],
    headway: Headway,
) -> None:
    """Raises whatever the transfer does.

    A transfer that ignores the ticket is logged. Its copy counts, because a correct one can make an equal ticket.
    """
    source = _find_source(snapshot, copy.source)
    ticket = _make_ticket(snapshot, copy.group, copy.shard, copy.source)
    report = _extend_report(context, copy.shard.id, report)
    job = _ObservedJob(copy.shard, copy.group, source, copy.attempt, report, ticket, note_fraction, headway)
    await _call_transfer(context, job)
    source_node = context.store.latest().find_node(copy.source)
    both_have_gates = context.gate is not None and source_node is not None and source_node.uses_gate
    if both_have_gates and not job.has_read_ticket:
        log.error(
            "%s.copy did not use job.ticket, so points that were written to shard %d during the copy may be "
            "missing; send the ticket to the source, which must export inside `with gate.export(ticket)`",
            context.transfer_name,
            copy.shard.id,
        )


async def pull_from_holder(context: JobContext, shard_id: int, source: int) -> None:
    """Adds the points of a holder to a shard, which may be all its points. Raises whatever the transfer does."""
    snapshot = context.store.latest()
    token = make_holder_destination(snapshot, shard_id, source).ticket.token
    add = partial(_add_points, context, snapshot, shard_id, source, token)
    await CopyRoom(context).run(Claim(shard_id, is_new=False), add, _no_report)


def make_holder_destination(snapshot: Snapshot, shard_id: int, holder_id: int) -> Destination:
    """Its ticket passes `Gate.export` on a holder."""
    if find_stored_report(snapshot, holder_id) is not None:
        token = PULL_ANY_TOKEN
    elif exports_for_merge(snapshot, snapshot.shard(shard_id), holder_id):
        token = MERGE_TOKEN
    else:
        token = _find_plain_token(snapshot, shard_id)
    ticket = _make_ticket(snapshot, snapshot.group_of_shard(shard_id), snapshot.shard(shard_id), holder_id)
    return Destination(holder_id, _find_source(snapshot, holder_id).host, ticket._replace(token=token))


async def pull_shard(context: JobContext, snapshot: Snapshot, shard_id: int, source: int, *, ends_doubt: bool) -> None:
    """Like `pull_from_holder`, after a crash. With ``ends_doubt``, it fails unless the source is beyond doubt.

    It also runs on a nearly full disk. It mostly adds nothing, and reads and drains are waiting for it.
    """
    token = PULL_TOKEN if ends_doubt else PULL_ANY_TOKEN
    if ends_doubt and find_stored_report(snapshot, source) is None:
        token = _find_plain_token(snapshot, shard_id)
    await _add_points(context, snapshot, shard_id, source, token, _no_report, is_pull=True)


def _find_plain_token(snapshot: Snapshot, shard_id: int) -> int:
    """For a gate that knows no pulls, and would wait for a pause in its writes. It must not look like a merge's."""
    return max(snapshot.shard(shard_id).last_attempt, MERGE_TOKEN + snapshot.is_held)


async def _add_points(
    context: JobContext,
    snapshot: Snapshot,
    shard_id: int,
    source_id: int,
    token: int,
    report: Report,
    *,
    is_pull: bool = False,
) -> None:
    group, shard = snapshot.group_of_shard(shard_id), snapshot.shard(shard_id)
    source, report = _find_source(snapshot, source_id), _extend_report(context, shard_id, report)
    ticket = _make_ticket(snapshot, group, shard, source_id)._replace(token=token)
    await _call_transfer(context, CopyJob(shard, group, source, MERGE_ATTEMPT, report, ticket, _is_pull=is_pull))


async def _call_transfer(context: JobContext, job: CopyJob) -> None:
    """The points of a copy do not pass the gate, so this notes and counts them in its place."""
    if context.noting is not None:
        await context.threads.run(context.noting.note_owned, job.shard.id)
    if context.doubt_keeper is not None:
        await context.threads.run(context.doubt_keeper.note_write, job.shard.id)
    await await_callback("copy", context.transfer.copy(job))
    if context.doubt_keeper is not None:  # The copy may have outlasted the note.
        await context.threads.run(context.doubt_keeper.note_write, job.shard.id)
    context.finished_copies += 1


def _make_ticket(snapshot: Snapshot, group: ShardGroup, shard: Shard, source: int) -> Ticket:
    return make_destination(snapshot, group, shard, source, find_count_revision(snapshot, source)).ticket


def _find_source(snapshot: Snapshot, node_id: int) -> CopySource:
    node, liveness = snapshot.find_node(node_id), snapshot.liveness(node_id)
    return CopySource(node_id, "" if node is None else node.host, "" if liveness is None else liveness.agent_address)


def _extend_report(context: JobContext, shard_id: int, report: Report) -> Report:
    """Adds what a copy must do from time to time."""
    pace = Pace(context.count_writes, context.times)

    async def report_and_yield(done: int | None, total: int | None) -> None:
        if isinstance(context.transfer, CheckedTransfer):
            await context.transfer.note_progress(shard_id)
        await report(done, total)
        await pace.yield_to_writes()

    return report_and_yield


async def _no_report(_done: int | None, _total: int | None) -> None:
    """Pulls count their shards, not their bytes."""
