"""Whether nodes can be stopped, and whether they are back: the two questions of a rolling restart."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.health import OwnerDetails, ShardStatus, ShardStatusBuilder
from etcdmeta.model.moves import describe_down
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.plans import PlanState
from etcdmeta.model.shard_statuses import ShardStatuses, evaluate_node_shards, evaluate_statuses
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.quoting import quote_text
from etcdmeta.report.etcd_alarms import find_alarm_troubles
from etcdmeta.report.items import Id, Item
from etcdmeta.report.printed_commands import add_connection_flags
from etcdmeta.report.restore_troubles import find_restore_troubles
from etcdmeta.report.stop_reports import Reporters, find_cut_off_reporters, find_reports_against_stop
from etcdmeta.report.trouble_kinds import TroubleKind

_MAX_SHARDS_NAMED = 100
_MAX_CAUSES = 8


class FileFindings(NamedTuple):
    """The nodes whose files nobody has just seen, by id.

    - ``silent``: they have not answered. ``problems``: why they could not look. The copies of both do not count.
    - ``unasked``: why they cannot be asked to look. Their copies count.
    """

    silent: set[int]
    problems: dict[int, str]
    unasked: dict[int, str]

    @property
    def doubtful(self) -> set[int]:
        return {*self.silent, *self.problems}


class StopCheck(Item, kind="StopCheckList", plural="checks"):
    """Whether ``nodes`` can be stopped together. In Python, it is true only if ``ok`` is.

    - ``shards``: how many they own. ``shardsAtRisk``: how many of them would keep too few complete serving copies.
      ``examples``: the ids of up to 100 of these.
    - ``minCopies``: the number that was asked for. By default each shard must keep as many copies as its writes need.
      Then this is the highest number among the shards at risk, or else the lowest among all.
    - ``reasons``: why it is not ok. ``warnings``: what the answer does not cover.
    - ``uncheckedNodes``: the answer relies on the copies of these nodes, which could not be asked to check their files.
    """

    ok: bool
    nodes: list[Id]
    min_copies: int
    shards: int
    shards_at_risk: int
    examples: list[Id]
    reasons: list[str]
    warnings: list[str]
    unchecked_nodes: tuple[Id, ...] = ()

    def __bool__(self) -> bool:
        return self.ok

    def __str__(self) -> str:
        return "; ".join([self.headline, *self.reasons])

    def with_flags(self, flags: Mapping[str, Any]) -> StopCheck:
        """The same answer. The commands that it suggests have the connection flags among ``flags``."""
        complete = partial(add_connection_flags, flags=flags)
        texts = {"reasons": list(map(complete, self.reasons)), "warnings": list(map(complete, self.warnings))}
        return self.model_copy(update=texts)

    @property
    def headline(self) -> str:
        """The answer, without its reasons."""
        answer = f"{'ok' if self.ok else 'NOT ok'} to stop {name_nodes(self.nodes)}"
        copies = "a complete serving copy" if self.min_copies == 1 else f"{self.min_copies} complete serving copies"
        if self.shards_at_risk:
            return f"{answer}: {pluralize(self.shards_at_risk, 'shard')} would not keep {copies}"
        if not self.ok:
            return answer
        if not self.shards:
            return f"{answer}: no shards are stored there"
        if self.unchecked_nodes:
            return f"{answer} by the metadata alone: the files on {name_nodes(self.unchecked_nodes)} were not checked"
        return f"{answer}: {pluralize(self.shards, 'shard')} will keep {copies} elsewhere"


def check_stop(
    snapshot: Snapshot,
    node_ids: Collection[int],
    now: int,
    *,
    min_copies: int | None = None,
    alarms: Collection[str] = (),
    check_files: Callable[[set[int]], FileFindings] | None = None,
) -> StopCheck:
    """Judge the shards that these nodes own, in any status. ``now`` is in nanoseconds. ``alarms`` are those of etcd.

    Without ``min_copies``, each shard must keep as many copies as its writes need.
    ``check_files`` gets the other nodes on which the shards rely. It is called only if the metadata allows a yes.
    """
    builder = ShardStatusBuilder.of(snapshot, now)
    everything = evaluate_statuses(snapshot, builder)
    owned = evaluate_statuses(snapshot, builder, node_ids=node_ids).where(
        lambda status: len(_others(status, node_ids)) < len(status.owners)
    )

    reports = find_reports_against_stop(snapshot, node_ids)

    def find_short(lost_ids: Collection[int]) -> ShardStatuses:
        uncounted = {*lost_ids, *reports}
        return owned.where(lambda s: _count_lasting_copies(_others(s, uncounted)) < (min_copies or s.min_copies))

    at_risk = find_short(node_ids)
    reasons = list(_find_doubts(snapshot, alarms))
    if not list_awaited_nodes(snapshot):  # Otherwise that is the cause for every shard.
        reasons += [*_describe_risks(at_risk, node_ids, reports), *_describe_running_pulls(everything, node_ids)]
    if owned and (cut_off := find_cut_off_reporters(snapshot, reports)):
        reasons.append(
            f"{name_nodes(cut_off)} cannot reach many nodes, so any copy may be affected; see `etcdmeta health`"
        )
    warnings = list(_find_warnings(snapshot, owned, node_ids, now)) if owned else []
    unchecked: set[int] = set()
    if check_files is not None and not reasons:
        files = check_files(_find_partners(owned, node_ids).difference(reports))
        at_risk = find_short({*node_ids, *files.doubtful})
        reasons += _describe_doubtful_files(files, _find_partners(at_risk, node_ids))
        unproven = find_short({*node_ids, *files.doubtful, *files.unasked})
        unchecked = _find_partners(unproven, node_ids).intersection(files.unasked)
        warnings += _describe_unchecked_files(files, unchecked)
    unavailable = everything.of_kind(lambda status: not status.ready)
    if elsewhere := unavailable.where(lambda s: len(_others(s, node_ids)) == len(s.owners)):
        warnings.append(f"already unavailable: {pluralize(len(elsewhere), 'other shard')}; see `etcdmeta shard status`")
    unlisted = (each for each in find_restore_troubles(snapshot, now) if each.kind is TroubleKind.UNLISTED_FILES)
    warnings += [f"{trouble.words}; see `etcdmeta cluster files`" for trouble in unlisted]
    needed = [status.min_copies for status, _ in (at_risk or owned).kinds()] or [1]
    return StopCheck(
        ok=not (reasons or at_risk),
        nodes=sorted(node_ids),
        min_copies=min_copies or (max(needed) if at_risk else min(needed)),
        shards=len(owned),
        shards_at_risk=len(at_risk),
        examples=[status.shard_id for status in at_risk[:_MAX_SHARDS_NAMED]],
        reasons=reasons,
        warnings=warnings,
        unchecked_nodes=tuple(sorted(unchecked)),
    )


def describe_absence(snapshot: Snapshot, node_id: int, now: int) -> str:
    """Why a node is not back: it is down, has an impairment, or must catch up or pull. Empty if it is back."""
    capabilities = snapshot.capabilities(node_id)
    if not capabilities.is_up:
        return describe_down(snapshot, node_id)
    if capabilities.impairment:
        return f"n{node_id}: {capabilities.impairment.summary}"
    owned = evaluate_node_shards(snapshot, node_id, now)
    if owned and (awaited := list_awaited_nodes(snapshot)):
        return f"n{node_id} is in doubt until the files of {name_nodes(awaited)} are reported"
    if behind := owned.where(lambda status: any(o.node_id == node_id and o.catching_up for o in status.owners)):
        return f"n{node_id} is catching up at {pluralize(len(behind), 'shard')}"
    pulling = owned.where(lambda status: any(o.node_id == node_id and o.refuses_reads for o in status.owners))
    return f"n{node_id} is in doubt, and must pull {pluralize(len(pulling), 'shard')}" if pulling else ""


def _others(status: ShardStatus, node_ids: Collection[int]) -> list[OwnerDetails]:
    return [owner for owner in status.owners if owner.node_id not in node_ids]


def _find_partners(statuses: ShardStatuses, node_ids: Collection[int]) -> set[int]:
    """The other nodes that serve these shards, or copy one to succeed a leaving owner."""
    others = (owner for status, _ in statuses.counted() for owner in _others(status, node_ids))
    return {owner.node_id for owner in others if owner.serves or owner.condition == OwnerStatus.COPYING}


def _count_lasting_copies(owners: Collection[OwnerDetails]) -> int:
    """A leaving owner can go at any moment. So it counts only together with a successor that is not being stopped.

    An owner that takes no writes does not count, because writes to the shard would fail. Nor does a copy in doubt.
    """
    owners = [owner for owner in owners if owner.capabilities.takes_writes and not owner.is_in_doubt]
    serving = Counter(owner.status for owner in owners if owner.serves)
    successors = sum(owner.condition == OwnerStatus.COPYING for owner in owners)
    return serving[OwnerStatus.ACTIVE] + min(serving[OwnerStatus.LEAVING], successors)


def _find_doubts(snapshot: Snapshot, alarms: Collection[str]) -> Iterator[str]:
    for trouble in find_alarm_troubles(alarms):
        yield f"{trouble.words}, so a node that stops cannot come back; see `etcdmeta health`"
    if awaited := list_awaited_nodes(snapshot):
        yield f"{TroubleKind.FILES_UNREPORTED.wording.format(name_nodes(awaited))}; see `etcdmeta health`"
    elif snapshot.has_unaccepted_restore or snapshot.is_held:
        yield "the steps after a restore are not finished until the cluster is released; see `etcdmeta health`"
    if snapshot.unreadable:
        yield f"{pluralize(len(snapshot.unreadable), 'record')} cannot be decoded; see `etcdmeta shard status`"


def _describe_running_pulls(statuses: ShardStatuses, node_ids: Collection[int]) -> Iterator[str]:
    """After a loss or a restore, an owner lacks the points of a holder that is down, also of one that owns nothing."""

    def list_needed(status: ShardStatus) -> set[int]:
        return {i for owner in status.owners for i in owner.pulls_from if i in owner.record.holders and i in node_ids}

    if pulling := statuses.of_kind(list_needed):
        holders = (node_id for status, _ in pulling.kinds() for node_id in list_needed(status))
        yield (
            f"{pluralize(len(pulling), 'shard')}: after a loss or a restore, an owner must still pull from "
            f"{name_nodes(holders)}; see `etcdmeta shard explain {pulling[0].shard_id}`"
        )


def _describe_risks(at_risk: ShardStatuses, node_ids: Collection[int], reports: Reporters) -> Iterator[str]:
    """One sentence for each cause, with the way out."""
    counts, examples = Counter[str](), dict[str, ShardStatus]()
    for status, number in at_risk.counted():
        others = sorted(_others(status, node_ids), key=lambda owner: owner.node_id)
        cause = ", ".join(filter(None, (_describe_partner(owner, reports) for owner in others)))
        cause = cause or ("too few other nodes have a copy" if others else "no other node has a copy")
        if 0 < _count_lasting_copies(_others(status, {*node_ids, *reports})) < status.min_copies:
            cause += f", so reads would go on, but writes need {status.min_copies} copies"
        counts[cause] += number
        examples.setdefault(cause, status)
    for cause, number in islice(counts.items(), _MAX_CAUSES):
        status = examples[cause]
        stopped = [owner.node_id for owner in status.owners if owner.node_id in node_ids]
        others = _others(status, node_ids)
        if troubled := [owner.node_id for owner in others if owner.impairment or owner.node_id in reports]:
            way_out = f"see `etcdmeta node show {troubled[0]}`"
        elif broken := _find_broken_last_copy(status, node_ids):
            way_out = f"n{broken} cannot be drained now; if a restart mends it, restart it anyway"
        elif status.ready < max(status.wanted, len(status.owners)) or any(
            owner.status == OwnerStatus.LEAVING or owner.is_in_doubt for owner in status.owners
        ):
            way_out = f"see `etcdmeta shard explain {status.shard_id}`"
        elif len(stopped) > 1:
            way_out = "stop fewer nodes at once"
        else:
            way_out = f"keep more replicas, or run `etcdmeta node drain {stopped[0]}`"
        yield f"{pluralize(number, 'shard')}: {cause}; {way_out}"
    if len(counts) > _MAX_CAUSES:
        yield f"and {pluralize(len(counts) - _MAX_CAUSES, 'more cause')}"


def _find_broken_last_copy(status: ShardStatus, node_ids: Collection[int]) -> int:
    """The node among these that has the shard's only complete copy and cannot be a source, or 0."""
    holders = [owner for owner in status.owners if owner.record.has_intact_copy]
    if len(holders) != 1:
        return 0
    (holder,) = holders
    is_broken = holder.impairment is not None and not holder.capabilities.is_source
    return holder.node_id if is_broken and holder.node_id in node_ids else 0


