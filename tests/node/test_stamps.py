"""The parts behind "the later write wins": what an owner counts, what a coordinator learns, and what both send."""

import asyncio
import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from etcdmeta import clock, errors
from etcdmeta.model.durations import HOUR, MILLISECOND, SECOND
from etcdmeta.node.asking.versions import ShardStamp, ShardTimes, Versions, WriteVersions
from etcdmeta.node.data.stamps import (
    BOUND_LEAD,
    LATEST_CLOCK,
    MAX_VERSION,
    MEMORY_SECONDS,
    RULE_UNKNOWN,
    GreatestVersion,
    Stamp,
    find_origin,
    find_time,
)
from etcdmeta.node.storage import greatest_versions
from etcdmeta.node.storage.greatest_versions import GreatestVersions
from etcdmeta.node.wire import encoding

NOW = 1_800_000_000 * SECOND
SHARD, OTHER = 7, 8


@pytest.fixture(autouse=True)
def sleep(simulated_clock, monkeypatch):
    """Advances the monotonic clock and the counter."""
    monkeypatch.setattr(clock, "counter", lambda: int(clock.monotonic() * SECOND))
    return simulated_clock.sleep


# --- The owner


@pytest.fixture
def syncs(monkeypatch):
    monkeypatch.setattr(greatest_versions, "sync_folder", sync := Mock())
    return sync


@pytest.fixture
def start(tmp_path, syncs):
    """Returns the versions of a node that has just started."""

    async def run(_call, function):
        function()

    def load():
        versions = GreatestVersions(tmp_path, SimpleNamespace(run=run))
        versions.load()
        return versions

    return load


def store(versions, version, shard_id=SHARD):
    with versions.counting(shard_id, Stamp(version, clock.counter(), find_origin(version))):
        versions.save_bound(shard_id)


def list_files(folder):
    return sorted(file.name for file in (folder / "gate.versions").iterdir())


def test_an_answer_covers_exactly_the_writes_that_had_ended_at_a_moment(start, sleep):
    versions = start()
    for version in (20, 10, 30):
        sleep(2)
        store(versions, version)
    with versions.counting(SHARD, Stamp(40, clock.counter())):
        sleep(2)
        assert [versions.find_at(SHARD, second * SECOND) for second in (1, 2, 5, 6, 8)] == [0, 20, 20, 30, 30]
        assert (versions.find(SHARD), versions.find(OTHER)) == (40, 0)
    assert [versions.find_at(SHARD, second * SECOND) for second in (7, 8)] == [30, 40]


def test_an_answer_leaves_out_only_the_writes_of_the_askers_sequence(start):
    versions = start()
    for writes in itertools.product(itertools.product((10, 20, 30), (0, 1, 2)), repeat=3):
        for version, sequence in writes:
            with versions.counting(SHARD, Stamp(version, 0, 0, sequence)):
                pass
        for asker in (0, 1, 2):
            expected = max((version for version, sequence in writes if not asker or sequence != asker), default=0)
            assert versions.find_at(SHARD, clock.counter(), asker) == expected, (writes, asker)
        versions.remove(SHARD)


def test_the_leads_of_quick_restarts_do_not_add_up(start):
    store(start(), NOW)
    for _ in range(3):
        versions = start()
        with versions.counting(SHARD, Stamp(versions.find(SHARD) + 1, 0, find_origin(NOW))):
            versions.save_bound(SHARD)
    assert start().find(SHARD) == NOW + BOUND_LEAD + 3


def test_a_write_that_fails_is_counted_because_some_rows_may_be_stored(start):
    versions = start()
    with pytest.raises(OSError, match="full"), versions.counting(SHARD, Stamp(5, 0)):
        raise OSError("full")
    assert versions.find_at(SHARD, clock.counter()) == 5


def test_the_version_of_another_node_counts_for_all_moments_and_is_durable(start, sleep):
    versions = start()
    sleep(5)
    asyncio.run(versions.take_over(SHARD, NOW))
    asyncio.run(versions.take_over(SHARD, NOW - 1))
    assert versions.find_at(SHARD, 0) == start().find(SHARD) == NOW


