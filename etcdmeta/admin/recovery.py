"""Backs up, restores and recovers the metadata. These operations need a store that is connected to etcd itself."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from operator import or_
from pathlib import Path
from typing import IO

from etcdmeta.admin.hints import names_cluster
from etcdmeta.admin.operator import ASK_SECONDS, AgentTls, Operator
from etcdmeta.backup.create import READ_TIMEOUT, require_etcd_access, write_backup
from etcdmeta.backup.expired import find_expired
from etcdmeta.backup.file import Backup, read_backup_file
from etcdmeta.backup.other_etcd import EtcdComparison, compare_etcds, find_move_refusal, select_cluster
from etcdmeta.backup.recover import RecoveryPlan, RecoveryResult, explain_missing_access, plan_recovery, recover_cluster
from etcdmeta.backup.restore import RestoreResult, check_restorable, count_skipped_ids, restore_backup
from etcdmeta.backup.sources import (
    FOLLOW_TIMEOUT,
    RecoverySource,
    ask_agents,
    list_refusals,
    read_source,
    wait_for_agents,
)
from etcdmeta.cache.metadata import load_snapshot
from etcdmeta.errors import AccessRefused, Refused
from etcdmeta.model.epochs import ClusterState, KnownHistory, describe_id_margin
from etcdmeta.model.names import pluralize
from etcdmeta.model.other_etcd import MOVE_STEPS
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.report.hold_notices import warn_of_undone_deletions
from etcdmeta.seconds import check_seconds
from etcdmeta.store import MetaStore
from etcdmeta.store.agent_status import combine_refusals

_GIVE_UP_OTHER_ETCD = "to give up the other etcd and its changes instead, stop it"


def backup(store: MetaStore, file: str | Path, *, overwrite: bool = False, timeout: float | None = None) -> Backup:
    """Write a backup that only the file's owner can read. Raises `Refused` if the file exists, unless ``overwrite``."""
    return write_backup(store, Path(file), now=time.time_ns(), overwrite=overwrite, timeout=timeout)


@dataclass(frozen=True, slots=True)
class AskedAgents:
    """What the agents of the cluster have answered before a restore.

    ``elsewhere``: the addresses of those that still run on another etcd, from which the cluster is being moved.
    """

    store: MetaStore = field(repr=False)
    answers: Sequence[RecoverySource]
    tls: AgentTls
    elsewhere: Sequence[str] = ()

    @property
    def snapshots(self) -> list[Snapshot]:
        return [state.snapshot for state in {answer.state for answer in self.answers} if state]

    def wait(self, generation: int, *, timeout: float = FOLLOW_TIMEOUT) -> list[str]:
        """Wait until those that have answered follow the restored cluster. Returns the addresses of the late ones.

        It does not wait for those ``elsewhere``, which need new endpoints first.
        """
        check_seconds(timeout)
        addresses = [answer.name for answer in self.answers if answer.generation and answer.name not in self.elsewhere]
        store = self.store
        return wait_for_agents(
            store.strategy,
            store.keyspace,
            addresses,
            generation,
            timeout=timeout,
            tokens=store.internal.tokens,
            **self.tls._asdict(),
        )


