"""A grace period goes on after a restart, unless the node may have had data for the shard since."""

from contextlib import contextmanager
from unittest.mock import Mock

import pytest

from etcdmeta.copies.context import JobContext
from etcdmeta.copies.grace_file import LastLook, SavedPeriod, SavedPeriods, read_periods, write_periods
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import Fenced
from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put
from tests.leftovers.steps import wait_listed
from tests.rigs.nodes import NodeRig
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.stress.full_disks import SimulatedDisk

GRACE = 0.2
"""A node saves twenty times in a period, by the real clock. Only the test's clock lets the period pass."""


class Runs:
    """The processes of node 1. As after a reboot, each has a monotonic clock with another origin."""

    def __init__(self, site):
        self.site, self.node = site, site.nodes[1]
        self.file = site.folder / "gate-1.grace"
        self.options = {"grace": GRACE, "look_every": 0.02, "can_share": False, "times": CopyTimes(check=0.01)}
        self.has_gate = True
        self._now = 0.0

    @contextmanager
    def running(self, **options):
        self._now += 1000 * GRACE
        if self.has_gate:
            self.node.open_gate()
        with self.node.running(monotonic=lambda: self._now, **self.options | options):
            self.node.settled()
            yield

    def wait(self, periods):
        """Returns the shards that the node has afterwards."""
        self.node.settled()
        self._now += periods * GRACE
        return self.node.settled()

    def run(self, periods, **options):
        with self.running(**options):
            return self.wait(periods)

    def run_until_deleted(self, periods, *kept):
        with self.running():
            self.wait(periods)
            self.node.wait_for(*kept)

    def count_saved_seconds(self):
        saved = read_periods(self.file)
        return max((period.seconds for period in saved.periods), default=0) if saved else 0


@pytest.fixture
def runs(site):
    return Runs(site)


def move_back_and_away(site):
    site.move(1, source=2, target=1)
    site.move(1)


@pytest.mark.parametrize("cause", ["drop", "move"])
def test_the_times_of_several_runs_add_up(site, runs, cause):
    if cause == "drop":
        site.store.drop_database("d")
    else:
        site.move(1)
    assert runs.run(0.4) == runs.run(0.4) == {1, 2, 3}
    runs.run_until_deleted(0.3, *([] if cause == "drop" else [2, 3]))


def test_a_crash_keeps_the_time_that_was_saved(site, runs):
    site.move(1)
    with runs.running():
        runs.wait(0.75)
        wait_until(lambda: runs.count_saved_seconds() > 0.7 * GRACE)
        at_crash = runs.file.read_bytes()
    runs.file.write_bytes(at_crash)
    runs.run_until_deleted(0.3, 2, 3)


def test_the_time_counts_in_which_a_restarted_node_waits_for_its_old_lease(site, runs, monkeypatch):
    site.move(1)
    runs.run(0.5)
    with monkeypatch.context() as not_live:
        not_live.setattr(JobContext, "read_as_member", Mock(side_effect=Fenced("the old lease has not ended")))
        with runs.running():
            assert runs.wait(0.6) == {1, 2, 3}
            not_live.undo()
            runs.node.wait_for(2, 3)


def test_a_wrong_clock_shortens_nothing_and_the_screens_show_the_rest(site, runs, monkeypatch):
    site.move(1)
    runs.run(0.75)
    later = site.clock.now() + 400 * DAY
    monkeypatch.setattr(runs.node.store.internal.clock, "now", lambda: later)
    with runs.running(grace=GRACE + 3600):
        rest = 3600 + 0.25 * GRACE
        site.store.wait_for(lambda now: now.leftovers(1).batches[0].delete_at > later, TIMEOUT)
        assert (wait_listed(site, 1).batches[0].delete_at - later) / SECOND == pytest.approx(rest)
    assert runs.run(0.2) == {1, 2, 3}


