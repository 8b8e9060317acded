"""What retention would delete soon in metadata that is about to be imported or restored, by age or for a max size."""

from __future__ import annotations

import time
from collections.abc import Sequence

from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.expiry import expired_groups
from etcdmeta.model.names import format_policy, format_size, pluralize
from etcdmeta.model.retention import FOREVER
from etcdmeta.model.snapshot import PolicyView, Snapshot

MAX_POLICIES_SHOWN = 8


def find_expired(snapshot: Snapshot, *, keep: bool) -> tuple[str, list[RetentionPolicy]]:
    """Return a sentence about the expired groups and each max size, empty if there are none.

    With ``keep``, also return their policies, changed so that they keep these groups, and have no max size.
    """
    expired = [policy for policy, _ in expired_groups(snapshot, time.time_ns())]
    limited = list(snapshot.policies_with_max_size())
    parts = [_describe_expired(expired, keep=keep), _describe_max_sizes(limited, keep=keep)]
    sentence = "; ".join(filter(None, parts))
    if not keep:
        return sentence, []
    changed = {policy.id: policy.record.model_copy(update={"max_size": 0}) for policy in (*expired, *limited)}
    for policy in expired:
        changed[policy.id] = changed[policy.id].model_copy(update={"duration": FOREVER})
    return sentence, list(changed.values())


def _describe_expired(policies: Sequence[PolicyView], *, keep: bool) -> str:
    """Returns the sentence about the expired groups. ``policies`` has that of each group."""
    if not policies:
        return ""
    count = pluralize(len(policies), "expired shard group")
    if not keep:
        return f"retention will delete {count} soon; --keep-expired keeps them"
    by_id = {policy.id: policy for policy in policies}
    names = [f"{policy.database.name}.{policy.name} ({policy.duration.influxql()})" for policy in by_id.values()]
    listed = ", ".join(names[:MAX_POLICIES_SHOWN]) + " …" * (len(names) > MAX_POLICIES_SHOWN)
    return f"{count} will be kept forever, until you set the duration again (`etcdmeta rp alter --help`): {listed}"


def _describe_max_sizes(policies: Sequence[PolicyView], *, keep: bool) -> str:
    """Returns a sentence that names each max size, because only the nodes know which ones are exceeded."""
    if not policies:
        return ""
    listed = ", ".join(
        f"{format_policy(each.database.name, each.name)} ({format_size(each.max_size)})" for each in policies
    )
    if keep:
        return f"the max size is turned off, until you set it again (`etcdmeta rp alter --help`): {listed}"
    return f"retention will delete the oldest shard groups above the max size of {listed}; --keep-expired turns it off"
