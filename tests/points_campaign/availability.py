"""What the clients of each router were told during each kind of fault, and how many owners it marked.

One request can count in several rows, so select an event with ``--only`` to see its effect alone. Moves and truncations
count as "no fault". The threaded client asks the owners of a shard one after the other, so its slowest read includes
its own timeout for a silent owner.
"""

import math
import time
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta.commands.replication import MarkMissedWrites
from tests.points_campaign.clients import ROUTER_ACTOR, ROUTERS, NodeClient, Outcome, RouterClient

AFTERMATH_SECONDS = 2.0
"""A fault counts for so long after its end, because a router reacts only after its send timeout."""
NO_FAULT = "no fault"
TOTAL = "total"
_OF_WRITES = (Outcome.OK, Outcome.BUSY, Outcome.ERROR, Outcome.NO_ANSWER)
_OF_READS = (Outcome.OK, Outcome.ERROR, Outcome.NO_ANSWER)


class Request(NamedTuple):
    """A write or a read. Times are those of ``time.time()``, because the ledger has the marks by that clock."""

    router: str
    is_write: bool
    outcome: Outcome
    began: float
    ended: float


@dataclass
class Fault:
    kind: str
    began: float
    ended: float = math.inf


@dataclass
class Tally:
    """One row of the report."""

    writes: list[Request] = field(default_factory=list)
    reads: list[Request] = field(default_factory=list)
    marks: int = 0


class Availability:
    """Of one round. Any thread may add to it."""

    def __init__(self):
        self.requests = []
        self.faults = []
        self.history = []
        """The entries of the ledger."""

    @contextmanager
    def fault(self, kind, since=None):
        fault = Fault(kind, time.time() if since is None else since)
        self.faults.append(fault)
        try:
            yield
        finally:
            fault.ended = time.time()

    def record(self, client, answer, began, *, is_write):
        self.requests.append(Request(client.router, is_write, answer.outcome, began, time.time()))

    def find_idle_routers(self, since):
        """Findings. A router that acknowledges nothing cannot lose a point, so its checks would prove nothing."""
        writes = (request for request in self.requests if request.is_write and request.began >= since)
        working = {request.router for request in writes if request.outcome is Outcome.OK}
        return [f"{router} has acknowledged nothing during the faults" for router in ROUTERS if router not in working]

    def add_to(self, tallies):
        """``tallies``: by router and row. A request or a mark counts for each kind of fault that it has met."""
        for request in self.requests:
            if request.outcome is Outcome.NODE_DOWN:
                continue
            for row in self._find_rows(request.began, request.ended):
                tally = tallies[request.router, row]
                (tally.writes if request.is_write else tally.reads).append(request)
        for entry in self.history:
            if _is_mark_of_router(entry):
                router = RouterClient.router if entry.actor == ROUTER_ACTOR else NodeClient.router
                issued = entry.time / 1e9
                for row in self._find_rows(issued, issued):
                    tallies[router, row].marks += entry.result["marked"]

    def _find_rows(self, began, ended):
        met = {fault.kind for fault in self.faults if fault.began <= ended and began <= fault.ended + AFTERMATH_SECONDS}
        return [*(met or [NO_FAULT]), TOTAL]


def _is_mark_of_router(entry):
    """A node uses the same command for its own lost copies. Only the reason in the summary tells them apart."""
    return entry.command == MarkMissedWrites.NAME and not entry.void and ": missed writes" in entry.summary


def format_availability(rounds):
    """The lines of one table for each router. ``rounds``: the `Availability` of each."""
    tallies = defaultdict(Tally)
    for availability in rounds:
        availability.add_to(tallies)
    kinds = sorted({fault.kind for availability in rounds for fault in availability.faults})
    lines = []
    for router in ROUTERS:
        lines.append(f"{'':18}{' writes ':-^29} {' reads ':-^23}")
        lines.append(_format_row(router, [*_OF_WRITES, "max s", *_OF_READS, "max s", "marks"]))
        for row in (NO_FAULT, *kinds, TOTAL):
            tally = tallies[router, row]
            cells = [*_summarise(tally.writes, _OF_WRITES), *_summarise(tally.reads, _OF_READS), tally.marks]
            lines.append(_format_row(row, cells))
    return lines


def _summarise(requests, outcomes):
    """How many requests had each outcome, and how long the slowest took."""
    counts = [sum(request.outcome is outcome for request in requests) for outcome in outcomes]
    longest = f"{max(request.ended - request.began for request in requests):.1f}" if requests else "-"
    return [*counts, longest]


def _format_row(name, cells):
    return f"{name:17}" + "".join(f" {cell:>5}" for cell in cells)