@dataclass(frozen=True, slots=True)
class Recovery:
    """A recovery that was worked out but not begun. ``plan.sources`` says what each agent and file has.

    ``move_refusal``: as in `Restore`.
    """

    store: MetaStore = field(repr=False)
    plan: RecoveryPlan
    agents: AskedAgents
    move_refusal: Refused | AccessRefused | None = None

    def review(self) -> tuple[str, list[str]]:
        """Return what will be recovered, and warnings. Raises `Refused` if nothing can or need be.

        Raises `AccessRefused` if an agent has refused to send its metadata, unless a source was chosen.
        """
        plan = self.plan
        if plan.refusal is not None:
            raise plan.refusal
        warnings = [*_warn_of_refusal(self.move_refusal, "recovery"), *_list_warnings(plan)]
        return self.describe(plan.skipped_ids), warnings

    def describe(self, skipped_ids: int) -> str:
        """Return what is recovered. ``skipped_ids``: those of the plan, or of the result."""
        plan = self.plan
        assert plan.chosen is not None
        what = f"generation {plan.chosen.generation} from {plan.chosen.name}"
        if plan.replaced is not None:
            what += f", in place of generation {plan.replaced.generation} in etcd"
        return f"{what}; {describe_id_margin(skipped_ids)}"

    @names_cluster
    def run(
        self, save_to: str | Path, *, on_progress: Callable[[int, int], None] = lambda _done, _total: None
    ) -> RecoveryResult:
        """Back up what etcd has to the directory ``save_to``, and replace it. The cluster is held afterwards.

        ``on_progress`` gets the number of written records, and of all. After an interruption, prepare it again.
        Raises `Refused` like `review`, if there is a ``move_refusal``, and if etcd has changed meanwhile.
        """
        if self.move_refusal is not None:
            raise self.move_refusal
        store, replaced = self.store, self.plan.replaced
        with store.internal.expecting_recovery(None if replaced is None else replaced.cluster.epoch):
            return recover_cluster(
                store.strategy,
                store.keyspace,
                self.plan,
                save_to=Path(save_to),
                actor=store.actor,
                now=time.time_ns(),
                report=on_progress,
            )


def prepare_recovery(
    store: MetaStore,
    *files: str | Path,
    agents: Sequence[str] = (),
    tls: AgentTls | None = None,
    choose: str | None = None,
    old_passwords: bool = False,
    id_margin: int | None = None,
    timeout: float | None = None,
) -> Recovery:
    """Find the newest metadata among agents and ``files``: backups, and files of agents. Changes nothing.

    It asks the ``agents`` at these addresses, and all that etcd or any source knows. ``choose``: the source to take
    instead of the newest. ``old_passwords``: also take passwords that may have been changed since their backup.
    ``id_margin``: how many ids to skip; by default, that grows with the time since the last change.
    """
    operator = Operator(store, timeout)
    require_etcd_access(store.strategy)
    sources = [read_source(Path(file), store.cluster_name) for file in files]
    asked = _ask_agents(operator, agents, tls or AgentTls(), sources)
    plan = plan_recovery(
        store.strategy,
        store.keyspace,
        [*asked.answers, *sources],
        choose=choose,
        old_passwords=old_passwords,
        id_margin=id_margin,
        timeout=operator.seconds_left(),
    )
    if plan.chosen is None or plan.chosen.state is None:
        return Recovery(store, plan, asked)
    chosen = ClusterState(plan.chosen.state.cluster, plan.chosen.state.generation)
    found = _compare_etcds(operator, asked, [address for source in sources for address in source.agents])
    others = select_cluster(found.others, chosen.cluster.cluster_id)
    refusal = find_move_refusal(others, chosen, plan.chosen.name, [_GIVE_UP_OTHER_ETCD])
    asked = replace(asked, elsewhere=list(others))
    refusals = {**list_refusals(asked.answers), **found.refusals}
    if refusals and choose is None:
        return Recovery(store, plan, asked, refusal or explain_missing_access(refusals))
    plan = replace(plan, warnings=[*plan.warnings, *_warn_of_missing_access(refusals)])
    return Recovery(store, plan, asked, refusal)


