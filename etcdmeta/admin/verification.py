"""Has the nodes compare their copies of shards now, and collects their answers."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping

from etcdmeta.admin.healing_wait import HealingWait
from etcdmeta.admin.maintenance import OnWait
from etcdmeta.admin.operator import Operator
from etcdmeta.admin.pull_wait import PullWait
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.verification import RequestVerification
from etcdmeta.copies.shard_copies import ShardCopies, find_obstacle, read_shards
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.copies.verification_progress import find_progress_period
from etcdmeta.errors import InvalidInput, Refused, WaitTimedOut
from etcdmeta.model.damaged_copies import find_damaged_copies
from etcdmeta.model.files_after_restore_rules import unmerged_files
from etcdmeta.model.moves import describe_down
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.model.verification_record import MAX_REQUESTED_SHARDS, Finding, Verification, VerificationAnswer
from etcdmeta.model.verification_results import find_current_record
from etcdmeta.report.holders import list_shards_with_holders
from etcdmeta.report.verification import Difference, MissedDeletions, VerificationProgress, VerificationResult
from etcdmeta.store import MetaStore
from etcdmeta.store.preparation import before_commit
from etcdmeta.store.reading import require_cluster

PATIENCE_SECONDS = 60.0
_MAX_ROUNDS = 3
"""How often a shard is asked for if its owners keep changing."""
_MAX_DAMAGE_REPORTS = 1000


def verify_shards(
    store: MetaStore,
    shard_ids: Collection[int] | None = None,
    *,
    report: Callable[[VerificationProgress], object] = lambda _progress: None,
    patience: float = PATIENCE_SECONDS,
    timeout: float | None = None,
    on_wait: OnWait | None = None,
) -> VerificationResult:
    """Give each serving owner of these shards, or of all, the rows that any other node has. Writes may continue.

    Returns when no node can do any more; check ``is_complete``. ``report`` gets the progress. A node that makes no
    progress for ``patience`` seconds counts as one that does not answer. If many nodes verify at once, they
    report less often, and that delay is added.

    It waits for a damaged copy while its healing advances, with the same patience, and then verifies the shard again.
    ``on_wait`` is called with a sentence that names these copies.

    Raises `InvalidInput`, `ShardNotFound`, `ReadOnly`, `Refused` if the cluster is restored meanwhile, and
    `WaitTimedOut` after ``timeout`` seconds. The nodes then finish what they were asked for.
    """
    _check_arguments(shard_ids, patience)
    operator = Operator(store, timeout)
    with before_commit():
        snapshot = require_cluster(store, store.read_consistent(timeout))
    return verify_in_rounds(
        operator,
        snapshot,
        shard_ids,
        read_after_round=store.read_consistent,
        report=report,
        patience=patience,
        on_wait=on_wait,
    )


def verify_in_rounds(
    operator: Operator,
    snapshot: Snapshot,
    shard_ids: Collection[int] | None,
    *,
    read_after_round: Callable[[], Snapshot],
    report: Callable[[VerificationProgress], object],
    patience: float = PATIENCE_SECONDS,
    on_wait: OnWait | None = None,
) -> VerificationResult:
    """Verifies shards like `verify_shards`, beginning with the owners that the consistent ``snapshot`` shows.

    A shard gets another round if its owners have changed during the last one, as they do when a copy heals.
    ``read_after_round`` returns the consistent snapshot that decides this, and may first wait for other copies.
    """
    for shard_id in shard_ids or ():
        snapshot.row_of_shard(shard_id)
    healings = HealingWait(operator, on_wait)
    run = _Run(operator, snapshot, patience, report, healings)
    shards = _read_selected(snapshot, shard_ids)
    selected = set(shards if shard_ids is None else shard_ids)
    deleted = selected.difference(shards)
    problems: dict[int, str] = {}
    repeated: set[int] = set()
    for _ in range(_MAX_ROUNDS):
        failures = run.ask_all(snapshot, shards)
        snapshot = read_after_round()
        run.require_same_epoch(snapshot)
        current = _read_selected(snapshot, shards)
        deleted |= shards.keys() - current.keys()
        changed = {i: shard for i, shard in current.items() if shard.intact_attempts() != shards[i].intact_attempts()}
        # An answer about damage may come from an intact node, and need not say whose copy it means.
        failures |= healings.describe_damage(snapshot, current)
        for shard_id in current.keys() - changed.keys():
            if problem := failures.get(shard_id) or _describe_running_copy(current[shard_id]):
                problems[shard_id] = problem
        shards = changed
        repeated.update(changed)
        if not shards:
            break
    problems.update(dict.fromkeys(shards, "the owners kept changing during the comparison"))
    remaining = selected - deleted
    problems = _describe_awaited_holders(snapshot, remaining) | _describe_unmerged_files(snapshot, remaining) | problems
    verified = sorted(selected.difference(problems, deleted))
    if shard_ids is not None:  # otherwise retention could make any long run incomplete
        problems.update(dict.fromkeys(deleted, "the shard was deleted"))
    findings = run.list_findings(snapshot)
    differences = _list_differences(findings)
    warnings = run.list_warnings(differences)
    differences = [each for each in differences if each.shard_id in selected]
    missed = [each for each in _list_missed_deletions(findings) if each.shard_id in selected]
    damage = run.find_damage(repeated.intersection(verified))
    warnings += [_describe_damage(node_id, damaged) for node_id, damaged in damage.items()]
    healed = sorted(set().union(*damage.values()))
    healed_nodes = _find_healed_nodes(snapshot, damage)
    problems = dict(sorted(problems.items()))
    return VerificationResult(verified, problems, differences, warnings, healed, missed, healed_nodes)


def _find_healed_nodes(snapshot: Snapshot, damage: Mapping[int, Collection[int]]) -> dict[int, list[int]]:
    """By shard id, the nodes whose copies were damaged and serve again. A copy that was replaced has not healed."""
    healed: dict[int, list[int]] = {}
    for node_id, shard_ids in damage.items():
        for shard in filter(None, map(snapshot.find_shard, shard_ids)):
            if any(owner.node_id == node_id for owner in shard.intact_owners()):
                healed.setdefault(shard.id, []).append(node_id)
    return healed


def _list_differences(findings: Collection[tuple[int, Finding]]) -> list[Difference]:
    return sorted(
        Difference(each.shard_id, each.node_id, source, each.sent_rows, each.withheld_rows)
        for source, each in findings
        if each.sent_rows or each.withheld_rows
    )


def _list_missed_deletions(findings: Collection[tuple[int, Finding]]) -> list[MissedDeletions]:
    return sorted(
        MissedDeletions(each.shard_id, each.node_id, source, each.sent_tombstones)
        for source, each in findings
        if each.sent_tombstones
    )


def _describe_awaited_holders(snapshot: Snapshot, shard_ids: set[int]) -> dict[int, str]:
    """Returns a problem for each shard whose owners may agree, and all lack the points of a holder.

    The snapshot must be from after the comparison, because a holder that pushes ends the pull from it.
    """
    pulls = PullWait([shard.id for shard in list_shards_with_holders(snapshot) if shard.id in shard_ids])
    problems = pulls.find_problems(snapshot)
    return {i: f"points may be missing after {_name_cause(snapshot, i)}: {text}" for i, text in problems.items()}


def _name_cause(snapshot: Snapshot, shard_id: int) -> str:
    return "a restore" if snapshot.shard(shard_id).restore_doubt else "a loss"


def _describe_unmerged_files(snapshot: Snapshot, shard_ids: set[int]) -> dict[int, str]:
    """Returns a problem for each shard that has kept files from which its owners have not pulled.

    Kept files are not pushed. So the owners can agree with each other, and all lack the points of these files.
    """
    return {
        shard_id: f"node {node_id} keeps files from before the restore that are not merged; "
        "see `etcdmeta cluster files`"
        for node_id, unmerged in unmerged_files(snapshot).items()
        for shard_id in unmerged & shard_ids
    }


def _describe_damage(node_id: int, shard_ids: Collection[int]) -> str:
    return (
        f"n{node_id} had a damaged copy of shard {list_some(sorted(shard_ids))}: check its disk, "
        f"and see `etcdmeta shard explain {min(shard_ids)}`"
    )


def _check_arguments(shard_ids: object, patience: object) -> None:
    is_list = isinstance(shard_ids, Collection) and all(type(each) is int for each in shard_ids)
    if shard_ids is not None and (not is_list or isinstance(shard_ids, str | bytes)):
        shown = repr(shard_ids)[:100]
        raise InvalidInput(f"invalid shards: {shown}", value=shown, rule="a list of ids, or None for all")
    if not (isinstance(patience, int | float) and patience > 0):
        raise InvalidInput(f"invalid patience: {patience!r}", value=repr(patience), rule="seconds, more than 0")


def _describe_running_copy(shard: ShardCopies) -> str:
    copy = shard.find_running_copy()
    return "" if copy is None else f"node {copy.node_id} is still copying the shard"


def _read_selected(snapshot: Snapshot, shard_ids: Collection[int] | None) -> dict[int, ShardCopies]:
    """These shards or all, without those that are deleted."""
    tables = snapshot.tables
    wanted = None if shard_ids is None else set(shard_ids)
    group_ids = tables.groups if wanted is None else {tables.shards.get(shard_id, 0) for shard_id in wanted}
    found = {}
    for row in filter(None, map(tables.groups.get, group_ids)):
        _, _, _, database_id, policy_id = row
        if tables.policy(database_id, policy_id) is not None:
            found.update({shard.id: shard for shard in read_shards(row) if wanted is None or shard.id in wanted})
    return found


class _Run:
    """One call of `verify_shards`. It has several rounds if owners change."""

    def __init__(
        self,
        operator: Operator,
        start: Snapshot,
        patience: float,
        report: Callable[[VerificationProgress], object],
        healings: HealingWait,
    ) -> None:
        self._operator = operator
        self._healings = healings
        self._start = start
        self._patience = patience
        self._report_delay = 0.0
        """How much later than usual a node may report. It never shrinks, because the nodes look only now and then."""
        self._report = report
        self._inquiries: list[_Inquiry] = []
        self._unshared_leftovers: defaultdict[tuple[int, str], set[int]] = defaultdict(set)

    def ask_all(self, snapshot: Snapshot, shards: Mapping[int, ShardCopies]) -> dict[int, str]:
        """Returns why some of the shards are not verified. It also waits for their damaged copies to heal."""
        for shard_ids in self._unshared_leftovers.values():
            shard_ids.difference_update(shards)  # Only the last round of a shard counts.
        snapshot = self._healings.wait_for_pulls(snapshot, shards.values(), self._patience)
        obstacles = {i: obstacle for i, shard in shards.items() if (obstacle := find_obstacle(snapshot, shard))}
        holders = _find_holders(snapshot, {i: shard for i, shard in shards.items() if i not in obstacles})
        inquiries = [_Inquiry(self._operator, node_id, ids) for node_id, ids in sorted(holders.items())]
        self._inquiries += inquiries
        self._wait_for_answers()
        failed = {shard_id: shards[shard_id] for inquiry in inquiries for shard_id in inquiry.failed_shards}
        self._healings.wait_for_reports(failed, self._patience)
        self._healings.wait_for_healings(shards, self._patience + self._report_delay)
        reasons: defaultdict[int, list[str]] = defaultdict(list)
        for inquiry in inquiries:
            for shard_id, problem in inquiry.problems.items():
                if shards[shard_id].copy_of(inquiry.node_id) is None:
                    self._unshared_leftovers[inquiry.node_id, problem].add(shard_id)
                else:
                    reasons[shard_id].append(problem)
        return obstacles | {shard_id: "; ".join(texts) for shard_id, texts in reasons.items()}

    def _wait_for_answers(self) -> None:
        shown = None
        for snapshot in self._operator.watch_snapshots():
            self.require_same_epoch(snapshot)
            period = find_progress_period(snapshot, DEFAULT_TIMES.progress)
            self._report_delay = max(self._report_delay, math.ceil(period - DEFAULT_TIMES.progress))
            for inquiry in self._inquiries:
                inquiry.advance(snapshot, self._patience + self._report_delay)
            if (progress := self._sum_progress()) != shown:
                self._report(progress)
                shown = progress
            if all(inquiry.has_ended for inquiry in self._inquiries):
                return
        progress = self._sum_progress()
        raise WaitTimedOut(
            f"only {progress.done:,} of {pluralize(progress.total, 'copy', 'copies')} were compared in time",
            remedy="use a longer timeout; the nodes continue, and `etcdmeta history` shows what they find",
        )

    def _sum_progress(self) -> VerificationProgress:
        parts = [inquiry.progress() for inquiry in self._inquiries]
        return VerificationProgress(
            done=sum(part.done for part in parts),
            total=sum(part.total for part in parts),
            compared_rows=sum(part.compared_rows for part in parts),
        )

    def find_damage(self, shard_ids: set[int]) -> dict[int, set[int]]:
        """By node id, those of these shards whose copies were damaged during the run.

        Such a copy can heal before its shard is compared again. Then only the history shows that its disk has failed.
        """
        if not shard_ids:
            return {}
        damaged: defaultdict[int, set[int]] = defaultdict(set)
        for found in find_damaged_copies(self._start):
            damaged[found.owner.node_id].update(found.shard_ids)
        for entry in self._operator.store.history(commands=[ReportDamage.NAME], limit=_MAX_DAMAGE_REPORTS):
            if entry.revision > self._start.revision and not entry.void:
                damaged[entry.node_id].add(entry.shard_id)
        return {node_id: ids & shard_ids for node_id, ids in sorted(damaged.items()) if ids & shard_ids}

    def require_same_epoch(self, snapshot: Snapshot) -> None:
        if snapshot.position.epoch != self._start.position.epoch:
            raise Refused(
                "the cluster was restored during the verification",
                remedy="run `etcdmeta shard verify` again when the cluster is released",
            )

    def list_findings(self, snapshot: Snapshot) -> set[tuple[int, Finding]]:
        """Returns each finding with the id of the node that has made it.

        That includes what nodes have sent in the background meanwhile, because their answers cannot have it.
        """
        earlier = set(_list_recorded_differences(self._start))
        found = set(_list_recorded_differences(snapshot)) - earlier
        found.update((inquiry.node_id, each) for inquiry in self._inquiries for each in inquiry.findings())
        return found

    def list_warnings(self, differences: list[Difference]) -> list[str]:
        warnings = [
            f"the leftover files of node {node_id} are not verified (shard {list_some(sorted(ids))}): {problem}"
            for (node_id, problem), ids in self._unshared_leftovers.items()
            if ids
        ]
        sent = sum(inquiry.count_sent_rows() for inquiry in self._inquiries)
        if (unlisted := sent - sum(difference.sent_rows for difference in differences)) > 0:
            warnings.append(f"{pluralize(unlisted, 'more missing row')} were sent; `etcdmeta history` says where")
        return warnings


def _find_holders(snapshot: Snapshot, shards: Mapping[int, ShardCopies]) -> dict[int, set[int]]:
    """By node id, the shards of which it may have rows: as an owner of any status, or in leftover files."""
    holders: defaultdict[int, set[int]] = defaultdict(set)
    for shard in shards.values():
        for copy in shard.copies:
            holders[copy.node_id].add(shard.id)
    for leftovers in filter(None, (snapshot.leftovers(node.id) for node in snapshot.nodes())):
        listed = {shard_id for batch in leftovers.batches for shard_id in batch.shards if shard_id in shards}
        if wanted := listed.difference(leftovers.discarded):
            holders[leftovers.node_id] |= wanted
    return holders


def _list_recorded_differences(snapshot: Snapshot) -> Iterator[tuple[int, Finding]]:
    for record in filter(None, (find_current_record(snapshot, node.id) for node in snapshot.nodes())):
        yield from ((record.node_id, finding) for finding in record.findings if finding.is_repair)


class _Inquiry:
    """The requests to one node, one after the other, and its answers."""

    def __init__(self, operator: Operator, node_id: int, shard_ids: Collection[int]) -> None:
        self.node_id = node_id
        self.problems: dict[int, str] = {}
        """Why the node has not shared a shard."""
        self.failed_shards: set[int] = set()
        """Those of the ``problems`` that the node has tried to share."""
        self._operator = operator
        self._total = len(shard_ids)
        self._unasked = sorted(shard_ids)
        self._awaited: set[int] = set()
        self._request = 0
        self._order: tuple[int, ...] = ()
        """All shards of that request. It may be that of another caller."""
        self._answers: dict[int, VerificationAnswer] = {}
        """The latest one for each request."""
        self._heard_at = math.inf

    @property
    def has_ended(self) -> bool:
        return not (self._unasked or self._awaited)

    def progress(self) -> VerificationProgress:
        done = self._total - len(self._unasked) - len(self._awaited)
        return VerificationProgress(done, self._total, sum(each.compared_rows for each in self._answers.values()))

    def findings(self) -> list[Finding]:
        return [finding for answer in self._answers.values() for finding in answer.findings]

    def count_sent_rows(self) -> int:
        """Also those for which the answers had no room among their findings."""
        return sum(answer.sent_rows for answer in self._answers.values())

    def advance(self, snapshot: Snapshot, patience: float) -> None:
        """Takes what the node has answered, and then asks for more, keeps waiting, or gives up."""
        record = snapshot.verification(self.node_id)
        if record is not None and self._awaited:
            self._take_answer(record)
            if record.request > self._request:
                self._follow_newer_request(record)
                self._take_answer(record)
        if self.has_ended:
            return
        if snapshot.is_live(self.node_id) is False:
            self._give_up(describe_down(snapshot, self.node_id))
        elif not can_push(snapshot, self.node_id):
            self._give_up(f"node {self.node_id} cannot compare rows: it is a ShardServer, or lacks `share`")
        elif not self._awaited:
            self._ask()
        elif time.monotonic() - self._heard_at >= patience:
            self._give_up(f"node {self.node_id} has not answered for {patience:g} s")

    def _ask(self) -> None:
        self._order, self._unasked = tuple(self._unasked[:MAX_REQUESTED_SHARDS]), self._unasked[MAX_REQUESTED_SHARDS:]
        outcome = self._operator.store.execute(RequestVerification(node_id=self.node_id, shard_ids=self._order))
        self._request, self._awaited = outcome.result["request"], set(self._order)
        self._heard_at = time.monotonic()

    def _take_answer(self, record: Verification) -> None:
        answer = record.answer
        if answer is None or answer.request != self._request or answer == self._answers.get(answer.request):
            return
        self._answers[answer.request], self._heard_at = answer, time.monotonic()
        reasons = {finding.shard_id: finding.problem for finding in answer.findings if finding.problem}
        for shard_id in self._awaited.intersection(answer.failed_shards):
            reason = reasons.get(shard_id) or f"`etcdmeta shard verify {shard_id}` shows why it failed"
            self.problems[shard_id] = f"node {self.node_id} could not verify it: {reason}"
            self.failed_shards.add(shard_id)
        self._awaited.difference_update(self._order[: answer.done])

    def _follow_newer_request(self, record: Verification) -> None:
        """Another caller has replaced the request. The answer to it counts for the shards that both have named."""
        self._request, self._order = record.request, record.requested_shards
        replaced = f"another request to node {self.node_id} has replaced this one"
        if not self._awaited.issubset(self._order):
            # Asking again would replace the other request in turn.
            self.problems.update(dict.fromkeys([*self._awaited.difference(self._order), *self._unasked], replaced))
            self._awaited.intersection_update(self._order)
            self._unasked = []

    def _give_up(self, problem: str) -> None:
        self.problems.update(dict.fromkeys([*self._awaited, *self._unasked], problem))
        self._awaited, self._unasked = set(), []
