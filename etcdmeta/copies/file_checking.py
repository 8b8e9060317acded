"""Answers an operator who asks whether a node still has the files of its shards, before another node is stopped."""

from __future__ import annotations

import logging

from etcdmeta.callbacks import await_callback
from etcdmeta.commands.file_check import AnswerFileCheck
from etcdmeta.copies.cancellation import fail_if_cancelled_within
from etcdmeta.copies.context import DamageGate, JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.errors import EtcdMetaError, StoreClosed
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.marks import format_reason, shorten_reason
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)


class FileChecking(NodeJob):
    """Has the database look at its files. The answer waits until the node has reported its damage and its doubts."""

    NAME = "checking the files"

    def __init__(self, context: JobContext, gate: DamageGate) -> None:
        super().__init__(context)
        self._gate = gate
        self._unsent: AnswerFileCheck | None = None
        self._unsent_epoch = 0
        """After a restore, the number of the request can be used again."""

    def notice(self, publication: Publication) -> Urgency:
        return Urgency.USUAL if self._find_request(publication.snapshot) else Urgency.NONE

    async def step(self) -> Sleep:
        context = self._context
        snapshot = context.store.latest()
        request, epoch = self._find_request(snapshot), snapshot.position.epoch
        if not request:
            self._unsent = None
            return Sleep()
        if self._unsent is None or self._unsent_epoch != epoch:
            problem = await self._check_files(snapshot)
            self._unsent = AnswerFileCheck(node_id=context.node_id, request=request, problem=problem)
            self._unsent_epoch = epoch
            return Sleep(0)
        if self._has_unreported_doubts() or await self._context.threads.run(self._has_unreported_damage, snapshot):
            return Sleep(context.times.check, rest=context.times.check / 10)
        await self._context.threads.run(context.commits.execute, self._unsent)
        self._unsent = None
        return Sleep(0)

    def on_failure(self) -> None:
        """The commit may fail for a long time, and a late answer must not be an old one."""
        self._unsent = None

    def _find_request(self, snapshot: Snapshot) -> int:
        """The number of the latest request, or 0 if that is answered."""
        record = snapshot.verification(self._context.node_id)
        check = None if record is None else record.current_file_check
        return check.request if check is not None and check.request > check.answered else 0

    async def _check_files(self, snapshot: Snapshot) -> str:
        """Has the database look at all shards that the node serves. Returns why it could not, or ""."""
        shard_ids = await self._context.threads.run(self._list_intact_copies, snapshot)
        try:
            await fail_if_cancelled_within(await_callback("check_files", self._context.transfer.check_files(shard_ids)))
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            return shorten_reason(error.message)
        except Exception as error:
            log.exception("checking the files failed")
            return format_reason(error)
        return ""

    def _list_intact_copies(self, snapshot: Snapshot) -> list[int]:
        owned = snapshot.shards_of(self._context.node_id)
        return [shard.id for _, shard, owner in owned if owner.has_intact_copy]

    def _has_unreported_doubts(self) -> bool:
        keeper = self._context.doubt_keeper
        return keeper is not None and keeper.doubts.reported_at is None

    def _has_unreported_damage(self, snapshot: Snapshot) -> bool:
        """Whether the metadata calls a copy intact although the gate knows better."""
        if self._gate.has_missed_a_start(snapshot):
            return True
        for shard_id in self._gate.damaged_shards():
            _, shard = find_live_shard(snapshot, shard_id) or (None, None)
            owner = None if shard is None else shard.owner(self._context.node_id)
            if owner is not None and owner.has_intact_copy:
                return True
        return False