def test_no_answer_is_too_low_after_many_writes(start, sleep):
    versions, numbers = start(), range(1, 2500)
    for number in numbers:
        sleep(0.125)
        store(versions, number)
    answers = [versions.find_at(SHARD, number * SECOND // 8) for number in numbers]
    assert all(answer >= number for answer, number in zip(answers, numbers, strict=True))
    assert answers[-500:] == list(numbers[-500:])


def test_an_idle_shard_forgets_its_time_but_not_its_greatest_version(start, sleep):
    versions = start()
    store(versions, NOW + HOUR)
    store(versions, NOW)
    sleep(2)
    assert versions.find_time(SHARD) == NOW + HOUR + 2 * SECOND
    sleep(MEMORY_SECONDS)
    store(versions, NOW, OTHER)
    assert (versions.find_time(SHARD), versions.find_at(SHARD, clock.counter())) == (0, NOW + HOUR)


def test_one_sync_covers_the_writes_up_to_the_bound_and_a_restart_begins_there(start, syncs, tmp_path):
    versions = start()
    for version, count in [(NOW, 1), (NOW + 1, 1), (NOW + BOUND_LEAD, 1), (NOW + BOUND_LEAD + 1, 2), (NOW, 2)]:
        store(versions, version)
        assert syncs.call_count == count
        assert start().find_at(SHARD, 0) >= versions.find(SHARD)
    assert list_files(tmp_path) == [f"{SHARD}.{NOW + 2 * BOUND_LEAD + 1}"]


def test_a_bound_whose_sync_has_failed_is_saved_again(start, syncs, tmp_path):
    versions = start()
    syncs.side_effect = [None, OSError("broken"), None]
    store(versions, NOW)
    with pytest.raises(OSError, match="broken"):
        store(versions, NOW + HOUR)
    store(versions, NOW + HOUR + 1)
    assert (syncs.call_count, len(list_files(tmp_path))) == (3, 1)
    assert start().find(SHARD) >= NOW + HOUR


def test_a_start_keeps_the_greatest_of_several_bounds_and_a_removal_only_those_of_other_shards(start, tmp_path):
    (tmp_path / "gate.versions").mkdir()
    for name in ("7.9", "7.100", "8.5", "7.x", "notes"):
        (tmp_path / "gate.versions" / name).touch()
    versions = start()
    assert (versions.find(SHARD), versions.find(OTHER)) == (100, 5)
    versions.remove(SHARD)
    assert (versions.find(SHARD), list_files(tmp_path)) == (0, ["7.x", "8.5", "notes"])


def test_a_node_does_not_start_with_unreadable_bounds(start, tmp_path):
    (tmp_path / "gate.versions").touch()
    with pytest.raises(errors.ConfigurationInvalid, match="cannot list the greatest versions"):
        start()


# --- The coordinator


def find_offset(times, shard_id, origin):
    return times.find_origin(shard_id, origin) - origin


@pytest.mark.parametrize(
    ("answers", "offset"),
    [
        ([RULE_UNKNOWN], 0),
        ([GreatestVersion(NOW - HOUR, NOW - HOUR)], 0),
        ([GreatestVersion(NOW, NOW + MILLISECOND - 1)], 0),
        ([GreatestVersion(NOW, NOW + HOUR)], HOUR),
        ([GreatestVersion(NOW, NOW + HOUR), GreatestVersion(NOW, NOW)], HOUR),
        # The version may be the bound of an owner that has restarted.
        ([GreatestVersion(NOW + BOUND_LEAD)], 0),
        ([GreatestVersion(NOW + HOUR)], HOUR - BOUND_LEAD),
    ],
)
def test_the_offset_of_a_shard(answers, offset):
    times = ShardTimes()
    for answer in answers:
        times.learn(SHARD, answer)
    assert [find_offset(times, shard_id, find_origin(NOW)) for shard_id in (SHARD, OTHER)] == [offset, 0]


def test_the_time_of_a_shard_repeats_no_jump_of_the_clock_and_is_forgotten_when_idle(sleep):
    times = ShardTimes()
    times.learn(SHARD, GreatestVersion(0, NOW + HOUR))
    sleep(2)
    for now in (NOW, NOW - HOUR, NOW + HOUR):
        assert now + find_offset(times, SHARD, find_origin(now)) == NOW + HOUR + 2 * SECOND
    for _ in range(2):
        sleep(MEMORY_SECONDS)
        times.learn(OTHER, RULE_UNKNOWN)
    assert find_offset(times, SHARD, find_origin(NOW)) == 0


def test_a_second_stamp_is_just_above_the_answer_and_only_in_its_shard():
    versions = WriteVersions(Versions(lambda: NOW).reserve_for_write(10), ShardTimes())

    def stamp(shard_id):
        stamped = versions.stamp(shard_id)
        return stamped.first, stamped.stamp.greatest

    assert stamp(SHARD) == (NOW, NOW + 9)
    for answer in (NOW + HOUR, NOW + 5):
        versions.raise_above(SHARD, answer)
        assert stamp(SHARD) == (NOW + HOUR + 1, NOW + HOUR + 10)
    assert stamp(OTHER) == (NOW, NOW + 9)


def test_only_versions_that_are_in_the_order_of_their_calls_share_a_sequence():
    clock_times = iter([NOW, NOW - SECOND, NOW - HOUR])
    versions = Versions(lambda: next(clock_times))
    writes = [WriteVersions(versions.reserve_for_write(1), ShardTimes()) for _ in range(3)]
    first, after_small_step, after_correction = (write.stamp(SHARD).stamp for write in writes)
    assert first.sequence == after_small_step.sequence != after_correction.sequence
    assert after_correction.greatest < first.greatest < after_small_step.greatest
    writes[0].raise_above(SHARD, NOW)
    assert writes[0].stamp(SHARD).stamp.sequence == 0 < first.sequence


def test_the_first_complete_answer_of_an_owner_counts():
    stamped = ShardStamp(0, NOW, Stamp(NOW))
    for version, is_complete in [(1, False), (2, True), (3, True), (4, False)]:
        stamped.note_answer(SimpleNamespace(node_id=1), GreatestVersion(version, is_complete=is_complete))
    assert stamped.answers == {1: GreatestVersion(2)}


def test_a_clock_at_the_end_of_time_leaves_room_for_later_versions():
    assert Versions(lambda: 2**63 - 1).reserve(1) == LATEST_CLOCK < MAX_VERSION


# --- The wire


def send(stamp):
    return encoding.decode_stamp(encoding.encode_stamp(stamp))


@pytest.mark.parametrize("stamp", [None, Stamp(0), Stamp(MAX_VERSION)])
def test_a_stamp_without_an_age_arrives_unchanged(stamp):
    assert send(stamp) == stamp


def test_the_age_of_a_stamp_counts_for_a_little_less_because_counters_differ(sleep):
    sleep(5)
    stamp = Stamp(NOW + 9, clock.counter(), find_origin(NOW))
    sleep(10)
    arrived = send(stamp)
    assert (arrived.greatest, find_time(arrived.origin)) == (NOW + 9, NOW + 10 * SECOND)
    assert stamp.moment < arrived.moment < stamp.moment + SECOND


@pytest.mark.parametrize(
    "text",
    [
        "",
        "-1",
        "1.2",
        "1.2.3",
        "1.2.3.4.5",
        "1.2.-3.0",
        "1\n",
        "\N{ARABIC-INDIC DIGIT ONE}",
        "1.2.3." + "9" * 5000,
        f"{MAX_VERSION + 1}",
        f"1.{MAX_VERSION + 1}.0.0",
    ],
    ids=lambda text: text[:24],
)
def test_an_invalid_stamp_is_refused(text):
    with pytest.raises(errors.InvalidInput, match="invalid stamp") as raised:
        encoding.decode_stamp({"X-Stamp": text})
    assert len(raised.value.message) < 200


@pytest.mark.parametrize(
    ("answer", "text"),
    [(GreatestVersion(5, 6), "5.6.1"), (GreatestVersion(MAX_VERSION, 0, is_complete=False), f"{MAX_VERSION}.0.0")],
)
def test_the_form_of_a_greatest_version(answer, text):
    assert encoding.encode_greatest(answer) == text
    assert encoding.decode_greatest("db-1", {"X-Greatest-Version": text}) == answer


@pytest.mark.parametrize(
    "text", ["", "5", "5.6", "5.6.2", "-5.6.1", "5.6.1.0", f"{MAX_VERSION + 1}.6.1", f"5.{MAX_VERSION + 1}.1"]
)
def test_an_invalid_greatest_version_is_blamed_on_its_sender(text):
    with pytest.raises(errors.ShardUnavailable, match="db-1 sent an invalid greatest version"):
        encoding.decode_greatest("db-1", {"X-Greatest-Version": text})
