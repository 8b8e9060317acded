"""What the screens say about the max size of a policy: its use, and what a deletion for it gives up."""

from __future__ import annotations

from etcdmeta.model.max_size import PolicyUsage, add_up, find_oldest_time, measure_usage
from etcdmeta.model.names import format_policy, format_size, pluralize
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.report.size_text import describe_total, format_size_cell
from etcdmeta.report.text import format_period, format_period_start

_NO_GRACE = "the nodes delete their files at once, without a grace period"


def describe_usage(policy: PolicyView, now: int) -> str:
    """Returns ``uses 412 GiB of its max size of 500 GiB, back to 2026-11-09``, for a policy with a max size."""
    size = measure_usage(policy, now).size
    text = f"uses {format_size_cell(size.bytes, size.min_bytes)} of its max size of {format_size(policy.max_size)}"
    oldest = find_oldest_time(policy)
    return text if oldest is None else f"{text}, back to {format_period_start(oldest)}"


def needs_consent(policy: PolicyView, max_size: int, now: int) -> bool:
    """Whether a new max size, which may be 0, lets retention delete groups that it would keep otherwise.

    A higher one does so if the policy is still too large, but no longer has more than twice that size.
    """
    if not max_size or not policy.group_count():
        return False
    if not policy.max_size or max_size < policy.max_size:
        return True
    before, after = measure_usage(policy, now), measure_usage(policy, now, max_size)
    return before.is_implausible and not after.is_implausible and bool(after.find_excess())


def describe_new_max_size(policy: PolicyView, usage: PolicyUsage) -> str:
    """Returns what an operator consents to with a max size that `needs_consent`."""
    setting = f"with a max size of {format_size(usage.max_size)}"
    if not usage.find_excess():
        name = format_policy(policy.database.name, policy.name)
        return (
            f"{setting}, no shard group of {name} is deleted now; {_describe_size(usage)}; while it is larger than "
            f"the max size, retention deletes the oldest groups, and {_NO_GRACE}"
        )
    when = "now"
    if policy.snapshot.is_held:
        when = "after the release of the cluster" + (", if you confirm it then" if usage.is_implausible else "")
    return (
        f"{setting}, {_describe_groups(policy, usage, when)}; {_describe_size(usage)}; retention then keeps deleting "
        f"the oldest groups, and {_NO_GRACE}"
    )


def describe_excess(policy: PolicyView, usage: PolicyUsage) -> str:
    """Returns what an operator consents to by deleting the groups that exceed the max size."""
    groups = _describe_groups(policy, usage, "now")
    return f"for its max size of {format_size(usage.max_size)}, {groups}, and {_NO_GRACE}; {_describe_size(usage)}"


def _describe_groups(policy: PolicyView, usage: PolicyUsage, when: str) -> str:
    excess = usage.find_excess()
    period = format_period(min(group.start for group in excess), excess[-1].end)
    name, size = format_policy(policy.database.name, policy.name), describe_total(add_up(excess), "shard", "shards")
    return (
        f"{name} loses {len(excess):,} of its {pluralize(len(usage.groups), 'shard group')} {when} ({size}, {period})"
    )


def _describe_size(usage: PolicyUsage) -> str:
    text = f"one copy of it is reported as {describe_total(usage.size, 'shard', 'shards')}"
    if usage.is_implausible:
        text += ", more than twice the max size, so make sure that this is right"
    if usage.size.unknown:
        text += "; more groups can be deleted when all sizes are known"
    return text
