"""The service ``retention``: deletes expired shard groups, in two steps.

1. An expired shard group is marked as deleted.
2. After one to two grace periods of 24 hours, its record is removed. The nodes delete its files after a grace period
   of their own.

The same pass marks the oldest groups of each policy that is larger than its max size. The nodes delete their files at
once. `etcdmeta.model.max_size` has the precautions for that.

For the expiry by age, two precautions limit the damage of a mistake:

- The time comes from several clocks (`etcdmeta.services.clock`).
- Beyond the routine (`etcdmeta.model.expiry`), one pass marks at most 10 groups or 5 % of them, whichever is more. So
  if a policy was shortened by mistake, or all clocks are wrong, the first half hour costs some groups, not all. If more
  are left, `health`, `agent status`, the metrics and the log say so, and an operator can confirm the deletion with
  ``etcdmeta group delete --expired``.

As in InfluxDB, there is a pass every 30 minutes.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from etcdmeta.commands.group_maintenance import MAX_EXPIRED_PER_STEP, ExpireShardGroups, PruneShardGroups
from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.commands.max_size_notices import explain_excess
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.errors import NotFound, RecordUnreadable, Unavailable
from etcdmeta.model.expiry import cap_reached_message, classify_expired, expired_groups, max_groups_per_pass
from etcdmeta.model.max_size import measure_usage
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.times import MAX_TIME
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, Put, Transaction
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote

log = logging.getLogger(__name__)

GRACE_SECONDS = 24 * 3600
_CALL_TIMEOUT_SECONDS = 3.0


class RetentionService(ClusterService):
    """``interval`` and ``grace_seconds`` are in seconds. ``monotonic`` is for tests."""

    name = "retention"

    def __init__(
        self,
        *,
        interval: float = 1800.0,
        grace_seconds: int = GRACE_SECONDS,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._monotonic = monotonic
        self.interval = interval
        self._grace_seconds = grace_seconds
        self._marked_in_interval = 0
        self._interval_end = 0.0
        """In seconds of ``monotonic``. Passes that are repeated before, after a failure, share one cap."""

    def run(self, context: PassContext) -> str:
        if context.waits_for_release():
            return ""
        marked = self._mark_expired(context)
        too_large = _mark_excess(context)  # This comes second, so that an expiry by age keeps its grace periods.
        removed = self._remove_deleted(context)
        done = [f"marked {pluralize(marked, 'expired shard group')} as deleted"] if marked else []
        done += [f"marked {pluralize(too_large, 'shard group')} as deleted for a max size"] if too_large else []
        done += [f"removed {pluralize(removed, 'shard group')} after the grace period"] if removed else []
        return "; ".join(done)

    def _mark_expired(self, context: PassContext) -> int:
        """Mark expired groups as deleted, the unusual ones up to the cap. Returns their number."""
        if self._monotonic() >= self._interval_end:
            self._marked_in_interval, self._interval_end = 0, self._monotonic() + self.interval
        now, snapshot = context.now(), context.store.latest()
        (routine, unusual), cap = classify_expired(snapshot, now), max_groups_per_pass(snapshot)
        allowed = unusual[: max(0, cap - self._marked_in_interval)]
        marked = sum(_mark_groups(context, routine, now))
        for count in _mark_groups(context, allowed, now):
            self._marked_in_interval += count
            marked += count
        left = len(unusual) - len(allowed)
        if left and not context.stopping.is_set():
            note = ServiceNote(cap_reached_message(left, cap), left, lambda: _count_expired(context, now) < left)
            context.notes.append(note)
            log.warning("%s", note.text)
        return marked

    def _remove_deleted(self, context: PassContext) -> int:
        """Remove the groups whose grace period is over. Returns their number."""
        grace_period = read_grace_period(context)
        if not grace_period.is_over:
            return 0
        removed = 0
        while grace_period.covered_revision and not context.stopping.is_set():
            command = PruneShardGroups(deleted_before=MAX_TIME, as_of=grace_period.covered_revision)
            outcome = context.store.execute(command, fence=context.require_fence())
            removed += len(outcome.result["group_ids"])
            if not outcome.more:
                break
        if not context.stopping.is_set() and _has_deleted_groups(context.store.latest()):
            start_grace_period(context, self._grace_seconds, grace_period.covered_revision)
        return removed


def _mark_groups(context: PassContext, group_ids: Sequence[int], now: int) -> Iterator[int]:
    """Yields the number of groups that each commit has marked."""
    for first in range(0, len(group_ids), MAX_EXPIRED_PER_STEP):
        ids = tuple(group_ids[first : first + MAX_EXPIRED_PER_STEP])
        command = ExpireShardGroups(now=now, most=len(ids), group_ids=ids)
        while not context.stopping.is_set():
            outcome = context.store.execute(command, fence=context.require_fence())
            yield len(outcome.result["group_ids"])
            if not outcome.more:
                break


def _count_expired(context: PassContext, now: int) -> int:
    return sum(1 for _ in expired_groups(context.store.latest(), now))


def _has_deleted_groups(snapshot: Snapshot) -> bool:
    policies = (policy for database in snapshot.databases() for policy in database.policies())
    return any(next(policy.deleted_groups(), None) is not None for policy in policies)


# --- The max size


def _mark_excess(context: PassContext) -> int:
    """Mark the groups that exceed the max size of their policy as deleted. Returns their number."""
    policies = list(context.store.latest().policies_with_max_size())
    if not policies:
        return 0
    now, marked = context.now(), 0
    for policy in policies:
        usage = measure_usage(policy, now)
        if not (excess := usage.find_excess()):
            continue
        if usage.is_implausible:
            _note_doubt(context, policy, now, len(excess))
        else:
            marked += sum(_mark_excess_of(context, policy, now))
    return marked


def _mark_excess_of(context: PassContext, policy: PolicyView, now: int) -> Iterator[int]:
    """Yields the number of groups that each commit has marked. An unreadable record stops only its own policy."""
    command = ExpireBySize(now=now, database=policy.database.name, policy=policy.name)
    while not context.stopping.is_set():
        try:
            outcome = context.store.execute(command, fence=context.require_fence())
        except NotFound:  # The policy was dropped or renamed during this pass.
            return
        except RecordUnreadable as unreadable:
            context.notes.append(ServiceNote(str(unreadable)))
            return
        yield len(outcome.result["group_ids"])
        if not outcome.more:
            return


def _note_doubt(context: PassContext, policy: PolicyView, now: int, count: int) -> None:
    """Asks the operator about a policy that has more than twice its max size, until that has ended."""
    database_name, policy_name = policy.database.name, policy.name

    def has_ended() -> bool:
        try:
            current = context.store.latest().policy(database_name, policy_name)
        except NotFound:
            return True
        return not current.max_size or not measure_usage(current, now).is_implausible

    text = "; ".join(explain_excess(policy, now))
    context.notes.append(ServiceNote(text, count, has_ended))
    log.warning("%s", text)


# --- The grace period
#
# It is measured by an etcd lease, so it depends neither on a clock nor on the current leader. One transaction creates
# two keys:
#
# - ``grace/<service>``, under a lease that lasts as long as the grace period. While it exists, the period continues.
# - ``grace/<service>/covers``, without a lease. Its mod revision is the start of the period.
#
# When the first key is gone, every group that was marked before the start has waited long enough and is removed. Then
# the next period starts for those that were marked since. So a group is removed between one and two grace periods after
# it was marked. An election within etcd can make a lease longer, but never shorter.


class GracePeriod(NamedTuple):
    """The last grace period. ``covered_revision`` is the revision at its start, 0 if there was none yet."""

    is_over: bool
    covered_revision: int


def read_grace_period(context: PassContext) -> GracePeriod:
    """Read the last grace period from etcd. Raises `Unavailable`."""
    strategy, keyspace = context.store.strategy, context.store.keyspace
    # In this order: if a period starts between the two reads, it is seen as running, not as over.
    start = strategy.read(keyspace.absolute(keys.grace_cutoff(context.name)), deadline=_call_deadline()).kvs
    running = strategy.read(keyspace.absolute(keys.grace_period(context.name)), deadline=_call_deadline()).kvs
    return GracePeriod(not running, start[0].mod_revision if start else 0)


def start_grace_period(context: PassContext, seconds: int, covered_revision: int) -> None:
    """Start the next grace period. Does nothing if one has started since the one with ``covered_revision``.

    Raises `Fenced` if the leadership was lost, and `Unavailable` if etcd does not answer. In both cases, the next pass
    tries again.
    """
    strategy, keyspace, fence = context.store.strategy, context.store.keyspace, context.require_fence()
    running = keyspace.absolute(keys.grace_period(context.name))
    start = keyspace.absolute(keys.grace_cutoff(context.name))
    lease_id = strategy.grant_lease(seconds, deadline=_call_deadline())
    txn = Transaction(
        (
            Compare.create_revision(keyspace.absolute(fence.key), fence.create_revision),
            Compare.absent(running),
            Compare.mod_revision(start, covered_revision) if covered_revision else Compare.absent(start),
        ),
        (Put(running, b"", lease_id), Put(start, b"")),
    )
    try:
        if strategy.transact(txn, deadline=_call_deadline()).succeeded:
            return
    except Ambiguous as lost:  # the lease is not revoked, because the period may have started
        raise Unavailable(f"etcd did not answer whether a grace period has started: {lost}") from lost
    strategy.revoke_lease(lease_id, deadline=_call_deadline())
    context.require_fence()


def _call_deadline() -> float:
    return time.monotonic() + _CALL_TIMEOUT_SECONDS
