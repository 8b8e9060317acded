"""Recovers a cluster under its own name, from the newest state that its agents or their files hold.

`plan_recovery` compares the sources (`etcdmeta.backup.sources`) with each other and with etcd, and makes a backup in
memory of the newest. `recover_cluster` saves what etcd has, deletes it, and restores that backup.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

from etcdmeta.backup.create import READ_TIMEOUT, create_output_file, encode_cluster
from etcdmeta.backup.file import Backup, parse_backup
from etcdmeta.backup.restore import KEYS_WRITTEN_LAST, begin_recovery, check_schema, count_skipped_ids, restore_backup
from etcdmeta.backup.sources import RecoverySource, SavedState, list_refusals, read_source
from etcdmeta.backup.target import RestoreTarget
from etcdmeta.consensus.base import Strategy
from etcdmeta.errors import AccessRefused, Fenced, InvalidInput, NotFound, Refused
from etcdmeta.model.epochs import KnownHistory, check_id_margin
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.times import format_time
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import KeyValue
from etcdmeta.store.agent_status import combine_refusals

ETCD: Final = "etcd"
"""The name of the source that has etcd's own state."""
_MAX_ATTEMPTS: Final = 10
"""To begin a recovery, while agents announce the restore."""


class SourceVerdict(StrEnum):
    """What a source has, compared with the others."""

    CHOSEN = "chosen"
    NEWEST = "newest"
    OLDER = "older"
    FORKED = "forked"
    """It is the newest of one history, and there are several."""
    GIVEN_UP = "given up"
    """An earlier restore gave up its last changes."""
    OTHER_CLUSTER = "other cluster"
    NO_ANSWER = "no answer"
    NO_ACCESS = "no access"
    """The agent runs, but has refused the caller."""


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """What a recovery would do. It has either a ``refusal``, or a ``chosen`` source and the ``backup`` made of it.

    - ``sources``: all that were given, etcd, and the nodes that were not asked.
    - ``replaced``: what etcd has now; None if it has nothing that must be backed up.
    - ``id_margin``: the given one. ``skipped_ids``: as in `RecoveryResult`, if the recovery begins at once.
    - ``need_password``: the users who get no password. ``have_old_password``: those of them for whom
      ``old_passwords`` would find one.
    """

    sources: Sequence[tuple[RecoverySource, SourceVerdict]]
    refusal: Refused | AccessRefused | None = None
    chosen: RecoverySource | None = None
    backup: Backup | None = field(default=None, repr=False)
    replaced: SavedState | None = None
    known: KnownHistory = field(default_factory=KnownHistory)
    id_margin: int | None = None
    skipped_ids: int = 0
    need_password: Sequence[str] = ()
    have_old_password: Sequence[str] = ()
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """``generation``: the first one of the recovered cluster. ``saved``: the backup of what etcd had, if anything.

    ``skipped_ids``: how many of each kind, at least, above the known ones.
    """

    generation: int
    operation_id: str
    saved: Path | None
    skipped_ids: int = 0