@dataclass(frozen=True, slots=True)
class Restore:
    """A restore that was checked but not begun. ``resumed_from``: how many records an interrupted one has written.

    ``id_margin``: the given one. ``skipped_ids``: as in `RestoreResult`, if the restore begins at once.

    ``move_refusal``: the error that `run` raises, because the cluster still runs on another etcd, or because an agent
    refuses to say whether it does. Until then it is only a warning, so that a backup can be checked beside the running
    cluster. ``is_move``: the cluster is read-only on another etcd, and the backup has all its changes.
    """

    store: MetaStore = field(repr=False)
    file: Path
    backup: Backup = field(repr=False)
    agents: AskedAgents
    id_margin: int | None
    skipped_ids: int
    resumed_from: int
    warnings: Sequence[str]
    move_refusal: Refused | AccessRefused | None = None
    is_move: bool = False

    def review(self) -> tuple[str, list[str]]:
        """Return what will be restored, and warnings, such as that the agents have newer metadata."""
        header, count = self.backup.header, len(self.backup.records)
        source = (
            f"generation {header.generation} of cluster {header.cluster_id} ({header.cluster}, taken "
            f"{format_time(header.created_at)}): {pluralize(count, 'record')}"
        )
        return source, [*_warn_of_refusal(self.move_refusal, "restore"), *self.warnings]

    @names_cluster
    def run(self, *, on_progress: Callable[[int, int], None] = lambda _done, _total: None) -> RestoreResult:
        """Write the backup to etcd. The cluster is held afterwards. ``on_progress``: as in `Recovery.run`.

        Raises `Refused` if the cluster still runs on another etcd, unless it is read-only there and the backup has all
        its changes. Raises `AccessRefused` if an agent refuses to say which etcd it uses.
        """
        if self.move_refusal is not None:
            raise self.move_refusal
        store = self.store
        return restore_backup(
            store.strategy,
            store.keyspace,
            self.backup,
            source=str(self.file),
            actor=store.actor,
            now=time.time_ns(),
            report=on_progress,
            id_margin=self.id_margin,
            known=self.agents.snapshots,
            is_move=self.is_move,
        )


def prepare_restore(
    store: MetaStore,
    file: str | Path,
    *,
    agents: Sequence[str] = (),
    tls: AgentTls | None = None,
    keep_expired: bool = False,
    id_margin: int | None = None,
    timeout: float | None = None,
    stream: IO[bytes] | None = None,
) -> Restore:
    """Check that a backup can be restored under the store's name, and ask agents for the ids in use. Changes nothing.

    ``keep_expired``: policies with expired shard groups keep their data forever, and each max size is turned off.
    ``id_margin``: how many ids to skip; by default, that grows with the age of the backup.
    ``stream``: has the backup; ``file`` is then only its name in the history.
    Raises `InvalidInput` if the file is damaged, and `PrefixNotEmpty` if there is a cluster.
    """
    operator = Operator(store, timeout)
    require_etcd_access(store.strategy)
    content = read_backup_file(Path(file), stream)
    snapshot = load_snapshot(content.records)
    expired, unlimited_policies = find_expired(snapshot, keep=keep_expired)
    if unlimited_policies:
        content = content.with_policies(unlimited_policies)
    asked = _ask_agents(operator, agents, tls or AgentTls())
    deadline = store.internal.deadline(READ_TIMEOUT if timeout is None else operator.seconds_left())
    target = check_restorable(store.strategy, store.keyspace, content, deadline, asked.snapshots)
    known = reduce(or_, map(KnownHistory.of, asked.snapshots), target.known)
    skipped_ids = count_skipped_ids(content, snapshot, known, id_margin)
    warnings = [expired] if expired else []
    warnings += warn_of_undone_deletions(snapshot)
    refusal: Refused | AccessRefused | None = None
    refusals, is_move = list_refusals(asked.answers), False
    if content.header.cluster == store.cluster_name and snapshot.cluster is not None:
        found = _compare_etcds(operator, asked, content.header.agents)
        others = select_cluster(found.others, snapshot.cluster.cluster_id)
        saved = ClusterState(snapshot.cluster, content.header.generation)
        other_ways = ["to try the backup, choose another name with --cluster", _GIVE_UP_OTHER_ETCD]
        refusal = find_move_refusal(others, saved, "the backup", other_ways)
        is_move = bool(others) and not any(other.cluster.announced_restore for other in others.values())
        asked = replace(asked, elsewhere=list(others))
        if found.refusals:
            refusal = refusal or _explain_unchecked_restore(found.refusals)
            refusals = {address: error for address, error in refusals.items() if address not in found.refusals}
        elif content.header.agents and not found.has_answer and not snapshot.cluster.read_only:
            warnings.append(f"no agent says which etcd it uses; if the old etcd still runs, follow {MOVE_STEPS}")
    warnings += _warn_of_missing_access(refusals)
    if (newest := max((answer.generation or 0 for answer in asked.answers), default=0)) > content.header.generation:
        warnings.append(
            f"the agents have generation {newest}, and this gives up all changes after generation "
            f"{content.header.generation}; to keep them, see `etcdmeta cluster recover --dry-run`"
        )
    resumed_from = target.marker.done if target.marker else 0
    is_move = is_move and refusal is None
    return Restore(store, Path(file), content, asked, id_margin, skipped_ids, resumed_from, warnings, refusal, is_move)


