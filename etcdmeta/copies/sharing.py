"""Gives the serving owners of a shard the rows that this node has: step 5 of "Checked copies" in schemas/README.md.

This is all that verification and hand-over need of a database. The metadata layer knows nothing about rows or digests.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from etcdmeta.copies.cancellation import fail_if_cancelled_within
from etcdmeta.copies.pace import CountWrites, Pace
from etcdmeta.copies.stalls import StallWatch
from etcdmeta.copies.times import DEFAULT_TIMES, CopyTimes
from etcdmeta.errors import EtcdMetaError, Refused, ShardUnavailable, StoreClosed
from etcdmeta.model.doubted_shards import describe_pulling, list_pulling
from etcdmeta.model.entities import Shard, ShardGroup
from etcdmeta.model.files_after_restore_rules import was_restored
from etcdmeta.model.moves import describe_down, find_live_shard
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.gate_start import read_current
from etcdmeta.replication.marks import format_reason, shorten_reason
from etcdmeta.replication.tickets import Destination, make_destination
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

log = logging.getLogger(__name__)

OnProgress = Callable[[int], Awaitable[None]]
"""Gets the number of rows that were compared since the last call. It may pause, to leave the disk to other work."""


async def _ignore_progress(_rows: int) -> None:
    """For callers that show no progress, and do not throttle."""


@dataclass(frozen=True)
class ShareJob:
    """One request to give the owners of a shard the rows that this node has.

    - ``compare_with``: the other serving owners. Their tickets pass `Gate.read`.
    - ``send_to``: all other owners that take writes. Their tickets pass `Gate.admit`. Send a row to all of them if any
      owner in ``compare_with`` lacks it, because a running copy may have passed that row already.
    - ``is_requested``: an operator has asked for this. Only then send rows that have no checksum.
    - ``report``: await it after each few thousand rows, with their number. It pauses to throttle the work,
      and while writes are waiting. A job that does not report for five minutes is cancelled, and repeated later.
    """

    shard_id: int
    compare_with: tuple[Destination, ...]
    send_to: tuple[Destination, ...]
    is_requested: bool = False
    report: OnProgress = _ignore_progress


@dataclass(frozen=True)
class ShareResult:
    """Numbers of rows, by the id of the node that lacked them. Rows that were still on their way do not count.

    ``sent``: the owner has them now. ``withheld``: they were not sent, because nothing proves that they are intact.
    ``sent_tombstones`` counts the tombstones of deletions instead of rows.
    """

    sent: Mapping[int, int] = field(default_factory=dict)
    withheld: Mapping[int, int] = field(default_factory=dict)
    sent_tombstones: Mapping[int, int] = field(default_factory=dict)


class ShareOutcome(NamedTuple):
    """``problem`` is empty if every serving owner now has all that this node had. Otherwise it says why not.

    ``gave_intact_rows``: the problem is only that this node's copy is damaged. The owners have all that it can read.
    """

    result: ShareResult
    problem: str = ""
    gave_intact_rows: bool = False


class Sharing:
    """Runs ``share``, which is `ShardTransfer.share`, and decides whether its result counts.

    ``find_damage`` returns why this node's copy of a shard is damaged, or "".
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        share: Callable[[ShareJob], Awaitable[ShareResult]],
        find_damage: Callable[[int], str],
        count_writes: CountWrites = dict,
        times: CopyTimes = DEFAULT_TIMES,
    ) -> None:
        self._store = store
        self._node_id = node_id
        self._share = share
        self._find_damage = find_damage
        self._count_writes = count_writes
        self._times = times
        self._stalls = StallWatch(times)

    async def share(
        self, shard_id: int, *, is_requested: bool = False, on_progress: OnProgress = _ignore_progress
    ) -> ShareOutcome:
        """Gives the owners of a shard this node's rows, whether or not the node owns it.

        Commits nothing, and raises only `StoreClosed`. If the transfer fails or is interrupted, the rows that it has
        already sent are not counted anywhere.
        """
        result = ShareResult()
        try:
            before = await run_in_thread(read_current, self._store, None)
            job = await run_in_thread(self._make_job, before, shard_id, is_requested, on_progress)
            had_damage = self._find_damage(shard_id)
            result = await self._run(job)
            after = await run_in_thread(read_current, self._store, None)
            self._check_unchanged(before, after, shard_id)
            if damage := had_damage or self._find_damage(shard_id):
                problem = shorten_reason(f"the copy on node {self._node_id} is damaged: {damage}")
                return ShareOutcome(result, problem, gave_intact_rows=not any(result.withheld.values()))
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            return ShareOutcome(result, shorten_reason(error.message))
        except Exception as error:
            log.exception("pushing the rows of shard %d failed", shard_id)
            return ShareOutcome(result, format_reason(error))
        return ShareOutcome(result, _describe_withheld(result))

    async def _run(self, job: ShareJob) -> ShareResult:
        """A mistake in the transfer must neither end `Copying` nor hold it up."""
        pace = Pace(self._count_writes, self._times)

        async def report(rows: int) -> None:
            await pace.yield_to_writes()
            await job.report(rows)
            pace.resume()

        async def share(watched_report: OnProgress) -> ShareResult:
            return await self._share(replace(job, report=watched_report))

        result: object = await fail_if_cancelled_within(self._stalls.run(job.shard_id, share, report))
        if not isinstance(result, ShareResult):
            raise TypeError(f"share() returned a {type(result).__name__} instead of a ShareResult")
        return result

    def _make_job(self, snapshot: Snapshot, shard_id: int, is_requested: bool, on_progress: OnProgress) -> ShareJob:
        """Raises an error whose message says why the rows cannot be pushed now."""
        group, shard = _require_live_shard(snapshot, shard_id)
        self._require_same_history(snapshot, shard)
        if not shard.serving_owners():
            raise ShardUnavailable("no owner serves the shard")
        others = [owner for owner in shard.owners if owner.node_id != self._node_id and owner.in_write_set]
        for owner in others:
            if owner.serves and snapshot.is_live(owner.node_id) is False:
                raise ShardUnavailable(describe_down(snapshot, owner.node_id))
            if owner.serves and owner.damage:
                raise ShardUnavailable(f"the copy on node {owner.node_id} is damaged: {owner.damage}")
        if pulling := [node_id for node_id in list_pulling(snapshot, shard) if node_id != self._node_id]:
            raise ShardUnavailable(describe_pulling(shard_id, pulling))
        destinations = {owner: make_destination(snapshot, group, shard, owner.node_id) for owner in others}
        serving = tuple(to for owner, to in destinations.items() if owner.serves)
        return ShareJob(shard_id, serving, tuple(destinations.values()), is_requested, on_progress)

    def _require_same_history(self, snapshot: Snapshot, shard: Shard) -> None:
        """Files from before a restore can belong to another shard with the same id. Only a merge may use them."""
        if snapshot.is_held:
            raise Refused("the cluster is held after a restore")
        owner = shard.owner(self._node_id)
        if (owner is not None and owner.serves) or not was_restored(snapshot):
            return
        report = snapshot.file_report(self._node_id)
        if report is None or shard.id in report.kept or shard.id in report.released:
            raise Refused(f"the files of node {self._node_id} may be from before the restore")

    def _check_unchanged(self, before: Snapshot, after: Snapshot, shard_id: int) -> None:
        """An owner that began to serve meanwhile was not compared, and one that stopped may have lacked rows."""
        if before.position.epoch != after.position.epoch or _serving(before, shard_id) != _serving(after, shard_id):
            raise ShardUnavailable("the owners changed during the comparison")


def _require_live_shard(snapshot: Snapshot, shard_id: int) -> tuple[ShardGroup, Shard]:
    found = find_live_shard(snapshot, shard_id)
    if found is None:
        raise ShardUnavailable("the shard was deleted")
    return found


def _serving(snapshot: Snapshot, shard_id: int) -> set[tuple[int, int, str]]:
    _, shard = _require_live_shard(snapshot, shard_id)
    return {(owner.node_id, owner.attempt, owner.damage) for owner in shard.serving_owners()}


def _describe_withheld(result: ShareResult) -> str:
    differing = [f"{pluralize(rows, 'row')} on node {node_id}" for node_id, rows in result.withheld.items() if rows]
    return shorten_reason(f"rows without a checksum differ: {', '.join(differing)}") if differing else ""
