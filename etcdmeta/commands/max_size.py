"""`ExpireBySize`: deletes the oldest shard groups of a policy that is larger than its max size."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    require_readable_range,
    unchanged,
)
from etcdmeta.commands.group import delete_copy_progress, update_group
from etcdmeta.commands.group_maintenance import MAX_EXPIRED_PER_STEP, groups_of_next_step
from etcdmeta.commands.hold import require_not_held
from etcdmeta.model.max_size import GroupSize, PolicyUsage, add_up, measure_usage
from etcdmeta.model.names import format_policy, format_size, list_some
from etcdmeta.model.times import check_time, format_time
from etcdmeta.records import keys


class ExpireBySize(Command):
    """Marks the oldest shard groups of a policy as deleted, until it is no larger than its max size.

    The nodes delete the files of these groups without a grace period. `etcdmeta.model.max_size` has the rules.

    - ``now``: the time that decides which groups have begun. It is a field for the same reason as in
      `ExpireShardGroups`.
    - ``group_ids``: if not empty, only these groups, as far as they still exceed the max size.
    - ``force``: also above twice the max size if the disks do not confirm that. An operator must have seen the groups.

    Compares: ``mod(rp/P/info)``, because the max size may have been raised, and all groups of the policy, because one
    that has counted may have been deleted. The sizes are not compared, because they are minutes old anyway.
    Writes: ``group`` of each, with the time of deletion and the max size; deletes the progress of their copies.
    Result: ``group_ids``.
    Errors: `InvalidTime`, `DatabaseNotFound`, `PolicyNotFound`, `ClusterHeld`, `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "expire by size"

    now: int
    database: str
    policy: str
    group_ids: tuple[int, ...] = ()
    force: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_time(self.now)
        snapshot = context.snapshot
        policy = snapshot.policy(self.database, self.policy)
        name = format_policy(policy.database.name, policy.name)
        if not policy.max_size:
            return unchanged(f"{name} has no max size", {"group_ids": []})
        usage = measure_usage(policy, self.now)
        if usage.is_implausible and not self.force:
            reason = "has more than twice its max size, which the disks do not confirm"
            return unchanged(f"{name} {reason}, so it loses nothing", {"group_ids": []})
        due = self._find_due(usage)
        if not due:
            return unchanged(f"no shard group of {name} is due for its max size", {"group_ids": []})

        what = f"delete shard groups of {name} for its max size"
        require_not_held(snapshot, what)
        all_groups = keys.groups_range(policy.database.id, policy.id)
        require_readable_range(snapshot, *all_groups, f"cannot {what}")  # The oldest group may be among those.
        step = groups_of_next_step([snapshot.group(group.id) for group in due[:MAX_EXPIRED_PER_STEP]])
        builder = TransactionBuilder()
        builder.require_mod_revision(keys.policy_info(policy.database.id, policy.id), policy.mod_revision)
        builder.require_unchanged_range(*all_groups, snapshot.revision)
        for group in step:
            update_group(
                builder, group.model_copy(update={"deleted_at": self.now, "exceeded_max_size": policy.max_size})
            )
            delete_copy_progress(builder, group)
        summary = _describe_deletion(name, usage, due[: len(step)])
        if len(step) < len(due):
            summary += f"; further steps delete {len(due) - len(step):,} more"
        return builder.build(summary, {"group_ids": [group.id for group in step]}, more=len(step) < len(due))

    def _find_due(self, usage: PolicyUsage) -> list[GroupSize]:
        named = set(self.group_ids)
        return [group for group in usage.find_excess() if not named or group.id in named]


def expire_shown_groups(database: str, policy: str, usage: PolicyUsage, now: int) -> ExpireBySize | None:
    """Returns the command for the excess that an operator is asked about. None if there is none.

    It overrides the doubt about the sizes only if the operator has seen that doubt.
    """
    if not (group_ids := tuple(group.id for group in usage.find_excess())):
        return None
    return ExpireBySize(now=now, database=database, policy=policy, group_ids=group_ids, force=usage.is_implausible)


def name_groups(groups: Sequence[GroupSize]) -> str:
    """Returns ``shard group 3`` or ``shard groups 3, 4``, shortened if they are many."""
    noun = "shard group" if len(groups) == 1 else "shard groups"
    return f"{noun} {list_some([group.id for group in groups])}"


def _describe_deletion(policy_name: str, usage: PolicyUsage, groups: Sequence[GroupSize]) -> str:
    return (
        f"{policy_name} has {format_size(usage.settled_bytes)}, above its max size of {format_size(usage.max_size)}: "
        f"marked {name_groups(groups)} as deleted ({format_size(add_up(groups).min_bytes)}, until "
        f"{format_time(groups[-1].end)})"
    )
