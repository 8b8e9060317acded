"""The commands with which agents record what a restore of etcd has lost (failure mode F9, schemas/README.md).

Both name the epoch in which the agent made its observation, and change nothing in another one. So a command that is
late cannot stop a cluster that has recovered meanwhile.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_unsigned,
    unchanged,
)
from etcdmeta.commands.cluster import put_id_counters
from etcdmeta.model.entities import ClusterRecord, RestoreNotice
from etcdmeta.model.epochs import ID_KINDS, ID_MARGIN, KnownHistory, begin_epoch
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record


class AnnounceRestore(Command):
    """Makes a restore of etcd known, so that every process refuses writes until `AcceptRestore`.

    It also sets the read-only flag, as 0.7.0 expects. Further agents add what only they know.
    ``lost_epochs``, ``generation``, ``highest``: what the agent has seen; see `KnownHistory`.

    Writes: ``cluster``.
    Errors: `InvalidInput`.
    """

    NAME: ClassVar[str] = "announce restore"
    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = True

    epoch: int
    lost_epochs: tuple[int, ...]
    generation: int
    highest: Mapping[str, int]

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster = context.snapshot.cluster
        if cluster is None or cluster.epoch != self.epoch:
            return unchanged("the restore is already accepted")
        recorded = KnownHistory.of_record(cluster) | KnownHistory()
        known = recorded | _lost_history(self)
        if cluster.announced_restore is not None and cluster.read_only and known == recorded:
            return unchanged("the restore is already announced")
        notice = cluster.announced_restore or RestoreNotice(
            epoch=cluster.epoch, restored_generation=context.snapshot.generation, noticed_at=context.now
        )
        notice = notice.model_copy(
            update={
                "lost_generation": known.generation,
                "lost_epochs": tuple(sorted(known.epochs)),
                "was_read_only": cluster.is_read_only_by_operator,
            }
        )
        changes = {"restore_notice": notice, "read_only": True, "held": True, "ids_before_restore": known.highest_ids}
        builder = TransactionBuilder().put(keys.CLUSTER, encode_record(cluster.model_copy(update=changes)))
        return builder.build(
            f"etcd was restored to generation {notice.restored_generation}, after generation {known.generation} had "
            "been seen: writes are refused"
        )


class CompleteRestore(Command):
    """Adds what is missing from an accepted restore. It holds the cluster, but does not refuse writes.

    - If 0.1.0 has accepted it, only the epoch was replaced. This command does the rest of `begin_epoch`.
    - An agent that was away may know ids above the margin. This command skips them.

    The fields are those of `AnnounceRestore`, and the id counters as they were read: their values in ``reserved``, and
    their mod revisions in ``counters``.

    Compares: ``mod(ids/<kind>)`` of the counters that it raises.
    Writes: ``cluster``, ``ids/<kind>``.
    Errors: `InvalidInput`.
    """

    NAME: ClassVar[str] = "complete restore"
    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = True

    epoch: int
    lost_epochs: tuple[int, ...]
    generation: int
    highest: Mapping[str, int]
    reserved: Mapping[str, int]
    counters: Mapping[str, int]

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot, lost = context.snapshot, _lost_history(self)
        cluster = snapshot.cluster
        if cluster is None or cluster.epoch != self.epoch or not is_restore_incomplete(cluster, lost):
            return unchanged("nothing is missing from the last restore")
        check_unsigned((*self.reserved.values(), *self.counters.values()), "number", bits=63)
        known = lost | KnownHistory.of(snapshot) | KnownHistory(highest_ids=self.reserved)
        if cluster.epoch_start is None:
            before = cluster.restore_notice or (cluster.epochs[-1] if cluster.epochs else None)
            changed = begin_epoch(
                cluster.model_copy(update={"epoch": before.epoch if before else 0}),
                epoch=cluster.epoch,
                generation=0,  # unknown, unless the notice has it
                known=replace(known, epochs=known.epochs - {cluster.epoch}),
                now=context.now,
                commits=snapshot.generation - cluster.generation_base,
            )
            raised, summary = changed.ids_before_restore, "recorded a restore that an older release accepted"
        else:
            skipped = cluster.ids_before_restore
            kinds = [kind for kind in ID_KINDS if lost.highest_id(kind) > skipped.get(kind, 0)]
            raised = {kind: known.highest_id(kind) + ID_MARGIN for kind in kinds}
            changed = cluster.model_copy(update={"ids_before_restore": {**skipped, **raised}, "held": True})
            summary = f"the last restore skipped too few ids ({', '.join(kinds)}), so some may have been used twice"
        builder = TransactionBuilder().put(keys.CLUSTER, encode_record(changed))
        put_id_counters(builder, raised, self.counters)
        return builder.build(f"{summary}: skipped {ID_MARGIN} ids above the known ones, and held the cluster")


def is_restore_incomplete(cluster: ClusterRecord, lost: KnownHistory) -> bool:
    """Whether `CompleteRestore` has something to do. ``lost``: what this process has seen of earlier epochs."""
    if cluster.announced_restore is not None:
        return False
    recorded = KnownHistory.of_record(cluster)
    if cluster.epoch_start is None:
        return bool((recorded.epochs | lost.epochs) - {cluster.epoch})
    return lost.has_ids_above(recorded)


def _lost_history(command: AnnounceRestore | CompleteRestore) -> KnownHistory:
    check_unsigned(command.lost_epochs, "number")
    check_unsigned((command.generation, *command.highest.values()), "number", bits=63)
    return KnownHistory(frozenset(command.lost_epochs) - {0}, command.generation, command.highest)