def _ask_agents(
    operator: Operator, addresses: Sequence[str], tls: AgentTls, files: Sequence[RecoverySource] = ()
) -> AskedAgents:
    if isinstance(addresses, str):
        addresses = [addresses]
    store, timeout = operator.store, operator.at_most(ASK_SECONDS * 4) / 4  # leaves time for the rest
    answers = ask_agents(
        store.strategy,
        store.keyspace,
        addresses,
        timeout=timeout,
        files=files,
        tokens=store.internal.tokens,
        **tls._asdict(),
    )
    return AskedAgents(store, answers, tls)


def _compare_etcds(operator: Operator, asked: AskedAgents, more: Sequence[str]) -> EtcdComparison:
    """Reads the cluster through the agents that have answered, and through those at ``more`` addresses."""
    from etcdmeta.consensus.agent import AgentStrategy  # imports gRPC, which takes long

    silent = {answer.name for answer in asked.answers if not answer.generation and answer.refusal is None}
    addresses = [*(answer.name for answer in asked.answers), *more]
    store, tls = operator.store, asked.tls
    connect = {
        address: partial(AgentStrategy, address, ca=tls.ca, cert=tls.cert, key=tls.key, tokens=store.internal.tokens)
        for address in addresses
        if address not in silent
    }
    if not connect:
        return EtcdComparison(None, {}, has_answer=False, refusals={})
    return compare_etcds(store.strategy, store.keyspace, connect, timeout=operator.at_most(ASK_SECONDS * 4) / 4)


def _explain_unchecked_restore(refusals: Mapping[str, AccessRefused]) -> AccessRefused:
    error = combine_refusals(refusals)
    error.rule = "a restore asks the agents which ids are in use, and whether they still run on another etcd"
    error.remedy = "; ".join(filter(None, (error.remedy, "to try the backup, choose another name with --cluster")))
    return error


def _warn_of_missing_access(refusals: Mapping[str, AccessRefused]) -> list[str]:
    return [f"newer changes, ids and nodes may be missed: {combine_refusals(refusals)}"] if refusals else []


def _warn_of_refusal(refusal: Refused | AccessRefused | None, operation: str) -> list[str]:
    return [] if refusal is None else [f"the real {operation} would be refused: {refusal}"]


def _list_warnings(plan: RecoveryPlan) -> list[str]:
    warnings = list(plan.warnings)
    if silent := [source.name for source, _ in plan.sources if source.generation is None and source.refusal is None]:
        warnings.append(
            f"no metadata from {pluralize(len(silent), 'source')}, which may be newer: {', '.join(silent)}; "
            "for an agent that is stopped, add the file picture.cache from its data directory to this command"
        )
    if plan.need_password:
        names = ", ".join(map(repr, plan.need_password))
        warnings.append(f"these users need a new password (`etcdmeta user passwd --help`): {names}")
    if plan.have_old_password:
        names = ", ".join(map(repr, plan.have_old_password))
        warnings.append(f"--old-passwords takes the backup's password, which may have been changed since, for: {names}")
    return warnings
