"""`UntruncateShardGroups` undoes a truncation, unless another group uses the time range now."""

from __future__ import annotations

import pytest

from etcdmeta import errors
from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.commands.group_maintenance import MAX_UNTRUNCATED_PER_STEP, UntruncateShardGroups
from etcdmeta.records import keys
from etcdmeta.store import MetaStore
from tests.store.conftest import runs_on
from tests.store.worlds import DAY, NOW, World

STEP = 600 * 10**9
"""Ten minutes. The day of ``NOW`` ends two hours later."""


def create_truncated_group(store: MetaStore) -> int:
    """Create a shard group that is truncated ten minutes after ``NOW``. Returns its id."""
    store.add_node("a:1")
    store.create_database("metrics", duration="inf", group_duration="1d")
    group = store.create_shard_group("metrics", "autogen", NOW)
    store.truncate_shard_groups(NOW + STEP, force=True)
    assert store.snapshot().group(group.id).truncated_at == NOW + STEP
    return group.id


@runs_on("etcd")
def test_untruncation_restores_the_end(world: World) -> None:
    store = world.open()
    group_id = create_truncated_group(store)
    policy = store.snapshot().policy("metrics", "autogen")
    info = policy.mod_revision
    outcome = store.execute(UntruncateShardGroups(group_ids=(group_id,)))
    assert outcome.changed
    assert store.snapshot().group(group_id).truncated_at is None
    policy_after = store.snapshot().policy("metrics", "autogen")
    assert policy_after.mod_revision > info, "extending a group also writes its policy"
    assert policy_after.record.model_dump(exclude={"mod_revision"}) == policy.record.model_dump(
        exclude={"mod_revision"}
    )
    assert policy_after.group_id_at(NOW + 2 * STEP) == group_id
    assert not store.execute(UntruncateShardGroups(group_ids=(group_id,))).changed


def test_untruncation_names_the_group_in_its_way(local: World) -> None:
    store = local.open()
    group_id = create_truncated_group(store)
    later = store.create_shard_group("metrics", "autogen", NOW + 2 * STEP)
    assert later.start == NOW + STEP
    with pytest.raises(errors.Refused, match=f"shard group {later.id} covers") as caught:
        store.execute(UntruncateShardGroups(database="metrics"))
    assert caught.value.value == later.id
    assert store.snapshot().group(group_id).truncated_at is not None


def test_untruncation_conflicts_with_a_concurrent_new_group(local: World) -> None:
    """Both commands are prepared on the same snapshot. A compare makes the second one fail."""
    store = local.open()
    group_id = create_truncated_group(store)
    undo = store.plan(UntruncateShardGroups(group_ids=(group_id,)))
    create = store.plan(CreateShardGroup(database="metrics", policy="autogen", at=NOW + 2 * STEP))
    group = store.snapshot().group(group_id)
    info = keys.policy_info(group.database_id, group.policy_id)
    assert any(write.key == info for write in undo.writes if hasattr(write, "key"))
    assert any(getattr(compare, "key", None) == info for compare in create.compares)


@pytest.mark.long
def test_many_groups_are_untruncated_in_steps(local: World) -> None:
    store = local.open()
    store.add_node("a:1")
    store.create_database("metrics", duration="inf", group_duration="1d")
    count = MAX_UNTRUNCATED_PER_STEP + 3
    for number in range(count):
        store.create_shard_group("metrics", "autogen", NOW + number * DAY)
    store.truncate_shard_groups(NOW, force=True)
    first = store.execute(UntruncateShardGroups(database="metrics"))
    assert first.more
    assert store.execute(UntruncateShardGroups(database="metrics")).more is False
    assert all(group.truncated_at is None for group in store.snapshot().groups())


def test_untruncation_needs_groups_or_a_database(local: World) -> None:
    store = local.open()
    create_truncated_group(store)
    with pytest.raises(errors.InvalidInput, match="no shard groups are given"):
        store.execute(UntruncateShardGroups())
    with pytest.raises(errors.GroupNotFound):
        store.execute(UntruncateShardGroups(group_ids=(99,)))
