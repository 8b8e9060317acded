"""Runs each seed in a fork of this process, so that it begins in the same state whichever seeds came before."""

import gc
import os
import pickle
import signal
import time
import traceback
import zlib
from collections import Counter
from typing import NamedTuple

from tests.rigs.memory_folder import folder_in_memory
from tests.simulation.campaign import Campaign
from tests.simulation.restores.campaign import RestoreCampaign
from tests.simulation.themes import has_restores
from tests.simulation.world.scheduler import scheduler

_STANDSTILL_SECONDS = 60


class Result(NamedTuple):
    """``finding`` is empty if all went well. ``fingerprint`` covers each step, and each line of the trace."""

    finding: str
    trace: list[str]
    figures: Counter
    fingerprint: str = "unknown"
    simulated_seconds: float = 0.0
    cpu_seconds: float = 0.0


def run_seed(seed, options):
    with folder_in_memory("etcdmeta-simulation-") as folder:
        path = folder / "result"
        child = os.fork()
        if not child:
            _run_in_child(seed, options, path)
        try:
            _, status = os.waitpid(child, 0)
        except KeyboardInterrupt:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            raise
        if status:
            code = os.waitstatus_to_exitcode(status)
            return Result(f"the simulation itself has ended with the code {code}", trace=[], figures=Counter())
        return pickle.loads(path.read_bytes())


def _run_in_child(seed, options, path):
    """Never returns. It leaves without any clean-up, because the simulated threads are still waiting."""
    try:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        os.chdir(path.parent)
        gc.disable()
        gc.freeze()
        campaign = (RestoreCampaign if has_restores(seed, options.only) else Campaign)(seed, options)
        _watch_for_standstill(campaign, path)
        campaign.run()
        _finish(campaign, path)
    except BaseException:  # noqa: BLE001 - the child must not run the code of its parent
        traceback.print_exc()
        os._exit(1)


def _finish(campaign, path):
    lines = campaign.trace.lines
    events = campaign.stage.counts.total() - campaign.stage.counts["healed"]
    result = Result(
        finding=next(iter(scheduler.findings), ""),
        trace=lines,
        fingerprint=f"{zlib.crc32(repr(lines).encode(), scheduler.fingerprint):08x}",
        simulated_seconds=scheduler.now,
        cpu_seconds=time.process_time(),
        figures=campaign.checker.figures + Counter(events=events, steps=scheduler.steps),
    )
    path.write_bytes(pickle.dumps(result))
    os._exit(0)


def _watch_for_standstill(campaign, path):
    """A thread that never waits, or that waits for something real, stops the simulated time."""
    last_time = 0.0

    def look(_signal, frame):
        nonlocal last_time
        if scheduler.now < last_time + 1:
            stack = "".join(traceback.format_stack(frame))
            scheduler.findings.append(f"the simulated time stands still in:\n{stack}")
            _finish(campaign, path)
        last_time = scheduler.now

    signal.signal(signal.SIGALRM, look)
    signal.setitimer(signal.ITIMER_REAL, _STANDSTILL_SECONDS, _STANDSTILL_SECONDS)
