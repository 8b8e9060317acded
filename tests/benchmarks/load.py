"""Clients that write to reference nodes. They share the cores with the nodes, so a request must cost them little."""

import asyncio
import itertools
import math
import time
from http import HTTPStatus
from typing import NamedTuple

from aiohttp import ClientError, ClientSession, ClientTimeout, TCPConnector

START = 1_795_392_000 * 10**9
"""All points lie in the 1,000 seconds after this time."""
SERIES = 100
ANSWER_TIMEOUT = 60
_NUMBER = "<request>"


class Target(NamedTuple):
    host: str
    database: str


class Answer(NamedTuple):
    """``status`` is None if there was no answer."""

    sent_at: float
    ended_at: float
    status: int | None
    has_retry_after: bool

    @property
    def seconds(self):
        return self.ended_at - self.sent_at

    @property
    def is_acknowledged(self):
        return self.status == HTTPStatus.NO_CONTENT

    @property
    def is_proper_refusal(self):
        return self.status == HTTPStatus.SERVICE_UNAVAILABLE and self.has_retry_after


class Clients:
    """Each request has ``lines`` new points. No request is repeated. Use it in ``async with``."""

    def __init__(self, lines, fields=1):
        self.lines = lines
        self._template = "".join(_make_line(number, fields) for number in range(lines)).encode()
        self._numbers = itertools.count()
        self._session = ClientSession(connector=TCPConnector(limit=0), timeout=ClientTimeout(ANSWER_TIMEOUT))

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self._session.close()

    async def write(self, target):
        body = self._template.replace(_NUMBER.encode(), b"%06d" % next(self._numbers))
        sent_at = time.monotonic()
        try:
            async with self._session.post(f"http://{target.host}/write?db={target.database}", data=body) as response:
                await response.read()
                return Answer(sent_at, time.monotonic(), response.status, "Retry-After" in response.headers)
        except (ClientError, TimeoutError):
            return Answer(sent_at, time.monotonic(), None, has_retry_after=False)

    async def write_in_turns(self, targets, clients, seconds):
        """A closed loop: each client waits for its answer before it sends again. Returns all answers."""
        end = time.monotonic() + seconds
        next_targets = itertools.cycle(targets)

        async def run_client():
            answers = [await self.write(next(next_targets))]
            while time.monotonic() < end:
                answers.append(await self.write(next(next_targets)))
            return answers

        return list(itertools.chain(*await asyncio.gather(*(run_client() for _ in range(clients)))))

    async def offer(self, targets, points_per_second, seconds):
        """An open loop: it sends by the clock, whatever the nodes answer. Returns a task for each request."""
        began, interval = time.monotonic(), self.lines / points_per_second
        requests = []
        for number, target in zip(range(math.ceil(seconds / interval)), itertools.cycle(targets)):
            await asyncio.sleep(began + number * interval - time.monotonic())
            requests.append(asyncio.create_task(self.write(target)))
        await asyncio.sleep(began + seconds - time.monotonic())
        return requests


def _make_line(number, fields):
    values = ",".join(f"usage{field}={number % 997}.25" for field in range(fields))
    return f"cpu,host=h{number % SERIES},region=west {values} {START // 10**12}{_NUMBER}{number:06d}\n"
