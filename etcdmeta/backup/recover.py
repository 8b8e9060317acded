"""Recovers a cluster under its own name, from the newest state that its agents or their files hold.

`plan_recovery` compares the sources (`etcdmeta.backup.sources`) with each other and with etcd, and makes a backup in
memory of the newest. `recover_cluster` saves what etcd has, deletes it, and restores that backup.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

from etcdmeta.backup.create import READ_TIMEOUT, encode_cluster, write_atomically
from etcdmeta.backup.file import Backup, parse_backup
from etcdmeta.backup.restore import KEYS_WRITTEN_LAST, begin_recovery, check_schema, restore_backup
from etcdmeta.backup.sources import RecoverySource, SavedState, read_source
from etcdmeta.backup.target import RestoreTarget
from etcdmeta.consensus.base import Strategy
from etcdmeta.errors import Fenced, InvalidInput, NotFound, Refused
from etcdmeta.model.epochs import ID_MARGIN, KnownHistory
from etcdmeta.model.times import format_time
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import KeyValue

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


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """What a recovery would do. It has either a ``refusal``, or a ``chosen`` source and the ``backup`` made of it.

    - ``sources``: all that were given, etcd, and the nodes that were not asked.
    - ``replaced``: what etcd has now; None if it has nothing that must be backed up.
    - ``need_password``: the users who get no password. ``have_old_password``: those of them for whom
      ``old_passwords`` would find one.
    """

    sources: Sequence[tuple[RecoverySource, SourceVerdict]]
    refusal: Refused | None = None
    chosen: RecoverySource | None = None
    backup: Backup | None = field(default=None, repr=False)
    replaced: SavedState | None = None
    known: KnownHistory = field(default_factory=KnownHistory)
    id_margin: int = ID_MARGIN
    need_password: Sequence[str] = ()
    have_old_password: Sequence[str] = ()
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """``generation``: the first one of the recovered cluster. ``saved``: the backup of what etcd had, if anything."""

    generation: int
    operation_id: str
    saved: Path | None


def plan_recovery(
    strategy: Strategy,
    keyspace: Keyspace,
    sources: Sequence[RecoverySource],
    *,
    choose: str | None = None,
    old_passwords: bool = False,
    id_margin: int = ID_MARGIN,
    timeout: float | None = None,
) -> RecoveryPlan:
    """Reads etcd and decides what to restore. Changes nothing.

    ``choose``: the name of the source to restore, instead of the newest. ``old_passwords``: also takes password hashes
    that are older than the restored state, and so may have been changed since.
    Raises `NotFound` if the chosen source has no state, `InvalidInput`, `SchemaTooNew` and `Unavailable`.
    """
    KnownHistory().ids_with_margin(id_margin)  # raises for an invalid margin
    target = RestoreTarget.read(strategy, keyspace, time.monotonic() + (READ_TIMEOUT if timeout is None else timeout))
    sources = [*sources, *_read_saved_before(target, keyspace, sources)]
    stored = SavedState.of_records(target.records, is_complete=True) if keys.GENERATION in target.by_key else None
    if stored is not None:
        sources.append(RecoverySource(ETCD, stored, stored.generation))
    states = list(dict.fromkeys(source.state for source in sources if source.state))
    newest = _find_newest(states, stored)
    sources += _list_unasked_nodes(sources, newest)
    candidates = newest if choose is None else [_find_state(sources, choose)]
    refusal = _find_refusal(candidates, stored, keyspace)
    verdicts = {state: _judge(state, newest, candidates[0]) for state in states}
    judged = [(source, verdicts[source.state] if source.state else SourceVerdict.NO_ANSWER) for source in sources]
    if refusal is not None:
        return RecoveryPlan(judged, refusal)

    (state,) = candidates
    chosen = next(source for source in sources if source.state is state and choose in {None, source.name})
    if stored is None and target.is_in_use:
        # These are the remains of a cluster. A backup of them needs a cluster record.
        remains = {kv.key: kv for kv in target.records} | {keys.CLUSTER: state.records[keys.CLUSTER]}
        stored = SavedState.of_records(sorted(remains.values()), is_complete=True)
        states += [stored] if stored else []
    states = [other for other in states if other.cluster.cluster_id == state.cluster.cluster_id]
    unsent = max((source.generation or 0 for source in sources if source.state is None), default=0)
    known = target.known | KnownHistory(generation=unsent)
    for other in states:
        check_schema(other.cluster)
        known |= other.known

    backups = sorted((other for other in states if other.is_complete), key=lambda other: -other.generation)
    ancestors = [other for other in backups if state.contains(other)]
    lost = stored.cluster.announced_restore.lost_generation if stored and stored.cluster.announced_restore else 0
    reached = max(unsent, lost, target.marker.recovered_generation if target.marker else 0)
    caches = [other for other in states if not other.is_complete]  # only these show that nothing has changed since
    current = [
        backup
        for backup in backups
        if backup.generation >= reached
        and all(map(backup.contains, states))
        and any(cache.contains(backup) for cache in caches)
    ]
    all_hashes = _find_password_hashes(state, [*current, *ancestors, *backups])
    hashes = all_hashes if old_passwords else _find_password_hashes(state, current)
    need_password = [user.name for user in state.snapshot.users() if user.name not in hashes]
    records = [kv for kv in state.records.values() if kv.key.startswith(keys.STATE_PREFIX)] + list(hashes.values())
    warnings = list(dict.fromkeys(source.warning for source in sources if source.warning))
    if ancestors:
        records += [kv for kv in ancestors[0].records.values() if kv.key.startswith((b"import/", b"ledger/"))]
    else:
        warnings.append("there is no backup of this history among the sources, so the log of operations starts empty")
    if reached > state.generation:
        warnings.append(
            f"the cluster had reached generation {reached}; the changes after generation {state.generation} are lost, "
            "unless an agent or a file that has them is added"
        )
    # Without the current time, the same sources give the same backup, and an interrupted recovery can continue.
    content = encode_cluster(keyspace.cluster, 0, sorted(records), now=state.changed_at or 0)
    return RecoveryPlan(
        [(source, SourceVerdict.CHOSEN if source is chosen else verdict) for source, verdict in judged],
        chosen=chosen,
        backup=parse_backup(content),
        replaced=stored,
        known=known,
        id_margin=id_margin,
        need_password=need_password,
        have_old_password=[name for name in need_password if name in all_hashes],
        warnings=warnings,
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
        with write_atomically(saved, overwrite=False) as file:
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
    return RecoveryResult(result.generation, result.operation_id, saved)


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


def _judge(state: SavedState, newest: Sequence[SavedState], reference: SavedState) -> SourceVerdict:
    if state.cluster.cluster_id != reference.cluster.cluster_id:
        return SourceVerdict.OTHER_CLUSTER
    later = [other for other in newest if other.contains(state)]
    if any(map(state.contains, later)):
        return SourceVerdict.NEWEST if len(newest) == 1 else SourceVerdict.FORKED
    is_given_up = not later and any(_gave_up(other, state) for other in newest)
    return SourceVerdict.GIVEN_UP if is_given_up else SourceVerdict.OLDER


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
