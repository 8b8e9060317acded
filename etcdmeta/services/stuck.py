"""The service ``stuck``: reports copies of shards that have made no progress for a long time.

It changes nothing, because a slow copy may still finish. An operator or a plan can cancel it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import NamedTuple

from etcdmeta.model.durations import MINUTE
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.model.times import format_time
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote

log = logging.getLogger(__name__)

STUCK_TIMEOUT = 15 * MINUTE


class StuckCopy(NamedTuple):
    """``last_report`` is when the copy reported progress last, or started (nanoseconds since 1970)."""

    shard_id: int
    node_id: int
    attempt: int
    last_report: int


def find_stuck_copies(snapshot: Snapshot, now: int, timeout: int = STUCK_TIMEOUT) -> Iterator[StuckCopy]:
    """The copies that neither started nor reported progress in the last ``timeout`` nanoseconds.

    A copy from or to a node that is down for maintenance only waits, and so does one that lacks space on a live node.
    """
    away = {node.id for node in snapshot.nodes() if node.is_in_maintenance(now) and not snapshot.is_live(node.id)}
    for _, shard, owner in snapshot.shards_of(None, OwnerStatus.COPYING):
        if owner.node_id in away or owner.source in away:
            continue
        progress = snapshot.progress(shard.id, owner.node_id)
        if progress is not None and progress.missing_bytes and snapshot.is_live(owner.node_id) is not False:
            continue
        reported = 0 if progress is None or progress.attempt != owner.attempt else progress.updated
        last_report = max(reported, owner.since or 0)
        if now - last_report >= timeout:
            yield StuckCopy(shard.id, owner.node_id, owner.attempt, last_report)


class StuckCopyService(ClusterService):
    """Logs each stuck copy once, and shows them in `agent status` and the metrics while they are stuck.

    `shard status` and `shard explain` show a stalled copy sooner, without this service. ``interval`` is in seconds,
    ``timeout`` in nanoseconds.
    """

    name = "stuck"

    def __init__(self, *, interval: float = 60.0, timeout: int = STUCK_TIMEOUT) -> None:
        self.interval = interval
        self._timeout = timeout
        self._logged: set[tuple[int, int, int]] = set()

    def run(self, context: PassContext) -> str:
        copies = find_stuck_copies(context.store.latest(), context.now(), self._timeout)
        found = {(copy.shard_id, copy.node_id, copy.attempt): copy for copy in copies}
        for key in found.keys() - self._logged:
            log.warning("%s", _describe(found[key]))
        self._logged = set(found)
        if found:
            longest = min(found.values(), key=lambda copy: copy.last_report)
            more = f"; and {len(found) - 1} more: `etcdmeta shard status --copying`" if len(found) > 1 else ""

            def is_outdated() -> bool:
                return {*find_stuck_copies(context.store.latest(), context.now(), self._timeout)} != {*found.values()}

            context.notes.append(ServiceNote(_describe(longest) + more, len(found), is_outdated))
        return ""


def _describe(copy: StuckCopy) -> str:
    return (
        f"the copy of shard {copy.shard_id} to node {copy.node_id} has made no progress since "
        f"{format_time(copy.last_report)}; see `etcdmeta shard explain {copy.shard_id}`"
    )
