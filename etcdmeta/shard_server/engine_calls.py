"""`EngineCalls`: runs the methods of an engine, and notices those that have not done their work."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from etcdmeta.callbacks import run_callback
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.errors import ShardDamaged, ShardUnavailable

T = TypeVar("T")


class EngineCalls(StorageCalls):
    """Fails a call whose method is ``async`` or has ``yield``, because its code has not run."""

    async def run(self, call: Call, work: Callable[[], T]) -> T:
        return await super().run(call, partial(_run_checked, call, work))


def _run_checked(call: Call, work: Callable[[], T]) -> T:
    try:
        return run_callback(call.method, work)
    except ShardDamaged as damage:
        # An engine cannot salvage a shard, so nothing would heal it. As an ordinary failure, the damage is logged.
        raise ShardUnavailable(f"shard {call.shard_id} is damaged: {damage.message}") from damage
