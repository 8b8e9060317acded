"""Commands that pause and resume a builder's job. They need no running node."""

from __future__ import annotations

from typing import ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    unchanged,
)
from etcdmeta.model.jobs import JobRecord, check_name
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys


class PauseJob(Command):
    """Keeps a job from running, and tells a run in progress to stop. If it is paused, only a new reason changes it.

    Compares: ``mod(job/E)``.
    Writes: ``job/E``.
    Result: ``name``.
    Errors: `InvalidName`, `InvalidInput` (reason), `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "pause job"

    name: str
    reason: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        record = _find_record(context.snapshot, self.name)
        reason = check_reason(self.reason) or record.reason
        result = {"name": self.name}
        if record.paused_at and reason == record.reason:
            return unchanged(f"the job {self.name} is paused", result)
        paused_at = record.paused_at or context.now
        builder = TransactionBuilder().update(keys.job(self.name), record, paused_at=paused_at, reason=reason)
        summary = f"paused the job {self.name}"
        return builder.build(f"{summary}: {reason}" if reason else summary, result)


class ResumeJob(Command):
    """Lets a paused job run again. Paused or not, a job that waits after failures or crashes then runs at once.

    Compares: ``mod(job/E)``.
    Writes: ``job/E``.
    Result: ``name``.
    Errors: `InvalidName`, `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "resume job"

    name: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        record = _find_record(context.snapshot, self.name)
        resumed_at = max(context.now, record.resumed_at + 1)
        builder = TransactionBuilder()
        builder.update(keys.job(self.name), record, paused_at=0, reason="", resumed_at=resumed_at)
        if record.paused_at:
            return builder.build(f"resumed the job {self.name}", {"name": self.name})
        summary = f"the job {self.name} was not paused; ended any wait after failures or crashes"
        return builder.build(summary, {"name": self.name})


def _find_record(snapshot: Snapshot, name: str) -> JobRecord:
    check_name(name)
    return snapshot.job_record(name)
