"""The campaign's clients for simulated nodes. They call a node on its loop, as a route at its port would."""

import asyncio
import json
import time
from collections import defaultdict
from contextvars import Context
from functools import partial
from queue import Empty

from etcdmeta import errors
from etcdmeta.dataplane.wire.encoding import encode_error, is_busy
from etcdmeta.model.durations import SECOND
from etcdmeta.node import KeyedPoint, Selection
from etcdmeta.node.data.batches import to_rows
from tests.points_campaign import questions
from tests.points_campaign.clients import DATABASE, Answer, NodeClient, Outcome
from tests.simulation.probes import require
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.threads import SimpleQueue

_DELETION_SECONDS = 60.0
_WRITE_SECONDS = 45.0
"""A write has a timeout of 10 s, and gets another one for the rows that it sends again."""


class Client:
    """Has the methods of `NodeClient`. With a ``clock_error``, even 0, it gives its points their versions itself."""

    router = NodeClient.router

    def __init__(self, node, clock_error=None):
        self.name = f"node {node.id}"
        self.node, self._clock_error = node, clock_error
        if clock_error is not None:
            self.name += f" at {clock_error // SECOND:+} s"

    @property
    def brings_versions(self):
        return self._clock_error is not None

    def with_clock_error(self, nanoseconds):
        return Client(self.node, nanoseconds)

    def write(self, lines, hang_up_after=_WRITE_SECONDS, on_part=None, on_failure=None, **options):
        """``on_part`` gets the lines that are acknowledged although others are not, and ``on_failure`` each cause."""
        version = None if self._clock_error is None else time.time_ns() + self._clock_error
        points = [_to_point(line, version) for line in lines.splitlines()]

        async def write(program):
            with program.admit_write(len(lines), database=DATABASE) as admitted:
                await admitted.wait_for_turn(has_left=lambda: False)
                try:
                    await program.write_async(DATABASE, points, **options)
                except errors.NotAcknowledged as error:
                    acknowledged.extend(
                        line for line in lines.splitlines() if _to_point(line, version) not in error.points
                    )
                    causes.extend(cause for _, cause in error.failures)
                    raise

        acknowledged, causes, began, pauses = [], [], scheduler.now, self.node.pauses
        was_paused = self.node.process.is_paused
        answer = self._ask(write, hang_up_after)
        if not was_paused and pauses == self.node.pauses and not self.node.is_stopping:
            require(scheduler.now < began + _WRITE_SECONDS, f"{self.name} never answers a write: {lines}")
        if acknowledged and on_part:
            on_part(acknowledged)
        for cause in causes if on_failure else ():
            on_failure(cause)
        # A deletion may refuse a point with a version of its own for good, so the checker must not judge the status.
        return answer if version is None else answer._replace(status=None)

    def read(self, span, timeout):
        if span is None:
            return self.select(questions.Selection(), timeout)
        start, end = span
        return self.select(questions.Selection(start=start, end=end), timeout)

    def select(self, selection, timeout):
        async def select(program):
            return "\n".join([to_line(row) async for row in program.read_async(DATABASE, **_to_options(selection))])

        return self._ask(select, timeout)

    def count(self, count, timeout):
        async def query(program):
            table = await program.query_async(DATABASE, b"", **_to_options(count.selection))
            return _add_up(count, _list_rows(table))

        return self._ask(query, timeout)

    def find(self, selection, edge, timeout):
        async def query(program):
            table = await program.query_async(DATABASE, b"", find=edge, **_to_options(selection))
            return "\n".join(map(to_line, _list_rows(table)))

        return self._ask(query, timeout)

    def list_series(self, listing, timeout):
        """The answer has a line for each name, or for each field of each series."""

        async def list_series(program):
            table = await program.list_series_async(DATABASE, only=listing.only, **_to_options(listing.selection))
            if listing.only:
                return "\n".join(table["name"].to_pylist())
            return "\n".join(f"{row['series']} {field}" for row in table.to_pylist() for field in row["fields"])

        return self._ask(list_series, timeout)

    def delete(self, deletion, **options):
        async def delete(program):
            await program.delete_async(DATABASE, **_to_options(deletion.selection), **options)

        return self._ask(delete, _DELETION_SECONDS)

    def _ask(self, work, timeout):
        """After the timeout, the client hangs up, which cancels its request."""
        node, answers = self.node, SimpleQueue()
        if not node.is_ready:
            return Answer(Outcome.NODE_DOWN)
        process, loop = node.process, node.loop
        on_kill = partial(answers.put, Answer(Outcome.NO_ANSWER, "the node has ended"))
        process.on_kill[on_kill] = None
        request = Context().run(asyncio.run_coroutine_threadsafe, _answer(work, node.program, answers), loop)
        try:
            return answers.get(timeout=timeout)
        except Empty:
            request.cancel()
            return Answer(Outcome.NO_ANSWER, "the client has given up")
        finally:
            del process.on_kill[on_kill]


async def _answer(work, program, answers):
    try:
        answers.put(Answer(Outcome.OK, await work(program) or ""))
    except errors.EtcdMetaError as error:
        outcome = Outcome.BUSY if is_busy(error) else Outcome.ERROR
        answers.put(Answer(outcome, error.message, encode_error(error).status))
    except Exception:  # noqa: BLE001 - it ends the run
        scheduler.report_error("a request has got an error without a type")


def to_line(row):
    return f"{row.series} {row.field}={row.value} {row.time}"


def describe_rows(rows):
    """Names the first one, for a finding."""
    more = f" and {len(rows) - 1} more" if len(rows) > 1 else ""
    return f"the row {to_line(rows[0])}{more}" if rows else "no row"


def _list_rows(table):
    return [row for batch in table.to_batches() for row in to_rows(batch)]


def _to_point(line, version):
    series, assignment, at = line.split(" ")
    field, value = assignment.split("=")
    return KeyedPoint(int(at), series, {field: value}, version)


def _to_options(wanted):
    selection = Selection(
        wanted.measurement or None,
        tags={"host": wanted.hosts} if wanted.hosts else None,
        series=wanted.series or None,
        fields=wanted.field or None,
    )
    return {"start": wanted.start, "end": wanted.end, "selection": selection}


def _add_up(count, rows):
    """Returns what ``/aggregate`` would."""
    groups = defaultdict(list)
    for row in rows:
        point = questions.parse_point(to_line(row))
        groups[count.find_group(point)].append(point.number)
    return json.dumps(
        [
            {"time": at, "tag": host, "count": len(numbers), "sum": sum(numbers)}
            for (at, host), numbers in groups.items()
        ]
    )
