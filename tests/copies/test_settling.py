"""Which part of a copy's size is settled, with the default waits."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.copies.settling import SettledSizes
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.model.durations import DAY, MINUTE
from etcdmeta.model.size_record import ShardSize
from tests.commands.conftest import MONDAY, SimulatedCluster

ENDED, PRESENT, UNLISTED = 1, 2, 99


def make_cluster():
    """Nodes 1 and 2 own the shard of Monday, which has ended, and that of the present."""
    cluster = SimulatedCluster()
    cluster.add_nodes(2)
    cluster.add_database(replicas=2, group_duration="1d")
    for day in (0, 1):
        cluster.add_group(MONDAY + day * DAY)
    return cluster


def follow(cluster, shard_id, answers):
    """``answers``: the minute, the size, and whether the engine calls it settled. Returns each settled size."""
    settling, found = SettledSizes(DEFAULT_TIMES, 1), []
    for minute, size, is_settled in answers:
        sizes = {} if size is None else {shard_id: ShardSize(size, is_settled)}
        below = settling.update(cluster.snapshot, sizes, MONDAY + DAY + minute * MINUTE, minute * 60)
        found.append(below.get(shard_id, size))
    return found


@pytest.mark.parametrize(
    ("shard_id", "answers", "expected"),
    [
        (ENDED, [(0, 10, True), (1, 20, False), (600, 20, False), (601, 11, True)], [10, 10, 10, 11]),
        (PRESENT, [(0, 10, True), (1, 20, False), (2, 30, True)], [10, 10, 30]),
        (ENDED, [(0, 10, True), (1, 40, False), (9, 20, False), (1440, 50, False), (1441, 50, False)], [*[10] * 4, 20]),
        (ENDED, [(0, 10, True), (1, 5, False), (2, 9, False)], [10, 5, 5]),
        (ENDED, [(0, 10, None), (59, 10, None), (60, 20, None), (119, 20, None), (120, 20, None)], [0, 0, 10, 10, 20]),
        (ENDED, [(0, 10, True), (1, 20, None), (50, 10, None), (51, 20, None), (110, 20, None)], [10] * 5),
        (ENDED, [(0, 10, None), (30, None, None), (60, 10, None)], [0, None, 10]),
        (PRESENT, [(0, 10, None), (1, 20, None)], [10, 20]),
        (UNLISTED, [(0, 10, None), (60, 10, None)], [0, 10]),
    ],
    ids=[
        "sent again",
        "settled growth",
        "steady overwrites count with their least size after a day",
        "a fall counts at once",
        "an hour if the engine cannot say",
        "a compaction ends the wait",
        "an unknown size does not",
        "the present does not wait for that hour",
        "files of no group",
    ],
)
def test_growth_counts_when_it_has_settled_or_lasted(shard_id, answers, expected):
    assert follow(make_cluster(), shard_id, answers) == expected


@given(st.lists(st.tuples(st.sampled_from([0.1, 0.5, 7, 31]), st.integers(0, 50)), max_size=40))
def test_the_settled_size_is_the_least_of_the_last_hour(changes):
    """It may be that of a slightly longer time. A size holds until the next answer."""
    answers, minute = [(-100, 0, None)], 0
    for pause, size in changes:
        answers.append((minute := minute + pause, size, None))

    def find_least(last, minutes):
        first = max(place for place in range(last + 1) if answers[place][0] <= answers[last][0] - minutes)
        return min(size for _, size, _ in answers[first : last + 1])

    for place, settled in enumerate(follow(make_cluster(), ENDED, answers)[1:], start=1):
        assert find_least(place, 61.1) <= settled <= find_least(place, 59.9)


@pytest.mark.parametrize(
    ("reports", "expected"), [({1: 7, 2: 3}, 7), ({2: 3}, 3), ({2: 30}, 20), ({}, 0), ({1: None}, 0)]
)
def test_a_restart_continues_with_its_own_report_and_a_new_copy_with_those_of_the_others(reports, expected):
    """None is the report of a release that counts overwritten values."""
    cluster = make_cluster()
    for node_id, settled in reports.items():
        epoch = cluster.snapshot.position.epoch
        cluster.run(*ReportSizes.split(node_id, epoch, [0], {ENDED: 40}, settled=settled and {ENDED: settled}))
    assert follow(cluster, ENDED, [(0, 20, False)]) == [expected]
