"""`Breakpoints`: holds one call of a node, as a slow thread would, while everything else goes on."""

import asyncio
import inspect
from contextlib import contextmanager
from dataclasses import dataclass
from unittest.mock import patch

from etcdmeta.copies.context import JobContext
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.node.owner.deletions import GuardedDeletions
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.node.storage.digests import LocalDigests
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.storage.whole_files import LocalFiles
from etcdmeta.replication import Admission, Gate
from etcdmeta.store import MetaStore
from tests.points_campaign.node import wrap
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.storage import RowsOnDisk
from tests.simulation.world.threads import Waiters

_POLL_SECONDS = 0.05


def _first_argument(_self, shard_id, *_, **__):
    return shard_id


def _find_half_scanned(digests, shard_id, _step):
    known = digests.saved.find(shard_id)
    return known is not None and known.scanned is not None and shard_id


_CALLS = {
    "gate": (Admission, "__aenter__", lambda admission: admission._shard_id),
    "floor": (Gate, "_raise_floor", lambda *_: None),
    "merge": (RowsOnDisk, "merge", _first_argument),
    "scan": (RowsOnDisk, "scan", _first_argument),
    "read": (StorageCalls, "run", lambda _self, call, _: call.purpose is Purpose.READ and call.shard_id),
    "erasure step": (StorageCalls, "run", lambda _self, call, _: call.method == "erase_rows" and call.shard_id),
    "digest step": (LocalDigests, "run_step", _find_half_scanned),
    "removal": (RowsOnDisk, "drop", _first_argument),
    "tombstone": (GuardedDeletions, "add_tombstones", lambda _self, ticket, *_: ticket.shard_id),
    "copied page": (LocalShards, "merge_copied", _first_argument),
    "file step": (LocalFiles, "continue_export", _first_argument),
    "take-over": (LocalFiles, "take_over_digests", _first_argument),
    "copied tombstones": (RowTransfer, "_copy_tombstones", lambda _self, job, *_: job.shard.id),
    "greatest version": (RowTransfer, "_copy_greatest_version", lambda _self, job: job.shard.id),
    "healing": (RowHealing, "remove_damage", _first_argument),
    "end of push": (RowHealing, "note_verified", _first_argument),
    "drop": (JobContext, "drop", _first_argument),
}
"""The class, the method, and a function for the id of the call's shard: None for any, and False to let it pass.

The name of any command is a breakpoint, too.
"""


@dataclass(eq=False)
class Hold:
    """It lets ``skip`` calls pass, and holds the next ``count``. ``node`` is that of the last held one."""

    name: str
    copies: list
    skip: int = 0
    count: float = 1
    node: object = None


class Breakpoints:
    def __init__(self):
        self._holds = []
        self._waiters = Waiters()
        for name, (owner, method, find_shard) in _CALLS.items():
            self._add(name, owner, method, find_shard)
        wrap(MetaStore, "_submit_own", self._submit)

    @contextmanager
    def holding(self, hold):
        self._holds.append(hold)
        yield hold
        self._holds.remove(hold)
        self._waiters.wake_all()

    def wait_until_reached(self, hold, timeout):
        return self._waiters.wait_for(lambda: hold.node is not None, timeout)

    def _add(self, name, owner, method, find_shard):
        original = getattr(owner, method)

        def call(*arguments):
            self._block(name, find_shard(*arguments))
            return original(*arguments)

        async def call_async(*arguments, **options):
            hold = self._reach(name, find_shard(*arguments))
            while hold in self._holds:
                await asyncio.sleep(_POLL_SECONDS)
            return await original(*arguments, **options)

        patch.object(owner, method, call_async if inspect.iscoroutinefunction(original) else call).start()

    def _submit(self, original, store, commands, *arguments):
        self._block(commands[0].NAME, getattr(commands[0], "shard_id", None))
        return original(store, commands, *arguments)

    def _block(self, name, shard_id):
        if hold := self._reach(name, shard_id):
            self._waiters.wait_for(lambda: hold not in self._holds)

    def _reach(self, name, shard_id):
        """Returns the `Hold` that takes this call, if any."""
        node = scheduler.fiber.process.machine
        for hold in self._holds:
            is_meant = any(copy.node is node and shard_id in (None, copy.shard_id) for copy in hold.copies)
            if hold.name != name or not is_meant or not hold.count:
                continue
            if hold.skip:
                hold.skip -= 1
                continue
            hold.count, hold.node = hold.count - 1, node
            self._waiters.wake_all()
            return hold
        return None
