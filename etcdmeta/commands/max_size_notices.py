"""Why a policy stays above its max size, or frees no space, in sentences for commands, the service and `health`."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from etcdmeta.commands.max_size import name_groups
from etcdmeta.commands.shard_size_notices import count_new_shards
from etcdmeta.model.counted_sizes import check_disk
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.expiry import find_overdue_excess
from etcdmeta.model.group_lengths import GROUPS_IN_MAX_SIZE
from etcdmeta.model.max_size import PolicyUsage, add_up, find_owners, measure_usage
from etcdmeta.model.names import format_policy, format_size, name_nodes, pluralize
from etcdmeta.model.retention import FOREVER
from etcdmeta.model.shard_growth import list_unmeasured, select_overdue
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.quoting import quote_arguments, quote_word

_MAX_WARNED_POLICIES: Final = 3


def describe_max_size(
    snapshot: Snapshot, database: str, settings: RetentionPolicy, existing: PolicyView | None, now: int
) -> list[str]:
    """Returns the notices of a command that leaves a policy with these settings. ``existing``: None for a new one."""
    if not settings.max_size:
        return []
    policy_name = format_policy(database, settings.name)
    notices = []
    if existing is not None and existing.max_size and _is_longer(settings.duration, existing.duration):
        command = f"etcdmeta rp alter {quote_arguments(policy_name, options='--max-size off')}"
        notices.append(
            f"retention still deletes the oldest shard groups of {policy_name} while it is larger than its max size of "
            f"{format_size(settings.max_size)}; to keep them for the whole duration: `{command}`"
        )
    if existing is None or _list_group_settings(existing.record) != _list_group_settings(settings):
        notices += _describe_large_groups(snapshot, policy_name, settings, now)
    if existing is None or existing.max_size != settings.max_size:
        if existing is not None:
            notices += _describe_unmeasured(policy_name, existing, now)
        notices += _describe_waiting_nodes(snapshot, {node.id for node in snapshot.nodes()})
    return notices


def warn_of_max_sizes(snapshot: Snapshot, now: int) -> list[str]:
    """Returns the warnings about all policies with a max size, as far as the snapshot shows their causes."""
    policies = list(snapshot.policies_with_max_size())
    found = ([*explain_excess(policy, now), *_describe_unmeasured(_name(policy), policy, now)] for policy in policies)
    by_policy = list(filter(None, found))
    warnings = [warning for of_policy in by_policy[:_MAX_WARNED_POLICIES] for warning in of_policy]
    if (more := len(by_policy) - _MAX_WARNED_POLICIES) > 0:
        others = pluralize(more, "other policy", "other policies")
        warnings.append(f"the max size of {others} is not kept either; `etcdmeta rp list -o wide` shows the sizes")
    owners = {node_id for policy in policies for node_id in find_owners(policy)}
    return [*warnings, *_describe_waiting_nodes(snapshot, owners)]


def _is_longer(duration: int, before: int) -> bool:
    return before != FOREVER and (duration == FOREVER or duration > before)


def _list_group_settings(settings: RetentionPolicy) -> tuple[object, ...]:
    """Returns what decides the size of a full group, and the max size."""
    return settings.max_size, settings.shard_size, settings.shards_per_group, settings.replicas, settings.node_selector


def _describe_large_groups(snapshot: Snapshot, policy_name: str, settings: RetentionPolicy, now: int) -> Iterator[str]:
    """Yields a warning if the shard size allows larger groups than the max size alone would."""
    count = count_new_shards(snapshot, settings, now) if settings.shard_size else 0
    if (group_size := count * settings.shard_size) * GROUPS_IN_MAX_SIZE > settings.max_size:
        command = f"etcdmeta rp alter {quote_arguments(policy_name, options='--shard-size off')}"
        yield (
            f"the shard size of {policy_name} is too large for its max size of {format_size(settings.max_size)}: "
            f"retention deletes whole groups, and a group of {pluralize(count, 'shard')} can have "
            f"{format_size(group_size)}; to keep groups below a tenth of the max size: `{command}`"
        )


def _name(policy: PolicyView) -> str:
    return format_policy(policy.database.name, policy.name)


def _add_up_largest_copies(policy: PolicyView) -> int:
    return policy.snapshot.policy_size(policy.database.name, policy.name).one_copy.min_bytes


# --- The policy stays above its max size


def explain_excess(policy: PolicyView, now: int) -> list[str]:
    """Returns why a policy stays above its max size. Empty if it fits, or will after the next pass of retention.

    An excess of up to one full group is normal: late points can take a policy there between any two passes.
    """
    tolerated = policy.max_size + policy.max_size // GROUPS_IN_MAX_SIZE
    if not policy.max_size or _add_up_largest_copies(policy) <= tolerated:  # This spares most policies the rest.
        return []
    usage = measure_usage(policy, now)
    warnings = list(_describe_future(policy, usage))
    warnings += _describe_unbelieved(policy, usage) or _describe_unequal_copies(policy, usage)
    if usage.settled_bytes > tolerated and (cause := _find_cause(policy, usage, now)):
        size, max_size = format_size(usage.settled_bytes), format_size(usage.max_size)
        warnings.append(f"{_name(policy)} has {size}, above its max size of {max_size}: {cause}")
    elif usage.size.min_bytes - usage.settled_bytes > usage.max_size:
        warnings.append(_describe_unsettled(policy, usage))
    return warnings


def explain_waiting(policy: PolicyView, usage: PolicyUsage) -> list[str]:
    """Returns why a policy loses no group now, although its reported sizes may exceed its max size."""
    unsettled = [_describe_unsettled(policy, usage)] if usage.once_settled().find_excess() else []
    return [*_describe_unbelieved(policy, usage), *unsettled]


def _describe_unsettled(policy: PolicyView, usage: PolicyUsage) -> str:
    size, unsettled = usage.size.min_bytes, usage.size.min_bytes - usage.settled_bytes
    return (
        f"{_name(policy)} has {format_size(size)}, above its max size of {format_size(usage.max_size)}: retention "
        f"waits for {format_size(unsettled)} to settle; if the policy is still too large then, it loses its oldest "
        "groups"
    )


def _find_cause(policy: PolicyView, usage: PolicyUsage, now: int) -> str:
    """Returns why retention does not make a policy fit that is too large. Empty if its next pass will."""
    snapshot, excess = policy.snapshot, usage.find_excess()
    if not excess:
        return _describe_oversized(usage)
    if snapshot.is_held:
        return "retention waits, because the cluster is held after a restore; see `etcdmeta cluster files`"
    if snapshot.cluster is not None and snapshot.cluster.read_only:
        return "retention deletes nothing while the cluster is read-only"
    if usage.is_implausible:
        return _describe_doubt(policy, usage)
    if find_overdue_excess(usage, now):
        return (
            f"retention has not deleted {name_groups(excess)} yet; it looks every 30 min, and "
            "`etcdmeta agent status` shows whether it runs"
        )
    return ""


def _describe_doubt(policy: PolicyView, usage: PolicyUsage) -> str:
    """Returns what an operator must do about a policy that has more than twice its max size."""
    node_ids = {node_id for node_id, unconfirmed in usage.unconfirmed.items() if unconfirmed}
    reported, disk = check_disk(policy.snapshot, first := min(node_ids))
    found = "were not measured" if disk.found_bytes is None else f"take {format_size(disk.found_bytes)}"
    sizes = f"etcdmeta shard status --rp {quote_word(_name(policy))} --sort size"
    delete = f"etcdmeta group delete --expired {quote_arguments(_name(policy))}"
    return (
        "retention deletes nothing above twice the max size, because no disk confirms the sizes of "
        f"{name_nodes(node_ids)} ({name_nodes([first])} reports {format_size(reported)}, and its files {found}); "
        f"if those in `{sizes}` are wrong, correct the engine; otherwise raise the max size, or let `{delete}` delete "
        f"the oldest {pluralize(len(usage.find_excess()), 'shard group')}"
    )


def _describe_oversized(usage: PolicyUsage) -> str:
    if not (groups := usage.find_oversized()):
        return f"shard group {usage.groups[-1].id} is among the newest, and stays until a newer one has begun"
    verb = "has" if len(groups) == 1 else "have"
    return (
        f"{name_groups(groups)} {verb} {format_size(add_up(groups).min_bytes)}, but a group counts with at most half "
        "the max size, so that the newest points stay; if new groups get that large, too, raise the max size"
    )


def _describe_future(policy: PolicyView, usage: PolicyUsage) -> Iterator[str]:
    """Yields a warning if groups of the future take the policy above its max size, by more than a usual group."""
    groups = [group for group in usage.future if group.size.min_bytes]
    ahead = add_up(groups).min_bytes
    if ahead > usage.max_size // GROUPS_IN_MAX_SIZE and ahead + usage.size.min_bytes > usage.max_size:
        command = f"etcdmeta group list {quote_arguments(_name(policy))}"
        yield (
            f"{_name(policy)} exceeds its max size of {format_size(usage.max_size)} with {format_size(ahead)} in the "
            f"future ({name_groups(groups)}), which retention neither counts nor deletes; a client's clock may be "
            f"ahead, see `{command}`"
        )


# --- The sum lacks bytes


def _describe_unmeasured(policy_name: str, policy: PolicyView, now: int) -> list[str]:
    """Returns a warning if shards count as 0, because their owners should have reported their sizes, but have not."""
    shards = list(select_overdue(policy.snapshot, list_unmeasured(policy), now))
    if not shards:
        return []
    silent = {node_id for shard in shards for node_id in shard.node_ids}
    verb = "reports" if len(silent) == 1 else "report"
    return [
        f"the max size of {policy_name} does not count {pluralize(len(shards), 'shard')}, for which "
        f"{name_nodes(silent)} {verb} no sizes; `etcdmeta help lifecycle` says which nodes do"
    ]


def _describe_unbelieved(policy: PolicyView, usage: PolicyUsage) -> list[str]:
    """Returns a warning if owners report far more than their disks have in use."""
    if not usage.unbelieved_nodes:
        return []
    first = min(usage.unbelieved_nodes)
    reported, disk = check_disk(policy.snapshot, first)
    return [
        f"the max size of {_name(policy)} does not count the sizes of {name_nodes(usage.unbelieved_nodes)}, which "
        f"cannot be right: {name_nodes([first])} reports {format_size(reported)}, but has only "
        f"{format_size(disk.most_bytes or 0)} on its disk; correct how its engine measures shards"
    ]


def _describe_unequal_copies(policy: PolicyView, usage: PolicyUsage) -> Iterator[str]:
    """Yields a warning if the largest settled copies exceed the max size, and have half of it more than the least."""
    least = usage.size.min_bytes + add_up(usage.future).min_bytes
    largest = least + sum(group.surplus_bytes for group in (*usage.groups, *usage.future))
    if largest > usage.max_size and largest - least > usage.max_size // 2:
        yield (
            f"the copies of {_name(policy)} differ in size: the smallest, which its max size of "
            f"{format_size(usage.max_size)} counts, have {format_size(least)}, and the largest {format_size(largest)}; "
            "compare the sizes in `etcdmeta node list` with the disks"
        )


# --- The nodes do not free the space


def _describe_waiting_nodes(snapshot: Snapshot, node_ids: Collection[int]) -> Iterator[str]:
    """Yields a warning for those of the nodes that keep the files of groups that were deleted for size."""
    records = filter(None, map(snapshot.leftovers, node_ids))
    if endless := {record.node_id for record in records if record.grace is None}:
        yield (
            f"a max size frees no space on {name_nodes(endless)}, because the grace period is endless there; "
            "`etcdmeta cluster delete-files` deletes the files"
        )