def plan_recovery(
    strategy: Strategy,
    keyspace: Keyspace,
    sources: Sequence[RecoverySource],
    *,
    choose: str | None = None,
    old_passwords: bool = False,
    id_margin: int | None = None,
    timeout: float | None = None,
) -> RecoveryPlan:
    """Reads etcd and decides what to restore. Changes nothing.

    ``choose``: the name of the source to restore, instead of the newest. Without it, no agent may have refused the
    caller. ``old_passwords``: also takes password hashes that are older than the restored state, and so may have been
    changed since. ``id_margin``: see `restore_backup`; the age is that of the last change.
    Raises `NotFound` if the chosen source has no state, `InvalidInput`, `SchemaTooNew` and `Unavailable`.
    """
    check_id_margin(id_margin)
    target = RestoreTarget.read(strategy, keyspace, time.monotonic() + (READ_TIMEOUT if timeout is None else timeout))

    # Compare all sources, and find the one state to restore, or the reason to refuse.
    stored = _read_stored_state(target)
    sources = _add_own_sources(sources, target, stored, keyspace)
    states = _list_states(sources)
    newest = _find_newest(states, stored)
    sources += _list_unasked_nodes(sources, newest)
    candidates = newest if choose is None else [_find_state(sources, choose)]
    if choose is None and (refusals := list_refusals(sources)):
        return RecoveryPlan(_judge_sources(sources, newest, candidates), explain_missing_access(refusals))
    if (refusal := _find_refusal(candidates, stored, keyspace)) is not None:
        return RecoveryPlan(_judge_sources(sources, newest, candidates), refusal)
    (state,) = candidates
    chosen = _find_source(sources, state, choose)

    # Find out what the recovery replaces in etcd, and how far the cluster had come.
    replaced = stored or _read_remains(target, state)
    related = _select_same_cluster([*states, replaced], state)
    known = _merge_known_history(target, sources, related)
    reached = _find_reached_generation(target, sources, replaced if replaced in related else None)

    # A cache has no password hashes and no log of operations. Take them from the backups.
    backups = _list_backups(related)
    ancestors = [backup for backup in backups if state.contains(backup)]
    current = _select_current_backups(backups, related, reached)
    all_hashes = _find_password_hashes(state, [*current, *ancestors, *backups])
    hashes = all_hashes if old_passwords else _find_password_hashes(state, current)
    need_password = _list_users_without(hashes, state)
    backup = _build_backup(keyspace, state, hashes, ancestors)

    return RecoveryPlan(
        _judge_sources(sources, newest, candidates, chosen),
        chosen=chosen,
        backup=backup,
        replaced=replaced,
        known=known,
        id_margin=id_margin,
        skipped_ids=count_skipped_ids(backup, state.snapshot, known, id_margin),
        need_password=need_password,
        have_old_password=[name for name in need_password if name in all_hashes],
        warnings=[*_list_warnings(sources, state, ancestors, reached), *_warn_of_unlisted_shards(replaced, state)],
    )


def recover_cluster(
    strategy: Strategy,
    keyspace: Keyspace,
    plan: RecoveryPlan,
    *,
    save_to: Path,
    actor: str,
    now: int,
    report: Callable[[int, int], None] = lambda _done, _total: None,
) -> RecoveryResult:
    """Carries out a plan. If this is interrupted at any point, make a new plan and call it again.

    ``save_to``: the directory for the backup of what etcd has now. Raises the plan's refusal, `Refused` if etcd has
    changed since the plan, `InvalidInput` if that backup cannot be written, and the errors of `restore_backup`.
    """
    if plan.refusal is not None:
        raise plan.refusal
    assert plan.backup is not None
    assert plan.chosen is not None
    saved = None
    if plan.replaced is not None:
        saved = save_to.absolute() / f"{keyspace.cluster}-replaced-{format_time(now).replace(':', '')}.backup"
        records, revision = plan.replaced.records.values(), plan.replaced.snapshot.revision
        with create_output_file(saved, overwrite=False) as file:
            file.write(encode_cluster(keyspace.cluster, revision, list(records), now=now))
            file.seek(0)
            parse_backup(file.read())
    source = plan.chosen.name
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        target = RestoreTarget.read(strategy, keyspace, time.monotonic() + READ_TIMEOUT)
        _check_unchanged(target, plan.replaced)
        if target.marker is not None and target.marker.replaced:
            saved = Path(target.marker.replaced)
        try:
            begin_recovery(
                strategy,
                keyspace,
                plan.backup,
                target,
                source=source,
                actor=actor,
                now=now,
                known=plan.known,
                saved=saved,
            )
            break
        except Fenced:
            if attempt == _MAX_ATTEMPTS:
                raise
    result = restore_backup(
        strategy, keyspace, plan.backup, source=source, actor=actor, now=now, report=report, id_margin=plan.id_margin
    )
    return RecoveryResult(result.generation, result.operation_id, saved, result.skipped_ids)


def _check_unchanged(target: RestoreTarget, replaced: SavedState | None) -> None:
    """Raises `Refused` unless etcd has what the plan saw. Agents may have announced the restore again."""

    def list_data(records: Sequence[KeyValue]) -> list[KeyValue]:
        return [kv for kv in records if kv.key.startswith((b"state/", b"secret/")) and kv.key not in KEYS_WRITTEN_LAST]

    if replaced is None:
        is_unchanged = not target.is_in_use
    else:
        head = SavedState.of_records([kv for kv in target.records if kv.key in KEYS_WRITTEN_LAST], is_complete=False)
        is_blocked = (
            head is None
            or keys.GENERATION not in head.records
            or (head.cluster.read_only and head.cluster.epoch == replaced.cluster.epoch)
        )
        is_unchanged = is_blocked and list_data(target.records) == list_data(list(replaced.records.values()))
    if not is_unchanged:
        raise Refused(
            "the cluster in etcd has changed since the recovery was planned",
            rule="a recovery replaces only what it has compared and backed up",
            remedy="look again with `etcdmeta cluster recover --dry-run`",
        )


