"""etcd's alarms. While it has one, it answers reads as usual, but accepts no change and grants no lease."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from etcdmeta.errors import Unavailable
from etcdmeta.report.advice import Advice
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore

_CAUSES = {
    "NOSPACE": "etcd is full",
    "CORRUPT": "the data of etcd's members differs",
}
_WAYS_OUT = {
    "NOSPACE": "As etcd's user root, compact and defragment etcd, then run `etcdctl alarm disarm`.",
    "CORRUPT": "`etcdctl alarm list` names the member whose data differs. Replace it, then run `etcdctl alarm disarm`.",
}


def find_alarm_troubles(alarms: Collection[str]) -> list[Trouble]:
    """They share their steps, because the first would hide those of the others."""
    steps = [Advice(remark=_WAYS_OUT.get(alarm, "See `etcdctl alarm list`.")) for alarm in alarms]
    if "NOSPACE" in alarms:
        steps.append(Advice("etcdmeta help faults", 'has the commands, under "A full etcd"'))
    return [Trouble.of(TroubleKind.ETCD_ALARM, _CAUSES.get(a, "etcd has a problem"), a, steps=steps) for a in alarms]


def read_alarms(store: MetaStore, timeout: float | None = None) -> tuple[str, ...]:
    """Each member knows the alarms of all, so the first answer is enough. Raises `Unavailable` if there is none."""
    deadline, followed = store.internal.deadline(timeout), store.freshness().endpoint
    *first, last = sorted(store.strategy.endpoints, key=lambda endpoint: endpoint != followed)
    for endpoint in first:
        now = time.monotonic()
        with suppress(Unavailable):
            # Half of the time is kept for the others, in case this one has frozen just now.
            return store.strategy.status(endpoint, deadline=now + (deadline - now) / 2).etcd_alarms
    return store.strategy.status(last, deadline=deadline).etcd_alarms