def _describe_partner(owner: OwnerDetails, reports: Reporters) -> str:
    """Empty if nothing is wrong with it."""
    if owner.capabilities.is_unreachable:
        return f"n{owner.node_id} is unreachable"
    if owner.node_id in reports:
        return f"{name_nodes(reports[owner.node_id])} cannot reach n{owner.node_id}"
    if owner.impairment:
        return f"{owner.impairment_summary} on n{owner.node_id}"
    if holders := owner.pulls_from or owner.awaits:
        return f"n{owner.node_id} is in doubt until it has pulled from {name_nodes(holders)}"
    return "" if owner.condition == OwnerStatus.ACTIVE else f"n{owner.node_id} is {owner.condition}"


def _describe_doubtful_files(files: FileFindings, needed_ids: set[int]) -> Iterator[str]:
    if silent := needed_ids & files.silent:
        yield f"no answer from {name_nodes(silent)}; try --wait, or see `etcdmeta node show {min(silent)}`"
    for node_id in sorted(needed_ids.intersection(files.problems))[:_MAX_CAUSES]:
        problem = quote_text(files.problems[node_id])
        yield f"n{node_id} cannot check its files: {problem}; see `etcdmeta node show {node_id}`"


def _describe_unchecked_files(files: FileFindings, unchecked_ids: set[int]) -> Iterator[str]:
    for reason in sorted({files.unasked[node_id] for node_id in unchecked_ids}):
        names = name_nodes(node_id for node_id in unchecked_ids if files.unasked[node_id] == reason)
        yield f"the files on {names} were not checked, and may be lost: {reason}"


