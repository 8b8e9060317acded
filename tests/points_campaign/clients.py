"""The two ways to write and read: through the `AsyncRouter` of a node, and through a `Router` in this process.

Both clients take and return points as lines with one field, whose names need no escapes.
"""

import copy
import json
import socket
import time
from contextlib import closing, contextmanager, suppress
from enum import StrEnum
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple
from urllib.parse import urlencode

from etcdmeta import errors
from etcdmeta.model.durations import SECOND
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.replication import Router, remote_error

DATABASE = "points"
ROUTER_ACTOR = "threaded-router"
"""Of the store of `RouterClient`, so that the ledger tells its marks from those of the nodes."""
ANSWER_SECONDS = 15.0
"""How long a write waits for a silent node. That is longer than the deadline of a router."""
_DELETION_SECONDS = 60.0
"""A deletion has several steps, each of which may wait for a silent node."""
STALLED_BUFFER_BYTES = 2**17
"""For both ends of a read that stalls. Linux would otherwise let the buffers grow to many megabytes."""
_WRITE_PATH = f"/write?db={DATABASE}"
_LENGTH_BYTES = 8
_NO_COMPLETE_ANSWER = (OSError, HTTPException)


class Outcome(StrEnum):
    """The values are the headings in the report."""

    OK = "ok"
    BUSY = "busy"
    """A write was refused with `NodeBusy`, or with ``Retry-After``. All other refusals are errors."""
    ERROR = "error"
    NO_ANSWER = "none"
    """The client's node has ended during the request, or was silent until the timeout."""
    NODE_DOWN = "down"
    """The request has reached no router, so the report leaves it out."""


class Answer(NamedTuple):
    """``text``: the points of a read, or what went wrong. ``status``: of a node's refusal."""

    outcome: Outcome
    text: str = ""
    status: int | None = None


class NodeClient:
    """Uses ``/write``, ``/read``, ``/aggregate`` and ``/query`` of a reference node."""

    router = "AsyncRouter"

    def __init__(self, node):
        self.name = f"node {node.id}"
        self._host = node.host

    def write(self, lines):
        return self._ask(_WRITE_PATH, ANSWER_SECONDS, lines.encode())

    def read(self, span, timeout):
        """``span``: the start and the end, or None for all times."""
        query = "" if span is None else f"&start={span[0]}&end={span[1]}"
        answer = self._ask(f"/read?db={DATABASE}{query}", timeout)
        return answer._replace(outcome=Outcome.ERROR) if answer.outcome is Outcome.BUSY else answer

    def delete(self, deletion):
        statement = deletion.statement
        answer = self._ask(f"/query?{urlencode({'db': DATABASE, 'q': statement})}", _DELETION_SECONDS, b"")
        if answer.outcome is Outcome.OK and any("error" in result for result in json.loads(answer.text)["results"]):
            return answer._replace(outcome=Outcome.ERROR)
        return answer

    def select(self, selection, timeout):
        return self._get("/read", selection.parameters, timeout)

    def count(self, count, timeout):
        return self._get("/aggregate", count.parameters, timeout)

    def _get(self, path, parameters, timeout):
        return self._ask(f"{path}?db={DATABASE}&{urlencode(parameters, doseq=True)}", timeout)

    def begin_read(self, resources):
        """Fetches only the head of a read of all times. Returns a function for the `Answer`, or None after a refusal.

        ``resources``: an `ExitStack`, which gets the connection.
        """
        connection = resources.enter_context(closing(HTTPConnection(self._host, timeout=ANSWER_SECONDS)))
        try:
            connection.connect()
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, STALLED_BUFFER_BYTES)
            connection.request("GET", f"/read?db={DATABASE}")
            response = resources.enter_context(connection.getresponse())
        except _NO_COMPLETE_ANSWER:
            return None

        def resume():
            try:
                return Answer(Outcome.OK, response.read().decode(errors="replace"))
            except _NO_COMPLETE_ANSWER as error:
                return Answer(Outcome.NO_ANSWER, repr(error))

        return resume if _is_success(response) else None

    def _ask(self, path, timeout, body=None):
        with closing(HTTPConnection(self._host, timeout=timeout)) as connection:
            return _ask(connection, path, body)


class KeptConnection:
    """Writes to a reference node over one connection, and opens a new one only after that has ended."""

    def __init__(self, node):
        self.name = f"node {node.id}"
        self._connection = HTTPConnection(node.host, timeout=ANSWER_SECONDS)

    def close(self):
        self._connection.close()

    def write(self, lines):
        return _ask(self._connection, _WRITE_PATH, lines.encode())

    def hang_up(self, lines, after_seconds, missing_bytes=0):
        """Sends a write, and does not wait for the answer. ``missing_bytes`` are announced, but never sent."""
        body = lines.encode()
        with closing(self._connection), suppress(*_NO_COMPLETE_ANSWER):
            self._connection.request("POST", _WRITE_PATH, body, {"Content-Length": len(body) + missing_bytes})
            time.sleep(after_seconds)


