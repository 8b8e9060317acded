"""The spans in which a node reports when it has verified its shards."""

from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.model.verification_record import Verification
from etcdmeta.model.verification_results import find_reported_time, summarise_times
from tests.sizes import examples


def read_back(times, **options):
    record = Verification(node_id=1, revision=5, reported_at=5, verified=summarise_times(times, **options))
    return record, {shard_id: find_reported_time(record, shard_id, 5, 5) for shard_id, _ in times}


@settings(max_examples=examples(150))
@given(st.dictionaries(st.integers(1, 60), st.none() | st.integers(0, 30 * DAY)), st.integers(1, 8))
def test_spans_are_few_and_never_claim_more_or_later_than_is_true(times, limit):
    record, claimed = read_back(sorted(times.items()), limit=limit)
    assert len(record.verified) <= limit
    for shard_id, time in claimed.items():
        assert time is None or (times[shard_id] is not None and time <= times[shard_id])
    if len(times) <= limit:
        assert claimed == times
    if None not in times.values():
        assert None not in claimed.values()


def test_one_shard_that_was_verified_later_keeps_its_time():
    times = {shard_id: shard_id * SECOND for shard_id in range(1, 3000)} | {700: 3 * DAY}
    _, claimed = read_back(sorted(times.items()))
    assert claimed[700] == 3 * DAY
    assert all(time - claimed[shard_id] < 60 * SECOND for shard_id, time in times.items())


def test_a_span_does_not_cover_copies_that_are_newer_than_the_report():
    record, _ = read_back([(1, 3)])
    assert find_reported_time(record, 1, create_revision=6, serves_since=5) is None
    assert find_reported_time(record, 1, create_revision=5, serves_since=6) is None
