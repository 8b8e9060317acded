"""`PullPlanner`: which pulls the copies in doubt need, and what follows from a pull or from a partner's answer."""

from __future__ import annotations

from collections.abc import Collection, Hashable
from typing import NamedTuple

from etcdmeta.cache.state import FollowerState
from etcdmeta.copies.context import DoubtKeeper, JobContext
from etcdmeta.model.doubts import find_report, is_beyond_doubt, judge_doubt, list_partners
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport
from etcdmeta.replication.doubts import DoubtedCopy


class Pull(NamedTuple):
    """``ends_doubt``: the source's gate is asked to refuse it, unless the source is beyond doubt."""

    shard_id: int
    origin: Hashable
    source: int
    ends_doubt: bool


class PullPlanner:
    """`plan` looks at all copies in doubt, so call it in a thread. The other methods look at one shard."""

    def __init__(self, context: JobContext, keeper: DoubtKeeper) -> None:
        self._context = context
        self._keeper = keeper
        self._doubts = keeper.doubts
        self._written: set[int] | None = None
        """The shards that this node had written lately at its start. No answer will spare their pulls."""
        self._first_seen: dict[int, tuple[int, float]] = {}
        """By node id, the instance of its process, and since when its answer is awaited."""
        self._silent: Collection[int] = ()
        """The nodes whose answers may yet spare the pulls from them."""
        self._report_revisions: dict[int, int] = {}
        self._basis: object = None
        self._wanted: dict[int, Hashable] = {}

    def plan(self, question: DoubtReport | None) -> dict[int, Hashable]:
        """Ends the doubts that need no pull. Returns the shards to pull now, newest first, for `ShardTasks.want`."""
        doubts, changes = self._doubts, self._doubts.changes
        snapshot = self._context.store.latest()
        if snapshot.cluster is None or snapshot.has_unaccepted_restore:
            return {}
        if self._written is None:
            self._written = self._keeper.list_written(doubts.since - self._context.times.clock_margin_ns) or set()
        tables, live = snapshot.tables, self._list_live(snapshot)
        self._silent = self._find_silent(snapshot, live, question)
        damaged = set(self._context.damaged_shards())
        basis = (tables.groups, tables.nodes, tables.starts, live, self._silent, damaged, question, changes)
        if basis == self._basis:
            return self._wanted
        copies = doubts.list_copies(snapshot)
        snapshot = self._context.store.latest()  # It must have the shard of a doubt that was just inherited.
        revisions = {node_id: mod_revision for node_id, (_, mod_revision, _) in snapshot.tables.starts.items()}
        reporters = {node_id for node_id, _ in revisions.items() - self._report_revisions.items()}
        wanted: dict[int, Hashable] = {}
        for copy in sorted(copies, key=lambda copy: -copy.shard_id):
            self._settle(snapshot, copy, question, reporters)
            if pulls := self.list_pulls(copy.shard_id):
                wanted[copy.shard_id] = tuple((pull, live.get(pull.source)) for pull in pulls)
        self._basis, self._wanted, self._report_revisions = basis, wanted, revisions
        return wanted

    def list_pulls(self, shard_id: int) -> list[Pull]:
        """What the copy should try now, in this order. A marked copy needs none, because it catches up."""
        context = self._context
        snapshot = context.store.latest()
        found = find_live_shard(snapshot, shard_id)
        if found is None or (copy := self._doubts.find(snapshot, *found)) is None:
            return []
        _, shard = found
        owner, doubt = shard.owner(context.node_id), judge_doubt(snapshot, shard, context.node_id, copy.pulled)
        if doubt is None or owner is None or not owner.has_intact_copy or context.find_damage(shard_id):
            return []
        partners = (
            each for each in list_partners(snapshot, shard, context.node_id) if each.node_id not in doubt.absent
        )
        best = [each.node_id for each in partners if is_beyond_doubt(snapshot, shard, each)]
        pulls = [Pull(shard_id, copy.origin, source, ends_doubt=True) for source in best]
        pulls += [Pull(shard_id, copy.origin, source, ends_doubt=False) for source in doubt.sources]
        silent = () if shard_id in (self._written or ()) else self._silent
        return [each for each in pulls if each.source not in silent and snapshot.is_live(each.source) is not False]

    def note_success(self, pull: Pull, before: Snapshot) -> None:
        """``before``: from its start. A partner that is gone since may have given points only to the source."""
        node_id, after = self._context.node_id, self._context.store.latest()
        copy = self._doubts.change_pulls(DoubtedCopy(pull.shard_id, pull.origin))
        shard = after.find_shard(pull.shard_id) or Shard(id=pull.shard_id)
        pulled, source = copy.pulled | {pull.source}, shard.owner(pull.source)
        views = ((before, before.shard(shard.id)), (after, shard))
        has_reported = before.tables.starts.get(pull.source) != after.tables.starts.get(pull.source)
        if pull.ends_doubt or not any(judge_doubt(*view, node_id, pulled) for view in views):
            self._doubts.end(copy)
        elif not (has_reported and source is not None and is_beyond_doubt(after, shard, source)):
            self._doubts.change_pulls(copy, added=[pull.source])

    # --- What needs no pull

    def _settle(
        self, snapshot: Snapshot, copy: DoubtedCopy, question: DoubtReport | None, reporters: Collection[int]
    ) -> None:
        """An answer that a partner has not written the shard counts as a pull. ``reporters`` have reported anew."""
        node_id = self._context.node_id
        _, shard = find_live_shard(snapshot, copy.shard_id) or (None, None)
        owner = None if shard is None else shard.owner(node_id)
        if shard is None or owner is None:
            self._doubts.end(copy)
            return
        if not owner.serves:
            return
        partners = list_partners(snapshot, shard, node_id)
        equal = {each.node_id for each in partners if _adds_nothing(snapshot, shard, owner, each, question)}
        best = {each.node_id for each in partners if is_beyond_doubt(snapshot, shard, each)}
        # A partner whose doubt has ended since the pull may have got points from an owner that is gone now.
        copy = self._doubts.change_pulls(copy, added=equal, void=best.intersection(reporters))
        if equal & best or not judge_doubt(snapshot, shard, node_id, copy.pulled):
            self._doubts.end(copy)

    @staticmethod
    def _list_live(snapshot: Snapshot) -> dict[int, int]:
        """The instances of the nodes that are not down, by id; 0 for a node without an agent."""
        up = (node_id for node_id in snapshot.tables.nodes if snapshot.is_live(node_id) is not False)
        return {node_id: record.instance if (record := snapshot.liveness(node_id)) else 0 for node_id in up}

    def _find_silent(self, snapshot: Snapshot, live: dict[int, int], question: DoubtReport | None) -> set[int]:
        """A node that is down counts, too, because it can return before the next `plan`."""
        now, silent = self._context.monotonic(), set(snapshot.tables.nodes).difference(live)
        self._first_seen = {node_id: seen for node_id, seen in self._first_seen.items() if live.get(node_id) == seen[0]}
        is_asking = question is None or question.asked_revision > 0
        for node_id, instance in live.items():
            _, since = self._first_seen.setdefault(node_id, (instance, now))
            report = find_report(snapshot, node_id) if is_asking and node_id != self._context.node_id else None
            has_replied = report is None or (question is not None and report.replies_to(question))
            if not has_replied and now - since < self._find_patience(snapshot, node_id):
                silent.add(node_id)
        return silent

    def _find_patience(self, snapshot: Snapshot, node_id: int) -> float:
        """After a crash, neither of the two nodes can commit until its old lease has expired."""
        context = self._context
        if context.store.freshness().state is not FollowerState.LIVE:
            return context.times.answer_wait
        records = filter(None, map(snapshot.liveness, (node_id, context.node_id)))
        return context.times.answer_wait + max((record.lease_seconds for record in records), default=0)


def _adds_nothing(
    snapshot: Snapshot, shard: Shard, owner: ShardOwner, partner: ShardOwner, question: DoubtReport | None
) -> bool:
    """Whether the partner's answer shows that it has no point which an image of the owner's disk could lack.

    An owner that has finished a copy since that time may have got old points, or have got them after its answer.
    """
    answer = find_report(snapshot, partner.node_id)
    if question is None or answer is None or partner.damage or not answer.answers(question):
        return False
    has_copied = any(each.attempt and (each.since or 0) >= question.asked_since for each in (owner, partner))
    return not (has_copied or answer.has_written(shard.id))