# --- Which state to restore


def _read_stored_state(target: RestoreTarget) -> SavedState | None:
    """The state that etcd has now. None if it lacks the generation or the cluster record."""
    if keys.GENERATION not in target.by_key:
        return None
    return SavedState.of_records(target.records, is_complete=True)


def _add_own_sources(
    given: Sequence[RecoverySource], target: RestoreTarget, stored: SavedState | None, keyspace: Keyspace
) -> list[RecoverySource]:
    """The given sources, followed by those that nobody has to name: an interrupted recovery's backup, and etcd."""
    sources = [*given, *_read_saved_before(target, keyspace, given)]
    if stored is not None:
        sources.append(RecoverySource(ETCD, stored, stored.generation))
    return sources


def _read_saved_before(
    target: RestoreTarget, keyspace: Keyspace, sources: Sequence[RecoverySource]
) -> list[RecoverySource]:
    """The backup of what an interrupted recovery has deleted from etcd. It may be on another machine."""
    path = target.marker.replaced if target.marker else ""
    if not path or any(source.name == path for source in sources):
        return []
    try:
        return [read_source(Path(path), keyspace.cluster)]
    except InvalidInput as error:
        return [RecoverySource(path, problem=f"saved by an interrupted recovery; {error.message}")]


def _list_states(sources: Sequence[RecoverySource]) -> list[SavedState]:
    """The states of the sources, each one once. Agents that have the same commit share one state."""
    return list(dict.fromkeys(source.state for source in sources if source.state))


def _find_newest(states: Sequence[SavedState], stored: SavedState | None) -> list[SavedState]:
    """The newest state of each history that was not given up. Of equal states it prefers ``stored``, that of etcd."""
    newest = [stored] if stored else []
    for state in sorted(states, key=lambda state: -state.generation):
        if not (stored and stored.contains(state)) and not any(other.contains(state) for other in newest):
            newest = [*(other for other in newest if not state.contains(other)), state]
    return [state for state in newest if not any(_gave_up(other, state) for other in newest)]


def _gave_up(later: SavedState, state: SavedState) -> bool:
    """Whether a restore that led to ``later`` has ended the epoch of ``state``, after its last change."""
    return any(
        state.cluster.epoch in {start.parent, *start.supersedes} and (state.changed_at or 0) <= start.began_at
        for start in later.cluster.epochs
    )


def _list_unasked_nodes(sources: Sequence[RecoverySource], states: Sequence[SavedState]) -> list[RecoverySource]:
    asked = {source.node_id for source in sources}
    nodes = {node.id: node for state in states for node in state.snapshot.nodes() if node.reports_liveness}
    problem = "the address of the node's agent is not known"
    return [RecoverySource(node.host, node_id=i, problem=problem) for i, node in nodes.items() if i not in asked]


def _find_state(sources: Sequence[RecoverySource], name: str) -> SavedState:
    states = {source.name: source.state for source in sources if source.state}
    if name not in states:
        raise NotFound(
            f"there is no metadata from a source named {name!r}",
            value=name,
            rule=f"the sources with metadata are: {', '.join(states) or 'none'}",
            remedy="choose one of them",
        )
    return states[name]


def _find_source(sources: Sequence[RecoverySource], state: SavedState, name: str | None) -> RecoverySource:
    """The first source that has this state and, if one is given, this name."""
    return next(source for source in sources if source.state is state and name in {None, source.name})


def _judge_sources(
    sources: Sequence[RecoverySource],
    newest: Sequence[SavedState],
    candidates: Sequence[SavedState],
    chosen: RecoverySource | None = None,
) -> list[tuple[RecoverySource, SourceVerdict]]:
    """Each source with its verdict. The first candidate decides which cluster is meant."""
    verdicts = {state: _judge(state, newest, candidates[0]) for state in _list_states(sources)}

    def find_verdict(source: RecoverySource) -> SourceVerdict:
        if source is chosen:
            return SourceVerdict.CHOSEN
        if source.state is None:
            return SourceVerdict.NO_ANSWER if source.refusal is None else SourceVerdict.NO_ACCESS
        return verdicts[source.state]

    return [(source, find_verdict(source)) for source in sources]


