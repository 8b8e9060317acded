"""The chain of epochs: how the histories of a cluster before and after a restore relate to each other.

Every restore begins an epoch, which branches off an earlier one at the restored generation. The commits that the
earlier epoch had after that generation are lost. So generations are comparable only along one branch.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from etcdmeta.errors import ClusterRestored, InvalidInput
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import MILLISECOND, SECOND
from etcdmeta.model.entities import ClusterRecord, EpochStart, Liveness
from etcdmeta.model.snapshot import Snapshot

ID_MARGIN = 100_000
"""How many ids of each kind a restore skips at least, unless it is given a number. See `skip_ids`."""
MAX_ID_MARGIN = 10**12
EARLIEST_STATE_TIME = 1_767_225_600 * SECOND
"""2026-01-01, before the first release. A state with an earlier time has none, or has that of a wrong clock."""
ID_KINDS = ("database", "policy", "group", "shard", "node", "user", "plan", "import")
"""The kinds of records that have ids. Each kind has a counter under ``ids/``."""


@dataclass(frozen=True, slots=True)
class KnownHistory:
    """The epochs, the highest generation and the highest ids that are known to have existed. ``a | b`` combines two."""

    epochs: frozenset[int] = frozenset()
    generation: int = 0
    highest_ids: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def of_record(cls, cluster: ClusterRecord, generation: int = 0) -> KnownHistory:
        """What a cluster record says about earlier epochs, and about an announced restore."""
        epochs = {cluster.epoch}
        for start in cluster.epochs:
            epochs |= {start.epoch, start.parent, *start.supersedes}
        if (notice := cluster.restore_notice) is not None:
            epochs |= {notice.epoch, *notice.lost_epochs}
            generation = max(generation, notice.lost_generation)
        return cls(frozenset(epochs - {0}), generation, cluster.ids_before_restore)

    @classmethod
    def of(cls, snapshot: Snapshot) -> KnownHistory:
        """Like `of_record`, and the ids that are in use in the snapshot."""
        tables = snapshot.tables
        in_use: dict[str, Iterable[int]] = {
            "database": tables.databases.keys(),
            "policy": (policy_id for _, database in tables.databases.items() for policy_id in database.policies),
            "group": tables.groups.keys(),
            "shard": tables.shards.keys(),
            "node": tables.nodes.keys(),
            "user": tables.users.keys(),
            "plan": tables.plans.keys(),
            "import": tables.imports.keys(),
        }
        known = cls(highest_ids={kind: max(ids, default=0) for kind, ids in in_use.items()})
        return known if snapshot.cluster is None else known | cls.of_record(snapshot.cluster, snapshot.generation)

    def __or__(self, other: KnownHistory) -> KnownHistory:
        ids = {kind: max(self.highest_id(kind), other.highest_id(kind)) for kind in ID_KINDS}
        return KnownHistory(self.epochs | other.epochs, max(self.generation, other.generation), ids)

    def highest_id(self, kind: str) -> int:
        return self.highest_ids.get(kind, 0)

    def has_ids_above(self, other: KnownHistory) -> bool:
        return any(self.highest_id(kind) > other.highest_id(kind) for kind in ID_KINDS)

    def ids_with_margin(self, id_margin: int) -> dict[str, int]:
        """Raises `InvalidInput`."""
        check_id_margin(id_margin)
        return {kind: self.highest_id(kind) + id_margin for kind in ID_KINDS}


class SkippedIds(NamedTuple):
    """The values for the id counters after a restore. Each is at least ``margin`` above the known ids of its kind."""

    counters: Mapping[str, int]
    margin: int


def skip_ids(id_margin: int | None, *, restored: KnownHistory, known: KnownHistory, since: int, now: int) -> SkippedIds:
    """Where ids continue after a restore: lost commits, also those after an earlier restore, have used unknown ids.

    ``restored``: the ids of the restored state. ``since``: its time or an earlier one, the same for each restore of
    it; 0 if unknown. ``known``: the ids of other states. Raises `InvalidInput`.

    Without an ``id_margin``, one id counts as used for each millisecond since then, and `ID_MARGIN` more are skipped.
    These ids count from the restored ones. On top of the known ones, they would lift this restore above a later one
    that knows less.
    """
    known |= restored
    if id_margin is not None:
        return SkippedIds(known.ids_with_margin(id_margin), id_margin)
    milliseconds = (now - max(since, EARLIEST_STATE_TIME)) // MILLISECOND
    used = restored.ids_with_margin(min(max(milliseconds, 0), MAX_ID_MARGIN - ID_MARGIN))
    counters = (known | KnownHistory(highest_ids=used)).ids_with_margin(ID_MARGIN)
    return SkippedIds(counters, min(counters[kind] - known.highest_id(kind) for kind in ID_KINDS))


def check_id_margin(id_margin: int | None) -> None:
    """Raises `InvalidInput`."""
    if id_margin is not None and not 0 <= id_margin <= MAX_ID_MARGIN:
        raise InvalidInput(
            f"invalid id margin: {id_margin}",
            value=id_margin,
            rule=f"a restore skips 0 to {MAX_ID_MARGIN} ids of each kind",
            remedy="leave it out, and the margin follows the time",
        )


def describe_id_margin(margin: int) -> str:
    """``margin``: that of `SkippedIds`."""
    return f"at least {margin} ids of each kind are skipped"


def begin_epoch(
    cluster: ClusterRecord,
    *,
    epoch: int,
    generation: int,
    known: KnownHistory,
    now: int,
    id_margin: int = ID_MARGIN,
    commits: int = 0,
    is_move: bool = False,
) -> ClusterRecord:
    """The cluster record after a restore. The caller must set the id counters to its ``ids_before_restore``.

    ``cluster``, ``generation``: the restored state. ``epoch``: a new random number. ``known``: the ids and counters of
    the restored state, and all that is known of other states; the new epoch supersedes these. ``commits``: etcd's
    version of ``state/generation`` before the commit that writes the record. ``is_move``: see `EpochStart`.

    The cluster is held. An announcement of the restore ends, and the read-only flag is the operator's again.
    Raises `InvalidInput`.
    """
    known |= KnownHistory.of_record(cluster, generation)
    if not 0 < epoch < 2**64 or epoch in known.epochs:
        raise InvalidInput(f"invalid epoch: {epoch}", value=epoch, rule="a new random 64-bit number")
    recorded = KnownHistory.of_record(cluster.model_copy(update={"restore_notice": None})).epochs
    counters = known.ids_with_margin(id_margin)
    start = EpochStart(
        epoch=epoch,
        parent=cluster.epoch,
        parent_generation=ClusterState(cluster, generation).data_generation,
        began_at=now,
        supersedes=tuple(sorted(known.epochs - recorded)),
        highest_shard=counters["shard"],
        is_move=is_move,
    )
    return cluster.model_copy(
        update={
            "epoch": epoch,
            "epochs": (*cluster.epochs, start),
            "generation_base": known.generation - commits,
            "ids_before_restore": counters,
            "held": True,
            "read_only": cluster.is_read_only_by_operator,
            "restore_notice": None,
        }
    )


# --- Comparing states


class ClusterState(NamedTuple):
    """A state of the metadata: that of etcd, of a cache or of a backup."""

    cluster: ClusterRecord
    generation: int

    @property
    def data_generation(self) -> int:
        """The generation without the commits that only announce a restore."""
        notice = self.cluster.announced_restore
        return self.generation if notice is None else notice.restored_generation

    def has_commit(self, epoch: int, generation: int) -> bool:
        """Whether this commit has led to the state."""
        reached = {start.parent: start.parent_generation for start in self.cluster.epochs}
        reached[self.cluster.epoch] = self.data_generation
        return reached.get(epoch, -1) >= generation


class Ancestry(StrEnum):
    """How a state relates to another one."""

    SAME = "same"
    DESCENDANT = "descendant"
    """It has all commits of the other one, and more."""
    ANCESTOR = "ancestor"
    FORKED = "forked"
    """Each has commits that the other one lacks, or an older release did not record where an epoch began."""
    UNRELATED = "unrelated"
    """They have different cluster ids."""


def compare_states(state: ClusterState, other: ClusterState) -> Ancestry:
    """What ``state`` is to ``other``.

    Commits to a restored etcd before anybody noticed the restore are in the old epoch. They do not show as a fork.
    """
    if state.cluster.cluster_id != other.cluster.cluster_id:
        return Ancestry.UNRELATED
    if _contains(state, other):
        return Ancestry.SAME if _contains(other, state) else Ancestry.DESCENDANT
    return Ancestry.ANCESTOR if _contains(other, state) else Ancestry.FORKED


def _contains(state: ClusterState, other: ClusterState) -> bool:
    return state.has_commit(other.cluster.epoch, other.data_generation)


def supersedes(cluster: ClusterRecord, other: ClusterRecord) -> bool:
    """Whether an operator began the epoch of ``cluster`` after that of ``other``, and so gave the other one up."""
    if cluster.cluster_id != other.cluster_id or cluster.epoch in KnownHistory.of_record(other).epochs:
        return False
    if any(other.epoch in (start.epoch, start.parent, *start.supersedes) for start in cluster.epochs):
        return True
    start, other_start = cluster.epoch_start, other.epoch_start
    if start is None:
        # Older releases begin epochs without recording them. But a record as it was initialised has the first epoch.
        return bool(cluster.generation_base) or cluster.mod_revision != cluster.create_revision
    # Two restores that did not know of each other. Only the clocks can tell which was the later one.
    return other_start is None or start.began_at > other_start.began_at


def generations_behind(snapshot: Snapshot, liveness: Liveness) -> int | None:
    """How far the generation that a node has reported is behind the snapshot.

    None if it may be of another history, or if it says nothing about the node: see `is_generation_unreported`.
    """
    if _may_be_of_other_history(snapshot, liveness) or is_generation_unreported(snapshot, liveness):
        return None
    return max(0, snapshot.generation - liveness.generation)  # the node can be ahead of a snapshot that is stale


def is_generation_unreported(snapshot: Snapshot, liveness: Liveness) -> bool:
    """Whether a node's record has an older generation, although the node may have the snapshot's.

    In a large cluster a commit alone causes no report. Only a node that reports its clock keeps its lag up to date.
    """
    return (
        ClusterSize.of(snapshot).delays_reports
        and not (liveness.cache_age and liveness.clock)
        and liveness.generation < snapshot.generation
        and not _may_be_of_other_history(snapshot, liveness)
    )


def _may_be_of_other_history(snapshot: Snapshot, liveness: Liveness) -> bool:
    cluster = snapshot.cluster
    return snapshot.has_unaccepted_restore or (cluster is not None and liveness.epoch not in (0, cluster.epoch))


def unaccepted_restore(lost_generation: int = 0) -> ClusterRestored:
    """The error for a restore that another process has noticed. ``lost_generation``: 0 if it is unknown."""
    loss = f" and lost the changes up to generation {lost_generation}" if lost_generation else ""
    return ClusterRestored(
        f"etcd was restored from a backup{loss}",
        value=lost_generation or None,
        rule="after a restore of etcd, writes are refused until the restore is accepted",
        remedy="`etcdmeta cluster recover` gets the lost changes back; `etcdmeta cluster accept-restore` gives them up",
    )
