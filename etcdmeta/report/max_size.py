"""What the screens say about the max size of a policy: its use, and what a deletion for it gives up."""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.model.max_size import GroupSize, PolicyUsage, add_up, find_oldest_time, measure_usage
from etcdmeta.model.names import format_policy, format_size, name_nodes, pluralize
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.report.size_text import describe_total, format_size_cell
from etcdmeta.report.text import format_period, format_period_start

_NO_GRACE = "the nodes delete their files at once, without a grace period"


def describe_usage(policy: PolicyView, now: int) -> str:
    """Returns ``uses 412 GiB of its max size of 500 GiB, back to 2026-11-09``, for a policy with a max size."""
    usage = measure_usage(policy, now)
    size = format_size_cell(usage.size.bytes, usage.size.min_bytes)
    text = f"uses {size} of its max size of {format_size(policy.max_size)}{_describe_unsettled(usage)}"
    oldest = find_oldest_time(policy)
    return text if oldest is None else f"{text}, back to {format_period_start(oldest)}"


def needs_consent(policy: PolicyView, max_size: int, now: int) -> bool:
    """Whether a new max size, which may be 0, lets retention delete groups that it would keep otherwise.

    A higher one does so if the policy is still too large, but its sizes no longer need a confirmation.
    """
    if not max_size or not policy.group_count():
        return False
    if not policy.max_size or max_size < policy.max_size:
        return True
    before, after = measure_usage(policy, now), measure_usage(policy, now, max_size)
    return len(after.forecast_excess()) > len(before.forecast_excess())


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
    name, groups = format_policy(policy.database.name, policy.name), pluralize(len(usage.groups), "shard group")
    return f"{name} loses {len(excess):,} of its {groups} {when} ({_describe_extent(excess)})"


def _describe_extent(groups: Sequence[GroupSize]) -> str:
    period = format_period(min(group.start for group in groups), groups[-1].end)
    return f"{describe_total(add_up(groups), 'shard', 'shards')}, {period}"


def _describe_unsettled(usage: PolicyUsage) -> str:
    unsettled = usage.size.min_bytes - usage.settled_bytes
    return f" ({format_size(unsettled)} not settled yet)" if unsettled else ""


def _describe_size(usage: PolicyUsage) -> str:
    text = f"one copy of it is reported as {describe_total(usage.size, 'shard', 'shards')}"
    text += _describe_unsettled(usage)
    if usage.is_implausible:
        text += ", more than twice the max size, so make sure that this is right"
    if later := usage.once_settled().find_excess()[len(usage.find_excess()) :]:
        groups = pluralize(len(later), "shard group")
        text += f"; if that part stays, retention deletes {groups} for it later ({_describe_extent(later)})"
    if usage.unbelieved_nodes:
        text += f"; the sizes of {name_nodes(usage.unbelieved_nodes)} do not count, because they exceed the disks"
    if usage.size.unknown:
        text += "; more groups can be deleted when all sizes are known"
    return text