def _judge(state: SavedState, newest: Sequence[SavedState], reference: SavedState) -> SourceVerdict:
    if state.cluster.cluster_id != reference.cluster.cluster_id:
        return SourceVerdict.OTHER_CLUSTER
    later = [other for other in newest if other.contains(state)]
    if any(map(state.contains, later)):
        has_forked = len(_select_same_cluster(newest, reference)) > 1
        return SourceVerdict.FORKED if has_forked else SourceVerdict.NEWEST
    is_given_up = not later and any(_gave_up(other, state) for other in newest)
    return SourceVerdict.GIVEN_UP if is_given_up else SourceVerdict.OLDER


def explain_missing_access(refusals: Mapping[str, AccessRefused]) -> AccessRefused:
    """Unlike an agent that is down, one that refuses the caller is easy to ask. So a recovery does not skip it."""
    error = combine_refusals(refusals)
    error.rule = "an agent may have the newest metadata, or still run on another etcd"
    error.remedy = "; ".join(filter(None, (error.remedy, "to recover without that, name a source with --choose")))
    return error


def _find_refusal(candidates: Sequence[SavedState], stored: SavedState | None, keyspace: Keyspace) -> Refused | None:
    name = keyspace.cluster
    if not candidates:
        return Refused(
            f"no agent and no file has metadata of cluster {name!r}",
            value=name,
            remedy="name an agent with --agent, or give a file from an agent's data directory",
        )
    if stored is not None and all(map(stored.contains, candidates)):
        if stored.cluster.announced_restore:
            return Refused(
                "etcd was restored, but it already has everything that would be recovered",
                value=name,
                remedy="add a source with the lost changes, or give them up with `etcdmeta cluster accept-restore`",
            )
        return Refused(
            f"there is nothing to recover: etcd has the newest metadata of cluster {name!r}",
            value=name,
            rule="a healthy cluster is not replaced",
            remedy="to take back a restore, name an earlier source with --choose" if stored.cluster.epochs else None,
        )
    if stored is not None and not stored.cluster.read_only:
        return Refused(
            f"cluster {name!r} accepts writes, and no agent has reported that etcd was restored",
            value=name,
            rule="a healthy cluster is not replaced",
            remedy="if it has lost changes, run `etcdmeta cluster read-only on` first",
        )
    if len(candidates) > 1:
        is_one_cluster = len({state.cluster.cluster_id for state in candidates}) == 1
        return Refused(
            "the histories have forked: each has changes that the others lack"
            if is_one_cluster
            else f"the sources belong to different clusters that are named {name!r}",
            value=len(candidates),
            rule="histories are not merged",
            remedy="name the source to keep with --choose",
        )
    return None


# --- How far the cluster had come


def _read_remains(target: RestoreTarget, state: SavedState) -> SavedState | None:
    """What is left in etcd of a cluster that has lost its generation or its cluster record. None if nothing is left.

    A backup of the remains needs a cluster record, so they get that of ``state``.
    """
    if not target.is_in_use:
        return None
    remains = {kv.key: kv for kv in target.records} | {keys.CLUSTER: state.records[keys.CLUSTER]}
    return SavedState.of_records(sorted(remains.values()), is_complete=True)


def _select_same_cluster(states: Sequence[SavedState | None], state: SavedState) -> list[SavedState]:
    """Those of ``states`` that have the cluster id of ``state``, each one once."""
    return [other for other in dict.fromkeys(states) if other and other.cluster.cluster_id == state.cluster.cluster_id]


def _find_unsent_generation(sources: Sequence[RecoverySource]) -> int:
    """The highest generation of an agent that has reported its generation, but has not sent its state. 0 if none."""
    return max((source.generation or 0 for source in sources if source.state is None), default=0)