def _warn_of_partners(snapshot: Snapshot, partners: Collection[int], now: int) -> Iterator[str]:
    """``partners``: the other serving owners, on which the answer relies."""
    if unreported := [node_id for node_id in partners if snapshot.is_live(node_id) is None]:
        yield f"no agent can be asked on {name_nodes(unreported)}, so it is unknown whether the database runs there"
    if unchecked := [each.node_id for each in map(snapshot.liveness, partners) if each and each.database_unchecked]:
        yield TroubleKind.NO_DATABASE_CHECK.wording.format(name_nodes(unchecked))
    if planned := [node_id for node_id in partners if snapshot.node(node_id).is_in_maintenance(now)]:
        yield f"in maintenance, and counted as running: {name_nodes(planned)}"


def _find_warnings(snapshot: Snapshot, owned: ShardStatuses, node_ids: Collection[int], now: int) -> Iterator[str]:
    partners = {owner.node_id for status, _ in owned.counted() for owner in _others(status, node_ids) if owner.serves}
    yield from _warn_of_partners(snapshot, partners, now)
    if ungated := [node_id for node_id in node_ids if not snapshot.node(node_id).uses_gate]:
        names = name_nodes(ungated)
        yield f"the database on {names} does not use the gate: it must fetch the writes that it misses itself"
    if snapshot.cluster is not None and snapshot.cluster.is_read_only_by_operator:
        yield "the cluster is read-only: missed writes cannot be recorded, so writes to these shards will fail"
    if plans := [plan.id for plan in snapshot.plans() if plan.state == PlanState.RUNNING]:
        yield f"plan {plans[0]} is running, and can change this answer; stop it with `etcdmeta plan pause {plans[0]}`"
