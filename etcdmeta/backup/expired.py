"""Expired shard groups in metadata that is about to be imported or restored: retention would delete them soon after."""

from __future__ import annotations

import time

from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.expiry import expired_groups
from etcdmeta.model.names import pluralize
from etcdmeta.model.retention import FOREVER
from etcdmeta.model.snapshot import Snapshot

MAX_POLICIES_SHOWN = 8


def find_expired(snapshot: Snapshot, *, keep: bool) -> tuple[str, list[RetentionPolicy]]:
    """Return a sentence about the expired groups, empty if there are none.

    With ``keep``, also return their policies, changed so that they keep data forever.
    """
    policies = [policy for policy, _ in expired_groups(snapshot, time.time_ns())]
    if not policies:
        return "", []
    count = pluralize(len(policies), "expired shard group")
    if not keep:
        return f"retention will delete {count} soon; --keep-expired keeps them", []
    by_id = {policy.id: policy for policy in policies}
    names = [f"{policy.database.name}.{policy.name} ({policy.duration.influxql()})" for policy in by_id.values()]
    listed = ", ".join(names[:MAX_POLICIES_SHOWN]) + " …" * (len(names) > MAX_POLICIES_SHOWN)
    return (
        f"{count} will be kept forever, until you set the duration again (`etcdmeta rp alter --help`): {listed}",
        [policy.record.model_copy(update={"duration": FOREVER}) for policy in by_id.values()],
    )