def _merge_known_history(
    target: RestoreTarget, sources: Sequence[RecoverySource], states: Sequence[SavedState]
) -> KnownHistory:
    """The epochs, generations and ids that the recovered cluster must not use again.

    Raises `SchemaTooNew` if this version cannot read one of the states completely.
    """
    known = target.known | KnownHistory(generation=_find_unsent_generation(sources))
    for state in states:
        check_schema(state.cluster)
        known |= state.known
    return known


def _find_reached_generation(
    target: RestoreTarget, sources: Sequence[RecoverySource], replaced: SavedState | None
) -> int:
    """The highest generation that is known to have existed, even if no source has its state. 0 if there is none.

    ``replaced``: what etcd has now, if that is the same cluster. Another cluster counts its own generations.
    """
    generations = [_find_unsent_generation(sources)]
    if replaced and replaced.cluster.announced_restore:
        generations.append(replaced.cluster.announced_restore.lost_generation)
    if target.marker:  # of an interrupted recovery
        generations.append(target.marker.recovered_generation)
    return max(generations)


# --- What the restored backup contains


def _list_backups(states: Sequence[SavedState]) -> list[SavedState]:
    """The states that have password hashes and a log of operations, newest first. That of etcd is one of them."""
    return sorted((state for state in states if state.is_complete), key=lambda state: -state.generation)


def _select_current_backups(
    backups: Sequence[SavedState], states: Sequence[SavedState], reached: int
) -> list[SavedState]:
    """The backups after which nothing has changed, so that their password hashes are still the right ones."""
    caches = [state for state in states if not state.is_complete]

    def is_current(backup: SavedState) -> bool:
        if backup.generation < reached:
            return False
        if not all(map(backup.contains, states)):
            return False
        # The newest backup can still be old. Only a cache, which has followed etcd, shows that nothing came after it.
        return any(cache.contains(backup) for cache in caches)

    return list(filter(is_current, backups))


def _find_password_hashes(state: SavedState, backups: Sequence[SavedState]) -> dict[str, KeyValue]:
    """For each user's name, the secret from the first backup that has the same user."""
    hashes = {}
    for user in state.snapshot.users():
        for backup in backups:
            # In a forked history the same id can belong to another user.
            namesake, secret = backup.snapshot.find_user(user.name), backup.records.get(keys.secret(user.id))
            if namesake is not None and namesake.id == user.id and secret is not None:
                hashes[user.name] = secret
                break
    return hashes


def _list_users_without(hashes: Mapping[str, KeyValue], state: SavedState) -> list[str]:
    return [user.name for user in state.snapshot.users() if user.name not in hashes]


def _build_backup(
    keyspace: Keyspace, state: SavedState, hashes: Mapping[str, KeyValue], ancestors: Sequence[SavedState]
) -> Backup:
    """A backup of ``state`` with these password hashes, and with the ledger and imports of its newest ancestor."""
    records = [kv for kv in state.records.values() if kv.key.startswith(keys.STATE_PREFIX)]
    records += hashes.values()
    if ancestors:
        records += [kv for kv in ancestors[0].records.values() if kv.key.startswith((b"import/", b"ledger/"))]
    # Without the current time, the same sources give the same backup, and an interrupted recovery can continue.
    return parse_backup(encode_cluster(keyspace.cluster, 0, sorted(records), now=state.changed_at or 0))


def _list_warnings(
    sources: Sequence[RecoverySource], state: SavedState, ancestors: Sequence[SavedState], reached: int
) -> list[str]:
    warnings = list(dict.fromkeys(source.warning for source in sources if source.warning))
    if not ancestors:
        warnings.append("there is no backup of this history among the sources, so the log of operations starts empty")
    if reached > state.generation:
        warnings.append(
            f"the cluster had reached generation {reached}; the changes after generation {state.generation} are lost, "
            "unless an agent or a file that has them is added"
        )
    return warnings


def _warn_of_unlisted_shards(replaced: SavedState | None, state: SavedState) -> list[str]:
    """Names the shards that were created after a restore which is now taken back."""
    if replaced is None or replaced.cluster.cluster_id != state.cluster.cluster_id or state.contains(replaced):
        return []
    lost = sorted(set(replaced.snapshot.tables.shards).difference(state.snapshot.tables.shards))
    if not lost:
        return []
    return [
        f"the chosen source lacks {pluralize(len(lost), 'shard')} that etcd has: {list_some(lost)}; "
        "reads of their time will fail until you release their files, so save their points first"
    ]
