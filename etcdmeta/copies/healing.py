"""Heals the copies that a database has reported to its gate: steps 2 and 3 of "Checked copies" (schemas/README.md)."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from etcdmeta.commands.damage import EndDamage, ReportDamage, ReportHealingProblem
from etcdmeta.commands.holders import ReportDamagedLeftovers
from etcdmeta.commands.replication import Mark
from etcdmeta.copies.cancellation import fail_if_cancelled_within
from etcdmeta.copies.context import DamageGate, JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.shard_tasks import ShardTasks
from etcdmeta.errors import EtcdMetaError, ShardDamaged, StoreClosed
from etcdmeta.model.damage import may_salvage, must_step_back
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.files_after_restore_rules import find_owner, is_kept
from etcdmeta.model.holders import list_lacking_owners
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import PolicyChildRow
from etcdmeta.records.codec import parse_group
from etcdmeta.records.group_parts import keep_shards_of
from etcdmeta.replication.marks import commit_marks, format_reason, shorten_reason
from etcdmeta.replication.tickets import make_destination
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

_LONGEST_REST_SECONDS = 2.0
"""Also after a failure. Until damage is reported, routers keep sending requests that the gate refuses."""
_REPORTS_PER_COMMIT = 16
_SHARDS_PER_LISTING = 10_000
"""Reserving more at once would hold up the event loop."""
_UNOWNED = -1
"""In place of a shard id, for the one task that looks at all damaged shards that the node does not own."""


class _Work(NamedTuple):
    """Damaged shards: those that can be salvaged now, the newest first, and those that the node does not own."""

    salvageable: Sequence[int] = ()
    unowned: Sequence[int] = ()


class Healing(NodeJob):
    """Reports damage to the cluster, and has the damaged parts removed, in one shard at a time.

    After that, the owner catches up like any other that was marked.
    """

    NAME = "healing"

    def __init__(self, context: JobContext, gate: DamageGate) -> None:
        super().__init__(context)
        times = context.times
        self._gate = gate
        self._throttle = Throttle(times.rest_per_work, longest=_LONGEST_REST_SECONDS)
        self._tasks = ShardTasks(
            "the salvage",
            self._run_task,
            self.wake,
            context,
            first_pause=times.first_retry,
            longest_pause=times.longest_retry,
            stall=times.stall,
        )
        self._work = _Work()
        self._is_idle = False
        self._searched_groups: PersistentMap[int, PolicyChildRow] = EMPTY_MAP
        """The shard groups as they were at the last search for recorded damage."""
        self._unhealed: set[int] = set()
        """Shards whose record may still say that this node's copy is damaged, whether or not the gate does."""
        self._salvaging: set[int] = set()
        self._salvaged_leftovers: set[int] = set()
        self._leftovers: set[int] = set()
        """Damaged shards that the node does not own, and of which it has files. They wait for their deletion."""

    def notice(self, _publication: Publication) -> Urgency:
        return Urgency.NONE if self._is_idle else Urgency.USUAL

    async def step(self) -> Sleep:
        """Starts the salvages that are possible, and reports new damage.

        The report comes last, so that its failure does not hold up the salvage of other shards.
        """
        check = self._context.times.check
        await self._search_changed_groups()
        self._is_idle = not self._unhealed and not self._gate.damaged_shards()
        if self._is_idle:
            self._work = _Work()
            await self._tasks.want({})
            return Sleep(check)
        self._throttle.begin_work()
        await self._start_tasks(await self._find_work())
        await self._context.threads.run(self._report)
        return Sleep(check, rest=self._throttle.end_work())

    def find_longest_pause(self) -> float:
        return min(_LONGEST_REST_SECONDS, super().find_longest_pause())

    async def close(self) -> None:
        await self._tasks.close()

    # --- Step back

    def _report(self) -> None:
        context = self._context
        snapshot = context.store.latest()
        reports = [
            ReportDamage(shard_id=shard_id, node_id=context.node_id, reason=reason)
            for shard_id, reason in self._gate.damaged_shards().items()
            if shard_id not in self._salvaging and self._must_report(snapshot, shard_id)
        ]
        for start in range(0, len(reports), _REPORTS_PER_COMMIT):
            context.commits.execute(*reports[start : start + _REPORTS_PER_COMMIT])

    def _must_report(self, snapshot: Snapshot, shard_id: int) -> bool:
        found = _find_own_copy(snapshot, self._context.node_id, shard_id)
        if found is None:
            return False
        shard, owner = found
        return not owner.damage or must_step_back(snapshot, shard, owner)

    # --- Choose the shards

    async def _search_changed_groups(self) -> None:
        """Notes the recorded damage. One search is not enough, because a node can start with an old cache."""
        context, searched = self._context, self._searched_groups
        groups = context.store.latest().tables.groups
        if groups is not searched:
            self._unhealed |= await context.threads.run(_find_shards_with_damage, groups, searched, context.node_id)
            self._searched_groups = groups

    async def _find_work(self) -> _Work:
        snapshot = self._context.store.latest()
        if snapshot.has_unaccepted_restore or snapshot.unreadable:
            return _Work()
        await self._adopt_recorded_damage()
        damaged = self._gate.damaged_shards()
        self._leftovers.intersection_update(damaged)
        return await self._context.threads.run(self._sort_damaged_shards, snapshot, damaged)

    async def _adopt_recorded_damage(self) -> None:
        """Tells the gate of damage that only the metadata has, because only what the gate calls damaged is healed.

        The gate may have lost its list. It also forgets a shard after its salvage, and an operator may then force the
        owner to active before it has caught up.
        """
        # A running task may be about to commit the end of the damage. So the shards are chosen in the loop, and the
        # snapshot is read after that.
        forgotten = self._unhealed.difference(self._gate.damaged_shards(), self._tasks.list_running())
        await self._context.threads.run(self._adopt_or_forget, forgotten)

    def _adopt_or_forget(self, shard_ids: Iterable[int]) -> None:
        to_adopt = self._forget_or_find_served(self._context.store.latest(), shard_ids)
        if not to_adopt:
            return
        # An old cache can show damage that has ended. Adopting that would make an intact copy refuse reads.
        current = self._context.read_as_member()
        for shard_id, reason in self._forget_or_find_served(current, to_adopt).items():
            self._gate.report_damage(shard_id, reason)

    def _forget_or_find_served(self, snapshot: Snapshot, shard_ids: Iterable[int]) -> dict[int, str]:
        """Forgets the shards whose damage has ended. Returns the damage of those that the node serves, by shard id."""
        if snapshot.has_unaccepted_restore or snapshot.unreadable:
            return {}
        served = {}
        for shard_id in shard_ids:
            owner = find_owner(snapshot, self._context.node_id, shard_id)
            if owner is None or not owner.damage or find_live_shard(snapshot, shard_id) is None:
                self._unhealed.discard(shard_id)
            elif owner.serves:
                served[shard_id] = owner.damage
        return served

    def _sort_damaged_shards(self, snapshot: Snapshot, damaged: Iterable[int]) -> _Work:
        salvageable, unowned = [], []
        for shard_id in sorted(damaged, reverse=True):
            if _is_awaited_leftover(self._context, snapshot, shard_id):
                salvageable.append(shard_id)
            elif _find_own_copy(snapshot, self._context.node_id, shard_id) is None:
                if shard_id not in self._leftovers:
                    unowned.append(shard_id)
            elif self._may_salvage(snapshot, shard_id):
                salvageable.append(shard_id)
        return _Work(salvageable, unowned)

    def _may_salvage(self, snapshot: Snapshot, shard_id: int) -> bool:
        found = _find_own_copy(snapshot, self._context.node_id, shard_id)
        if found is None:
            return False
        shard, owner = found
        # The damage must be recorded first, or the history would never show it.
        return bool(owner.damage) and may_salvage(snapshot, shard, owner)

    async def _start_tasks(self, work: _Work) -> None:
        """Replaces the shards that wait for a task.

        A shard that another job has reserved is left out, so that its wait does not count as a failure.
        """
        self._work = work
        reserved_by_others = self._context.reservations.list_taken() - self._tasks.list_running()
        await self._tasks.want(await self._context.threads.run(_list_wanted, work, reserved_by_others))

    # --- Remove the damaged parts

    async def _run_task(self, shard_id: int) -> None:
        if shard_id == _UNOWNED:
            what, work = "look at damaged files", self._forget_those_without_files()
        else:
            what, work = f"heal shard {shard_id}", self._heal(shard_id)
        try:
            await fail_if_cancelled_within(work)
        except StoreClosed:
            raise
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            log.warning("cannot %s yet: %s", what, format_reason(error))
            if shard_id != _UNOWNED:
                await self._tell_problem(shard_id, _describe_problem(error))

    async def _tell_problem(self, shard_id: int, problem: str) -> None:
        """Records why the salvage fails. Otherwise the screens would say that the copy heals by itself."""
        context = self._context
        owner = find_owner(context.store.latest(), context.node_id, shard_id)
        if owner is not None and owner.damage and owner.healing_problem != problem:
            report = ReportHealingProblem(shard_id=shard_id, node_id=context.node_id, problem=problem)
            await self._context.threads.run(context.commits.try_once, report)

    async def _heal(self, shard_id: int) -> None:
        """Has the damaged parts of a shard removed."""
        context = self._context
        with context.reservations.hold(shard_id) as is_reserved:
            if not is_reserved or not context.find_damage(shard_id):
                return
            # Check again, because the shards before this one may have taken a long time.
            snapshot = await self._context.threads.run(context.read_as_member)
            if _is_awaited_leftover(context, snapshot, shard_id):
                await self._give_what_is_intact(snapshot, shard_id)
                return
            owner = find_owner(snapshot, context.node_id, shard_id)
            if owner is None or not self._may_salvage(snapshot, shard_id):
                return
            self._unhealed.add(shard_id)
            try:
                async with self._gate.salvage(shard_id):
                    self._salvaging.add(shard_id)
                    log.info("removing the damaged parts of shard %d", shard_id)
                    await context.salvage(shard_id)
                    _log_end_of_salvage(shard_id, owner)
                    await self._tell_problem(shard_id, "")
            finally:
                self._salvaging.discard(shard_id)
        if owner.damage_accepted:
            await context.commits.commit(EndDamage(shard_id=shard_id, node_id=context.node_id, attempt=owner.attempt))

    async def _give_what_is_intact(self, snapshot: Snapshot, shard_id: int) -> None:
        """Lets the owners get the intact points of damaged leftover files, from which no pull succeeds.

        A node that can push only reports the damage, because its push needs no space and changes no file. Any other
        node salvages the files once, and so does each after a restore, because kept files are never pushed. If they
        are damaged again, or the salvage refuses them, it reports that they cannot be pulled from.
        """
        context = self._context
        will_push = context.sharing is not None and not is_kept(snapshot, context.node_id, shard_id)
        will_salvage = not will_push and shard_id not in self._salvaged_leftovers
        await self._give_tombstones(snapshot, shard_id)
        report = ReportDamagedLeftovers(shard_id=shard_id, node_id=context.node_id, will_salvage=will_salvage)
        await context.threads.run(context.commits.execute, report)
        if will_salvage:
            await self._salvage_for_pull(shard_id)

    async def _salvage_for_pull(self, shard_id: int) -> None:
        try:
            async with self._gate.salvage(shard_id):
                await self._context.salvage(shard_id)
        except ShardDamaged as refusal:
            log.warning("the owners of shard %d cannot pull from its leftover files: %s", shard_id, refusal.message)
        else:
            log.warning("salvaged the leftover files of shard %d, so that its owners can pull", shard_id)
        self._salvaged_leftovers.add(shard_id)

    async def _give_tombstones(self, snapshot: Snapshot, shard_id: int) -> None:
        """Sends the readable tombstones to the owners, which confirm writes as soon as the damage is reported.

        An owner that is down is left out if another one serves.
        """
        if (give := self._context.give_tombstones) is None:
            return
        group, shard = snapshot.group_of_shard(shard_id), snapshot.shard(shard_id)
        lacking = list_lacking_owners(shard, self._context.node_id)
        live = [owner for owner in lacking if snapshot.is_live(owner.node_id) is not False]
        for owner in live if any(owner.serves for owner in live) else lacking:
            await give(shard_id, make_destination(snapshot, group, shard, owner.node_id))

    async def _forget_those_without_files(self) -> None:
        """Ends the damage of unowned shards whose files somebody has deleted, by dropping them."""
        context, unowned = self._context, self._work.unowned
        for start in range(0, len(unowned), _SHARDS_PER_LISTING):
            # The shards are reserved, so that no copy can bring new files after the list was made.
            with context.reservations.hold_free(unowned[start : start + _SHARDS_PER_LISTING]) as reserved:
                with_files = await context.threads.run(reserved.intersection, list(await context.transfer.shards()))
                self._leftovers |= with_files
                for shard_id in await context.threads.run(self._confirm_unowned, reserved - with_files):
                    await context.drop(shard_id)

    def _confirm_unowned(self, shard_ids: Collection[int]) -> list[int]:
        """Asks etcd, because an old cache lacks a shard that has just arrived. Dropping that would hide its loss."""
        if not shard_ids:
            return []
        current, node_id = self._context.read_as_member(), self._context.node_id
        if current.unreadable:
            return []
        return [shard_id for shard_id in shard_ids if _find_own_copy(current, node_id, shard_id) is None]


