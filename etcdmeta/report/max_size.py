"""What the screens say about the max size of a policy: its use, and what a deletion for it gives up."""

from __future__ import annotations

from etcdmeta.model.max_size import PolicyUsage, add_up, find_oldest_time, measure_usage
from etcdmeta.model.names import format_size, pluralize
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


def needs_consent(policy: PolicyView, max_size: int | None) -> bool:
    """Whether a new max size, which may be 0 or None, lets retention delete groups that it would keep otherwise."""
    if not max_size or not policy.group_count():
        return False
    return not policy.max_size or max_size < policy.max_size


def describe_new_max_size(policy_name: str, usage: PolicyUsage, *, is_held: bool) -> str:
    """Returns what an operator consents to with a new or lower max size."""
    if not usage.find_excess():
        return (
            f"with a max size of {format_size(usage.max_size)}, no shard group of {policy_name} is deleted now "
            f"({_describe_size(usage)}); while it is larger, retention deletes the oldest ones, and {_NO_GRACE}"
        )
    when = "after the release of the cluster" if is_held else "now"
    return (
        f"with a max size of {format_size(usage.max_size)}, {_describe_groups(policy_name, usage)} {when} "
        f"({_describe_size(usage)}); retention then keeps deleting the oldest ones, and {_NO_GRACE}"
    )


def describe_excess(policy_name: str, usage: PolicyUsage) -> str:
    """Returns what an operator consents to by deleting the groups that exceed the max size."""
    return (
        f"for its max size of {format_size(usage.max_size)}, {_describe_groups(policy_name, usage)} "
        f"({_describe_size(usage)}), and {_NO_GRACE}"
    )


def _describe_groups(policy_name: str, usage: PolicyUsage) -> str:
    excess = usage.find_excess()
    period = format_period(min(group.start for group in excess), excess[-1].end)
    size = describe_total(add_up(excess), "shard", "shards")
    return (
        f"{policy_name} loses {len(excess):,} of its {pluralize(len(usage.groups), 'shard group')} ({period}, {size})"
    )


def _describe_size(usage: PolicyUsage) -> str:
    return f"its reported size is {describe_total(usage.size, 'shard', 'shards')}"
