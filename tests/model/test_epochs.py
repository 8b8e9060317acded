"""The chain of epochs: which state descends from which, and which restore gave up which."""

import pytest

from etcdmeta.errors import InvalidInput
from etcdmeta.model.durations import DAY, MILLISECOND
from etcdmeta.model.entities import ClusterRecord, RestoreNotice
from etcdmeta.model.epochs import (
    EARLIEST_STATE_TIME,
    ID_MARGIN,
    MAX_ID_MARGIN,
    ClusterState,
    KnownHistory,
    begin_epoch,
    compare_states,
    skip_ids,
    supersedes,
)

NOTHING = KnownHistory()
FIRST = ClusterRecord(cluster_id=7, epoch=1)
ANNOUNCED = FIRST.model_copy(
    update={"restore_notice": RestoreNotice(epoch=1, restored_generation=3, lost_generation=4), "read_only": True}
)
CHILD = begin_epoch(FIRST, epoch=2, generation=3, known=KnownHistory(generation=10), now=100)
GRANDCHILD = begin_epoch(CHILD, epoch=3, generation=12, known=NOTHING, now=200)
LATER_SIBLING = begin_epoch(FIRST, epoch=4, generation=3, known=NOTHING, now=300)
SIBLING_WITH_SLOW_CLOCK = begin_epoch(FIRST, epoch=5, generation=3, known=KnownHistory.of_record(CHILD), now=1)
BY_OLDER_RELEASE = FIRST.model_copy(update={"epoch": 6, "mod_revision": 9})
FOREIGN = ClusterRecord(cluster_id=8, epoch=9, mod_revision=9)


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ((FIRST, 5), (FIRST, 5), "same"),
        ((FIRST, 6), (FIRST, 5), "descendant"),
        ((FIRST, 4), (ANNOUNCED, 6), "descendant"),
        ((CHILD, 11), (FIRST, 3), "descendant"),
        ((CHILD, 11), (FIRST, 4), "forked"),
        ((GRANDCHILD, 13), (FIRST, 2), "descendant"),
        ((GRANDCHILD, 99), (CHILD, 13), "forked"),
        ((LATER_SIBLING, 11), (CHILD, 11), "forked"),
        ((BY_OLDER_RELEASE, 11), (FIRST, 1), "forked"),
        ((FOREIGN, 5), (FIRST, 5), "unrelated"),
    ],
)
def test_generations_compare_only_along_one_branch(one, other, expected):
    assert compare_states(ClusterState(*one), ClusterState(*other)) == expected
    assert compare_states(ClusterState(*other), ClusterState(*one)) == expected.replace("descendant", "ancestor")


@pytest.mark.parametrize(
    ("later", "earlier"),
    [
        (CHILD, FIRST),
        (GRANDCHILD, FIRST),
        (LATER_SIBLING, GRANDCHILD),
        (SIBLING_WITH_SLOW_CLOCK, CHILD),
        (BY_OLDER_RELEASE, FIRST),
    ],
)
def test_only_the_later_restore_supersedes(later, earlier):
    assert supersedes(later, earlier)
    assert not supersedes(earlier, later)
    assert not supersedes(later, later)
    assert not supersedes(FOREIGN, later)


def test_new_epoch_ends_the_announcement_and_continues_above_all_that_is_known():
    known = KnownHistory(highest_ids={"shard": 9})
    new = begin_epoch(ANNOUNCED, epoch=2, generation=4, known=known, now=1)
    assert (new.read_only, new.restore_notice, new.held, new.generation_base) == (False, None, True, 4)
    assert new.epoch_start.parent_generation == 3
    assert new.highest_shard_before_restore == 9 + ID_MARGIN
    again = begin_epoch(new, epoch=3, generation=5, known=NOTHING, now=2)
    assert again.highest_shard_before_restore == 9 + 2 * ID_MARGIN


@pytest.mark.parametrize(("epoch", "margin"), [(0, 1), (1, 1), (2, 1), (2**64, 1), (9, -1), (9, 2**63)])
def test_used_epochs_and_impossible_margins_are_refused(epoch, margin):
    with pytest.raises(InvalidInput):
        begin_epoch(CHILD, epoch=epoch, generation=11, known=NOTHING, now=1, id_margin=margin)


SAVED_AT = EARLIEST_STATE_TIME + DAY


def skip(milliseconds, *, known_shard=0, since=SAVED_AT, id_margin=None):
    """Restores a state with 9 shards, so long after `SAVED_AT`."""
    restored, known = (KnownHistory(highest_ids={"shard": highest}) for highest in (9, known_shard))
    return skip_ids(id_margin, restored=restored, known=known, since=since, now=SAVED_AT + milliseconds * MILLISECOND)


@pytest.mark.parametrize(
    ("skipped", "shard_counter", "margin"),
    [
        pytest.param(skip(500), 509 + ID_MARGIN, 500 + ID_MARGIN, id="by the time"),
        pytest.param(skip(500, known_shard=109), 509 + ID_MARGIN, 400 + ID_MARGIN, id="few lost ids"),
        pytest.param(skip(500, known_shard=900), 900 + ID_MARGIN, ID_MARGIN, id="many lost ids"),
        pytest.param(skip(-500), 9 + ID_MARGIN, ID_MARGIN, id="slow clock"),
        pytest.param(skip(10**13), 9 + MAX_ID_MARGIN, MAX_ID_MARGIN, id="fast clock"),
        pytest.param(skip(0, since=0), 86_400_009 + ID_MARGIN, 86_400_000 + ID_MARGIN, id="unknown time"),
        pytest.param(skip(500, known_shard=20, id_margin=0), 20, 0, id="given"),
    ],
)
def test_the_margin_follows_the_time_unless_it_is_given(skipped, shard_counter, margin):
    assert (skipped.counters["shard"], skipped.margin) == (shard_counter, margin)


def test_a_restore_that_knows_nothing_gets_above_one_that_knew_the_ids_of_an_earlier_one():
    hour = 3_600_000
    first = skip(24 * hour).counters["shard"]
    second = skip(25 * hour, known_shard=first + 1000).counters["shard"]
    assert skip(25 * hour + 1000).counters["shard"] >= second + 1000
