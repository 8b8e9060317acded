"""A job that ends its process, in real processes."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from etcdmeta.model.durations import MINUTE
from etcdmeta.records import keys
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.services.job_process import KILLED
from tests.services.test_jobs import expire_lease
from tests.store.worlds import new_deadline

pytestmark = pytest.mark.long


class Servers:
    """They start one after the other, so their node ids are 1, 2, 3 and so on."""

    def __init__(self, rig, stack):
        self._rig, self._stack, self._processes = rig, stack, {}

    def start(self, interval):
        node_id = len(self._processes) + 1
        arguments = self._rig.endpoints[0], self._rig.name, f"db-{node_id}", interval
        command = [sys.executable, "-m", "tests.services.job_process", *arguments]
        environ = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
        process = self._stack.enter_context(subprocess.Popen(command, cwd=self._rig.folder, env=environ))
        self._stack.callback(process.kill)
        self._processes[node_id] = process
        self._rig.wait_for(lambda now: now.is_live(node_id))

    def bury(self, node_id, *, kill=False):
        """Waits for the end of a leader's process, and ends its leases without the wait."""
        process, store = self._processes[node_id], self._rig.store
        if kill:
            process.kill()
        assert process.wait(TIMEOUT) == (-9 if kill else KILLED)
        (liveness,) = store.strategy.read(store.keyspace.absolute(keys.liveness(node_id)), deadline=new_deadline()).kvs
        store.strategy.revoke_lease(liveness.lease, deadline=new_deadline())
        self._rig.wait_for(lambda now: not now.is_live(node_id))
        expire_lease(self._rig)


@pytest.fixture
def servers(rig):
    with ExitStack() as stack:
        yield Servers(rig, stack)


@pytest.mark.soak
@pytest.mark.parametrize("interval", ["20ms", "1d"])
def test_a_job_that_ends_its_process_spares_the_third_node(rig, servers, interval):
    poison = rig.folder / "poison"
    poison.touch()
    for node_id in (1, 2):
        servers.start(interval)
        servers.bury(node_id)
    (warning,) = rig.health_warnings()
    assert warning.startswith("the job means may crash its nodes: 2 runs in a row never ended")
    assert all("etcdmeta job pause means" in rig.run(screen).text for screen in ("health", "job list"))

    rig.change_runs(unended_runs=5)  # The first wait of a minute could end while a busy machine looks at it.
    servers.start(interval)
    job = rig.wait_for_job(lambda job: job.leader == "n3" and job.next_run > time.time_ns() + 10 * MINUTE)
    assert (job.state, job.unended_runs) == ("crashing", 6)
    wait_until(lambda: "the job means is crashing" in rig.run("agent status").text)

    poison.unlink()
    rig.do("job resume means")
    assert rig.wait_for_job(lambda job: job.last_success).unended_runs == 0
    assert not rig.health_warnings()


def test_crashes_between_which_a_run_has_ended_cost_no_wait(rig, servers):
    for node_id in (1, 2, 3):
        began_at = time.time_ns()
        servers.start("20ms")
        rig.wait_for_job(lambda job: (job.last_success or 0) > began_at)  # noqa: B023
        servers.bury(node_id, kill=True)
        assert rig.find_job().unended_runs == 1
    assert not rig.health_warnings()
    assert "was running on n3 when that node died" in rig.do("job list")
