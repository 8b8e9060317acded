"""A client of the reference database that keeps writing, and logs the points that were acknowledged."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import NamedTuple, Self
from urllib.parse import urlencode

from etcdmeta.errors import Defect

SERIES = 100


class Answer(NamedTuple):
    """``status`` is None if no complete answer arrived. Then ``text`` says why."""

    status: int | None
    text: str
    offers_selections: bool = False

    @property
    def is_success(self) -> bool:
        return self.status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT)

    def __str__(self) -> str:
        return self.text if self.status is None else f"{self.status} {self.text}".strip()


def ask_node(host: str, path: str, body: str | None = None, *, timeout: float, token: str = "") -> Answer:
    """POST with a body, otherwise GET. ``token``: that of a node."""
    method, content = ("GET", None) if body is None else ("POST", body.encode())
    try:
        with closing(HTTPConnection(host, timeout=timeout)) as connection:
            connection.request(method, path, content, {"Authorization": f"Bearer {token}"} if token else {})
            with connection.getresponse() as response:
                text = response.read().decode(errors="replace")
                return Answer(response.status, text, offers_selections=response.getheader("X-Selects") == "true")
    except (OSError, HTTPException) as error:
        return Answer(None, repr(error))


class Writer:
    """Writes in a thread during a ``with`` block, or one batch at each call of `write`. No point is sent twice.

    - ``hosts``: each batch goes to one of these nodes. The attribute may be replaced at any time.
    - ``log``: gets the acknowledged points, in line protocol. Its stem is their measurement.
    - ``ages``: each batch lies one of these numbers of nanoseconds in the past.
    - ``interval``: seconds between two batches. ``timeout``: seconds to wait for an answer.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        database: str,
        log: Path,
        *,
        ages: Sequence[int] = (0,),
        batch: int = 10,
        interval: float = 0.1,
        timeout: float = 15.0,
        seed: int = 0,
    ) -> None:
        self.hosts = hosts
        self.ask: Callable[[str, str, str], Answer] = partial(ask_node, timeout=timeout)
        """Posts a body to a host and a path. It may be replaced at any time, for nodes that want credentials."""
        self.log = log
        self.acknowledged = 0
        self.unacknowledged = 0
        self.last_error = ""
        self.longest_pause = 0.0
        """Seconds between two acknowledgements."""
        self._path = f"/write?{urlencode({'db': database})}"
        self._ages = ages
        self._batch = batch
        self._interval = interval
        self._random = random.Random(seed)
        self._acknowledged_at: float | None = None
        self._progress = threading.Condition()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"writer-{log.stem}", daemon=True)
        log.touch()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()

    def write(self, age: int = 0) -> bool:
        """Send one batch. Returns whether it was acknowledged."""
        at, sent = time.time_ns() - age, self.acknowledged + self.unacknowledged
        lines = "".join(
            f"{self.log.stem},host=h{self._random.randrange(SERIES)} n={sent + n}i {at + n}\n"
            for n in range(self._batch)
        )
        if error := self._post(lines):
            self.last_error = error
            self.unacknowledged += self._batch
            return False
        with self.log.open("a") as log:
            log.write(lines)
        with self._progress:
            now = time.monotonic()
            self.longest_pause = max(self.longest_pause, now - (self._acknowledged_at or now))
            self._acknowledged_at = now
            self.acknowledged += self._batch
            self._progress.notify_all()
        return True

    def wait_for_more(self, points: int, timeout: float = 120.0) -> None:
        """Wait until so many further points are acknowledged. Raises `Defect`."""
        with self._progress:
            goal = self.acknowledged + points
            if not self._progress.wait_for(lambda: self.acknowledged >= goal, timeout):
                raise Defect(f"{points} points were not acknowledged in {timeout:g} s; last error: {self.last_error}")

    def _post(self, lines: str) -> str:
        """Returns the error, if any."""
        host = self._random.choice(self.hosts)
        answer = self.ask(host, self._path, lines)
        return "" if answer.status == HTTPStatus.NO_CONTENT else f"{host}: {answer}"

    def _run(self) -> None:
        while not self._stopping.is_set():
            self.write(self._random.choice(self._ages))
            self._stopping.wait(self._interval)
