"""The service ``retention`` with a max size."""

from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.model.durations import HOUR
from etcdmeta.records import keys
from etcdmeta.services.retention import RetentionService
from tests.services.support import NOW, WrongClock, create_groups, deleted_groups, local_and_etcd


def report_sizes(store, size):
    """The only node reports this size for each shard."""
    snapshot = store.snapshot()
    sizes = {shard.id: size for group in snapshot.groups() for shard in group.shards}
    store.execute_all(list(ReportSizes.split(1, snapshot.position.epoch, [0], sizes)))


@local_and_etcd
def test_a_pass_deletes_by_age_first_and_then_for_size_without_its_cap(world, new_context):
    store = world.open(clock=WrongClock())
    create_groups(store, 30, keep="27h")
    report_sizes(store, 10)
    store.alter_policy("d", "autogen", max_size="150B")
    context = new_context(store, "retention")
    done = RetentionService().run(context)
    assert done == "marked 2 expired shard groups as deleted; marked 13 shard groups as deleted for a max size"
    deleted = store.snapshot().policy("d").deleted_groups()
    assert [group.exceeded_max_size for group in deleted] == [0] * 2 + [150] * 13
    assert not context.notes
    assert "above its max size of 150 B: marked shard groups" in store.history(limit=1)[0].summary


def test_above_twice_the_max_size_a_note_asks_the_operator_until_the_sizes_are_right(local, new_context):
    store = local.open(clock=WrongClock())
    create_groups(store, 4, keep="INF")
    store.alter_policy("d", "autogen", max_size="100B")
    report_sizes(store, 30_000)
    context = new_context(store, "retention")
    assert RetentionService().run(context) == ""
    (note,) = context.notes
    assert ("deletes nothing above twice" in note.text, note.things, note.is_outdated()) == (True, 2, False)
    report_sizes(store, 30)
    assert note.is_outdated()
    assert RetentionService().run(context) == "marked 1 shard group as deleted for a max size"


def test_an_unreadable_group_stops_only_its_own_policy(local, new_context):
    store = local.open(clock=WrongClock())
    create_groups(store, 3, keep="INF")
    blocked = store.alter_policy("d", "autogen", max_size="20B")
    store.create_database("other", group_duration="1h", max_size="20B")
    *_, oldest = (store.create_shard_group("other", "autogen", NOW - hours * HOUR) for hours in range(3))
    report_sizes(store, 10)
    local.put_record(keys.group(blocked.database.id, blocked.id, NOW - 9 * HOUR, 999), b"\xff")
    store.read_consistent()
    context = new_context(store, "retention")
    RetentionService().run(context)
    assert deleted_groups(store) == [oldest.id]
    assert ["of d.autogen for its max size" in note.text for note in context.notes] == [True]
