"""Health checks of a running agent, for the probes at its HTTP port and for systemd's watchdog."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from etcdmeta.agent.catch_up_probe import NOT_READY, CatchUpProbe
from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.systemd import SystemdNotifier
from etcdmeta.agent.times import DEFAULT_TIMES, AgentTimes
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import ClusterProblem, StoreClosed
from etcdmeta.rpc.pb import agent_pb2 as pb

log = logging.getLogger("etcdmeta.agent")

CHECK_INTERVAL_SECONDS = 5.0
"""Interval of the checks. With systemd's watchdog it is half of the watchdog's time."""
_MAX_FOLLOWER_SILENCE_SECONDS = 60.0
"""The follower proves every few seconds that its snapshot is current. If it is LIVE and has not done so for this long,
its threads hang."""


class HealthMonitor:
    """Checks one agent. Belongs to the agent's event loop.

    A report consists of its result, and details to show as JSON.
    """

    def __init__(self, info: AgentInfo, times: AgentTimes = DEFAULT_TIMES) -> None:
        self._info = info
        self.notifier = SystemdNotifier()
        self.catch_up = CatchUpProbe(info, times)
        self.is_ready = False
        """True from the end of the start until the beginning of the shutdown."""

    async def run(self) -> None:
        """Checks the agent at regular intervals until it is cancelled.

        Pings systemd's watchdog only if both the event loop and the follower's threads respond.
        """
        while True:
            details = self.details()
            if details["state"] == FollowerState.LIVE and details["ageSeconds"] >= _MAX_FOLLOWER_SILENCE_SECONDS:
                log.error("the threads that keep the metadata up to date do not respond")
            else:
                self.notifier.ping_watchdog()
            self.notifier.status(self.status_line())
            watchdog = self.notifier.watchdog
            await asyncio.sleep(CHECK_INTERVAL_SECONDS if watchdog is None else watchdog / 2)

    def health_report(self) -> tuple[bool, dict[str, Any]]:
        """Whether the agent works. If not, it should be restarted.

        A stale snapshot within the maximum age is healthy: the agent can still serve it, and a restart does not help.
        """
        details, store = self.details(), self._info.store
        try:
            problem = None if store is None else store.freshness().problem
        except StoreClosed:
            problem = None
        reason = None
        if isinstance(problem, ClusterProblem):
            reason = str(problem)
        elif self._info.snapshot() is None:
            reason = details["problem"] or "the agent has no metadata yet, or only data older than its maximum age"
        return reason is None, {"status": "ok" if reason is None else "failing", "why": reason, **details}

    def readiness_report(self) -> tuple[bool, dict[str, Any]]:
        """Whether the agent should get requests: it has started and has a snapshot to serve."""
        ok = self.is_ready and self._info.snapshot() is not None
        return ok, {"status": "ready" if ok else "not ready", **self.details()}

    def catch_up_report(self) -> tuple[bool, dict[str, Any]]:
        """Whether the node has caught up since its start, so that a rolling restart may go on. See `CatchUpProbe`."""
        waiting_for = self.catch_up.waiting_for if self.is_ready else NOT_READY
        status = "not caught up" if waiting_for else "caught up"
        return not waiting_for, {"status": status, "waitingFor": waiting_for or None, **self.details()}

    def details(self) -> dict[str, Any]:
        """The agent's state as JSON values. Ids are decimal strings."""
        status = self._info.own_status()
        freshness, is_open = status.freshness, status.state != FollowerState.CLOSED
        liveness_problem = self._info.liveness_problem()
        return {
            "state": status.state,
            "ageSeconds": round(freshness.age, 3) if freshness.HasField("age") else None,
            "generation": status.generation,
            "revision": status.revision,
            "source": pb.Freshness.Source.Name(freshness.source).lower() if is_open else None,
            "problem": status.problem or None,
            "node": str(status.node_id) if status.node_id else None,
            "live": status.live_revision > 0,
            "livenessProblem": None if liveness_problem is None else str(liveness_problem),
            "streams": status.streams,
            "version": status.version,
            "databaseProblem": self._info.database.problem or None,
            "storageProblems": [str(problem.kind) for problem in self._info.storage_problems.current()],
        }

    def status_line(self) -> str:
        """One line for ``systemctl status``."""
        details = self.details()
        age = details["ageSeconds"]
        cache = f"{details['state']}, generation {details['generation']}" + (f", {age:.0f} s old" if age else "")
        database = details["databaseProblem"] and f"the database is down: {details['databaseProblem']}"
        storage = [problem.summary for problem in self._info.storage_problems.current()]
        # If the metadata is not current, the lease usually fails for the same cause.
        problem = details["problem"] or details["livenessProblem"]
        facts = [f"{cache}, {details['streams']} streams", problem, database, *storage]
        return "; ".join(filter(None, facts))