def _ask(connection, path, body):
    """POST with a body, otherwise GET. After a failure, the next request opens the connection again."""
    try:
        connection.request("GET" if body is None else "POST", path, body)
        with connection.getresponse() as response:
            text = response.read().decode(errors="replace")
    except _NO_COMPLETE_ANSWER as error:
        connection.close()
        is_down = isinstance(error, ConnectionRefusedError)
        return Answer(Outcome.NODE_DOWN if is_down else Outcome.NO_ANSWER, repr(error))
    if _is_success(response):
        return Answer(Outcome.OK, text)
    outcome = Outcome.BUSY if response.getheader("Retry-After") else Outcome.ERROR
    return Answer(outcome, f"{response.status} {text}", response.status)


class Point(NamedTuple):
    time: int
    measurement: str
    tags: dict[str, str]
    row: tuple[int, str, str, int, str]


class RouterClient:
    """Routes by itself, and talks to the owners as etcdmeta/docs/wire.md says. It uses no code of the nodes."""

    router = "Router"
    name = "the threaded router"

    def __init__(self, store):
        self._router = Router(store, self._send)
        self._clock_error = 0

    def with_clock_error(self, nanoseconds):
        """A client of the same router, whose versions are ahead or behind."""
        client = copy.copy(self)
        client.name = f"{self.name} with a clock error of {nanoseconds / SECOND:+g} s"
        client._clock_error = nanoseconds
        return client

    def close(self):
        self._router.close()

    def write(self, lines):
        first_version = time.time_ns() + self._clock_error
        points = [_parse(line, first_version + number) for number, line in enumerate(lines.splitlines())]
        try:
            self._router.write(DATABASE, "", points)
        except errors.NotAcknowledged as error:
            is_busy = any(isinstance(cause, errors.NodeBusy) for _, cause in error.failures)
            return Answer(Outcome.BUSY if is_busy else Outcome.ERROR, error.message)
        return Answer(Outcome.OK)

    def read(self, span, timeout):
        """``timeout`` applies to etcd, and to each shard."""
        start, end = span or (MIN_TIME, MAX_TIME)
        problems = {}
        try:
            shards = self._router.shards_between(DATABASE, "", start, end, timeout=timeout)
            rows = [row for shard in shards for row in _read_shard(shard, start, end, timeout, problems)]
        except (errors.Unavailable, errors.WaitTimedOut) as error:
            return Answer(Outcome.ERROR, error.message)
        return Answer(Outcome.OK, _format_newest(rows))

    def _send(self, to, points):
        body = json.dumps([point.row for point in points]).encode()
        path = f"/shard/write?ticket={to.ticket}"
        with _request(to.host, path, ANSWER_SECONDS, body, headers={"X-Can-Wait": "1"}) as response:
            if progress := response.getheader("X-Progress"):
                self._router.note_progress(to, int(progress))
            if response.status == HTTPStatus.ACCEPTED:
                self._follow_reports(to, response)
            else:
                _require_success(response)

    def _follow_reports(self, to, response):
        """Returns only if the owner says that it has stored the rows."""
        for report in map(json.loads, response):
            if "error" in report:
                raise remote_error(report.get("reason", ""), report["error"])
            if report.get("is_stored"):
                return
            if "progress" in report:
                self._router.note_progress(to, report["progress"])
        raise HTTPException("the answer is cut off")


ROUTERS = (NodeClient.router, RouterClient.router)


def _parse(line, version):
    series, assignment, at = line.split(" ")
    measurement, *tags = series.split(",")
    field, value = assignment.split("=")
    return Point(int(at), measurement, dict(tag.split("=") for tag in tags), (int(at), series, field, version, value))


def _format_newest(rows):
    """After a truncation, two shards can have the same key. The row with the greater version sorts last."""
    values = {(at, series, field): value for at, series, field, _, value in sorted(rows)}
    return "".join(f"{series} {field}={value} {at}\n" for (at, series, field), value in values.items())


def _read_shard(shard, start, end, timeout, problems):
    """Raises `ShardUnavailable`. ``problems``: by node, what went wrong in this read. Those nodes are asked last."""
    for owner in sorted(shard.owners, key=lambda owner: owner.node_id in problems):
        path = f"/shard/read?ticket={owner.ticket}&start={start}&end={end}"
        try:
            with _request(owner.host, path, timeout / len(shard.owners)) as response:
                _require_success(response)
                return _receive_rows(response)
        except (errors.EtcdMetaError, *_NO_COMPLETE_ANSWER) as error:
            problems[owner.node_id] = error
    raise errors.ShardUnavailable(f"no owner has sent shard {shard.shard.id}: {problems}")


def _receive_rows(response):
    rows = []
    while length := int.from_bytes(_receive_exactly(response, _LENGTH_BYTES)):
        rows += json.loads(_receive_exactly(response, length))
    return rows


def _receive_exactly(response, size):
    data = response.read(size)
    if len(data) < size:
        raise HTTPException("the answer is cut off")
    return data


@contextmanager
def _request(host, path, timeout, body=None, headers=None):
    """POST with a body, otherwise GET."""
    with closing(HTTPConnection(host, timeout=timeout)) as connection:
        connection.request("GET" if body is None else "POST", path, body, headers or {})
        with connection.getresponse() as response:
            yield response


def _is_success(response):
    return response.status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT)


def _require_success(response):
    if not _is_success(response):
        raise remote_error(response.getheader("X-Reason", ""), response.read().decode(errors="replace"))