def restore(site):
    record = site.store.read_consistent().cluster
    site.world.commit(Put(keys.CLUSTER, encode_record(record.model_copy(update={"epoch": record.epoch + 1}))))


def restore_without_a_trace(site):
    path = site.folder / "gate-1.grace"
    saved = read_periods(path)
    write_periods(path, saved._replace(last_look=saved.last_look._replace(generation=10**6)))


def take_file_of_other_node(site):
    path = site.folder / "gate-1.grace"
    saved = read_periods(path)
    write_periods(path, saved._replace(last_look=saved.last_look._replace(node_id=2)))


def own_again_and_drop(site):
    site.move(1, source=2, target=1)
    site.store.drop_database("d")


def change_a_digit(site):
    path = site.folder / "gate-1.grace"
    path.write_bytes(path.read_bytes().replace(b'"seconds":0', b'"seconds":9'))


@pytest.mark.parametrize(
    "meanwhile",
    [move_back_and_away, own_again_and_drop, restore, restore_without_a_trace, take_file_of_other_node, change_a_digit],
)
def test_it_begins_again_although_no_process_has_reset_the_file(site, runs, meanwhile):
    """So it is with a release that does not know the file, and with a crash directly after the change."""
    site.move(1)
    runs.run(0.9)
    meanwhile(site)
    assert 1 in runs.run(0.9)
    runs.run_until_deleted(0.2, *([] if meanwhile is own_again_and_drop else [2, 3]))


def test_it_begins_again_if_the_running_node_has_owned_the_shard(site, runs):
    site.move(1)
    with runs.running():
        runs.wait(0.9)
        move_back_and_away(site)
        runs.wait(0.5)
    assert runs.run(0.4) == {1, 2, 3}
    runs.run_until_deleted(0.2, 2, 3)


def test_copies_to_other_nodes_do_not_hold_it_up(site, runs):
    site.move(1)
    with runs.running():
        runs.wait(0.9)
        site.move(1, source=2, target=3)
        runs.node.settled()
    runs.run_until_deleted(0.2, 2, 3)


def test_a_node_without_a_gate_can_name_a_file(site, runs, tmp_path):
    runs.has_gate, runs.options["grace_file"] = False, str(tmp_path / "periods")
    site.move(1)
    runs.run(0.6)
    runs.run_until_deleted(0.6, 2, 3)


@pytest.mark.parametrize("lacks", ["blocks", "inodes"])
def test_a_full_disk_keeps_the_oldest_periods(tmp_path, monkeypatch, lacks):
    path, look = tmp_path / "gate.grace", LastLook(2**63, 1, 2**63, 5)
    write_periods(path, SavedPeriods(look, []))
    size = path.stat().st_size
    SimulatedDisk(tmp_path, monkeypatch).lacks = lacks
    periods = [SavedPeriod(shard_id, shard_id / 3, None) for shard_id in range(1000)]
    write_periods(path, SavedPeriods(look, periods))
    kept = read_periods(path).periods
    assert 50 < len(kept) < 1000
    assert kept == periods[::-1][: len(kept)]
    assert path.stat().st_size == size


def test_a_whole_node_deletes_at_the_end_of_the_period_that_it_has_resumed(
    etcd_cluster, etcd_prefix, tmp_path, monkeypatch
):
    monkeypatch.setattr("etcdmeta.dataplane.base_node.DROP_INTERVAL_SECONDS", 3600)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        (node,) = rig.start_nodes(1, grace=3600)
        shard = rig.create_shard(1, points=1)
        rig.store.drop_database(shard.database)
        rig.wait_for(lambda now: now.leftovers(node.node_id))
        node.stop()
        path = node.storage.folder / "gate.grace"
        saved = read_periods(path)
        (period,) = saved.periods
        write_periods(path, saved._replace(periods=[period._replace(seconds=3599)]))
        rig.make_successor(node, grace=3600).start()
        wait_until(lambda: not node.storage.shards())
