"""Five faults come and go in one cluster. Afterwards the history and the log say what failed, where, and when."""

import logging
import re
import time
from contextlib import contextmanager
from functools import partial

import pytest

from etcdmeta.agent import agent
from etcdmeta.model.durations import SECOND
from etcdmeta.model.times import format_time, parse_time
from etcdmeta.node import Job
from etcdmeta.services.downtime import DowntimeService
from tests.node.test_problems import SOON, names, repeating
from tests.rigs.nodes import NodeRig, make_points
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until
from tests.stress.full_disks import SimulatedDisk

__all__ = ["names"]


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr(agent, "SERVICE_CLASSES", {"downtime": partial(DowntimeService, interval=0.05)})
    monkeypatch.setattr("etcdmeta.services.job_runs.SAVE_PERIOD_SECONDS", 0)
    monkeypatch.setattr("etcdmeta.model.lasting_problems.TIME_TO_REPORT", 0)
    times = patient_times(**SOON, job_takeover=0)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=times) as rig:
        yield rig


@pytest.mark.long
@pytest.mark.soak
def test_the_history_and_the_log_tell_the_night(rig, names, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "etcdmeta")
    broken, evening = set(), format_time(time.time_ns())

    def fail_if_broken(name, *_):
        if name in broken:
            raise KeyError("a secret")

    job, check = Job("means", 0.05, partial(fail_if_broken, "job")), partial(fail_if_broken, "check")
    (first,) = rig.start_nodes(1, config={"services": ("downtime",)}, jobs=[job], check_write=check)
    (second,) = rig.start_nodes(1)
    shard = rig.create_shard(replicas=2, points=5)

    def read_ledger():
        """The command line would change the level of the log, because it runs in this process."""
        return "\n".join(entry.summary for entry in rig.store.history(limit=None))

    def wait_for_entry(pattern):
        wait_until(lambda: re.search(pattern, read_ledger()), read_ledger)
        return re.search(pattern, read_ledger())

    @contextmanager
    def fault(words):
        """The block causes the fault, calls the function that it gets, and ends the fault."""
        began = time.time_ns()
        yield partial(wait_for_entry, f"problem began: {re.escape(words)}, at ")
        ended = wait_for_entry(rf"problem ended: {re.escape(words)}, from (\S+) to (\S+)")
        since, until = (parse_time(text, now=began) for text in ended.groups())
        assert began - SECOND <= since <= until <= time.time_ns()

    with fault("n2 unreachable from n1") as wait_until_recorded:
        names[second.config.host] = rig.reserve_address()  # Nothing listens there.
        wait_until_recorded()
        names.clear()

    with fault("disk full on n2") as wait_until_recorded:
        disk = SimulatedDisk(second.storage.folder.parent, monkeypatch)
        second.storage.before["merge"] = disk.refuse_data
        disk.lacks = "blocks"
        first.write(shard.database, make_points(1, 5))
        wait_until_recorded()
        disk.lacks = None
    shard.wait_until_all_serve()

    del second.storage.rows[shard.id]
    assert len(list(second.read(shard.database))) == 6
    wait_for_entry(f"node 2 is now an active owner of shard {shard.id}; its damaged copy has healed")

    with fault("the job means fails on n1") as wait_until_recorded:
        broken.add("job")
        wait_until_recorded()
        broken.clear()

    write = partial(first.write, shard.database, make_points(1))
    with repeating(rig, write), fault(f"writes fail on n1 (database {shard.database})") as wait_until_recorded:
        broken.add("check")
        wait_until_recorded()
        broken.clear()

    for beginning, end in [
        ("n1 cannot reach n2", "has ended: n1 cannot reach n2"),
        ("is full", "has room again"),
        ("node 2 catches up", "has finished"),
        ("is damaged", "has healed"),
        ("job means has failed", "the job means succeeds again"),
        ("writes begin to fail", "has ended: writes keep failing on n1"),
    ]:
        wait_until(lambda end=end: end in caplog.text, lambda: caplog.text)
        assert beginning in caplog.text.partition(end)[0]
    history = f"history --since {evening} --limit 500"
    assert rig.do(history).count("problem ended") >= 4
    of_second = rig.do(f"{history} --node 2")
    for words in ("n2 unreachable", "disk full on n2", "node 2 must catch up", "on node 2 is damaged", "has healed"):
        assert words in of_second
    assert "fail on n1" not in of_second
    assert "a secret" not in rig.do(f"{history} -o json")