def mark_own_copies(context: JobContext, snapshot: Snapshot, shard_ids: Iterable[int], reason: str) -> None:
    """Marks this node at those of the shards that have an intact owner elsewhere. Blocks."""
    node_id, marks = context.node_id, []
    for shard, owner in filter(None, (_find_own_copy(snapshot, node_id, shard_id) for shard_id in shard_ids)):
        if others := [other.node_id for other in shard.intact_owners() if other.node_id != node_id]:
            marks.append(Mark(shard.id, owner.attempt, others[0]))
    commit_marks(context.store, node_id, marks, reason, lambda: None)


def _log_end_of_salvage(shard_id: int, owner: ShardOwner) -> None:
    name = f"removing the damaged parts of shard {shard_id}"
    if owner.damage_accepted:
        log.warning("%s has finished: their points are given up, and the copy is no longer damaged", name)
    else:
        log.info("%s has finished: the copy heals when it has caught up", name)


def _list_wanted(work: _Work, left_out: Collection[int]) -> dict[int, None]:
    wanted = [shard_id for shard_id in work.salvageable if shard_id not in left_out]
    if work.unowned:
        wanted.append(_UNOWNED)
    return dict.fromkeys(wanted)


def _describe_problem(error: Exception) -> str:
    return shorten_reason(error.message) if isinstance(error, EtcdMetaError) else format_reason(error)


def _is_awaited_leftover(context: JobContext, snapshot: Snapshot, shard_id: int) -> bool:
    """Whether an owner waits for these leftover files. False if the node can neither push nor be pulled from."""
    if context.sharing is None and context.doubt_keeper is None:
        return False
    node_id = context.node_id
    _, shard = find_live_shard(snapshot, shard_id) or (None, None)
    if shard is None or shard.owner(node_id) is not None or node_id in shard.damaged_holders:
        return False
    return bool(list_lacking_owners(shard, node_id))


def _find_own_copy(snapshot: Snapshot, node_id: int, shard_id: int) -> tuple[Shard, ShardOwner] | None:
    found = find_live_shard(snapshot, shard_id)
    if found is None:
        return None
    _, shard = found
    owner = shard.owner(node_id)
    return None if owner is None else (shard, owner)


def _find_shards_with_damage(
    groups: PersistentMap[int, PolicyChildRow], searched: PersistentMap[int, PolicyChildRow], node_id: int
) -> set[int]:
    """Reads only the groups that have changed, and as messages, because models of all would need too much memory."""
    changed_rows = filter(None, map(groups.get, groups.keys_that_differ(searched)))
    changed = (parse_group(keep_shards_of(value, node_id)) for value, *_ in changed_rows)
    shards = (shard for group in changed for shard in group.shards)
    return {shard.id for shard in shards if any(owner.damage for owner in shard.owners if owner.node_id == node_id)}
