"""The writers of a round: the steady ones, and the extra ones of an overload."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from etcdmeta.demo.writer import Writer
from etcdmeta.model.durations import DAY
from tests.points_campaign.clients import Outcome

WRITE_SECONDS = 1.5
_AGES = {"hot": [0], "old": [DAY, 2 * DAY]}
_EXTRA_WRITERS_PER_CLIENT = 8
_POINTS_PER_EXTRA_BATCH = 4
_MAX_BATCHES_PER_BURST = 20
"""For each extra writer. Each check reads all points, so a fast machine must not write without limit."""
_PAUSE_AFTER_REFUSAL_SECONDS = 1.0


class RecordingWriter(Writer):
    """Writes through a client. Also logs each point before it is sent, because a node may have it unacknowledged."""

    def __init__(self, client, log, availability, **options):
        super().__init__(hosts=[], database="", log=log, **options)
        self.repetitions = 1
        """How often a batch has each of its lines. That is work for the nodes, but not for the checker."""
        self._client, self._availability = client, availability
        log_of_sent(log).touch()

    def _post(self, lines):
        with log_of_sent(self.log).open("a") as log:
            log.write(lines)
        began = time.time()
        answer = self._client.write(self.repetitions * lines)
        self._availability.record(self._client, answer, began, is_write=True)
        return "" if answer.outcome is Outcome.OK else f"{self._client.name}: {answer.text}"


class PointLog:
    """For a lane that makes its own points, and decides which of them the checker must find. Thread-safe."""

    def __init__(self, path):
        self.path = path
        self._lock = threading.Lock()
        path.touch()
        log_of_sent(path).touch()

    def send(self, client, points):
        """Returns whether they were acknowledged. From now on they may be in files and reads."""
        return self.offer(client, points).outcome is Outcome.OK

    def offer(self, client, points):
        """Like `send`, but returns the `Answer`."""
        self.allow(points)
        return client.write(_join(points))

    def allow(self, points):
        """From now on they may be in files and reads."""
        self._append(log_of_sent(self.path), points)

    def expect(self, points):
        """From now on they must be in files and reads."""
        self._append(self.path, points)

    def note(self, text):
        """Adds a line to a log for people, which is beside that of the points."""
        self._append(self.path.with_suffix(".log"), [f"{time.strftime('%H:%M:%S')} {text}"])

    def _append(self, path, points):
        with self._lock, path.open("a") as log:
            log.write(_join(points))


class LaneLogs(NamedTuple):
    """For the points in which a reader stalls, those that are written twice or may be deleted, and small ones."""

    wide: PointLog
    overwritten: PointLog
    deletions: PointLog
    collectors: PointLog

    @classmethod
    def create(cls, folder):
        return cls(*(PointLog(folder / f"{name}.points") for name in cls._fields))


def _join(points):
    return "".join(f"{point}\n" for point in points)


def log_of_sent(log):
    return log.with_suffix(".sent")


def make_steady_writers(clients, folder, availability, seed):
    """Each client has writers of its own, so that a stuck one does not spare the others."""
    return [
        RecordingWriter(client, log, availability, ages=ages, interval=WRITE_SECONDS, seed=seed + number)
        for number, client in enumerate(clients, 1)
        for name, ages in _AGES.items()
        for log in [folder / f"{name}{number}.points"]
    ]


class Overload:
    """Extra writers for the hot shards. Each sends its next batch as soon as the last one is acknowledged."""

    def __init__(self, clients, folder, availability, seed):
        self.writers = [
            RecordingWriter(client, log, availability, batch=_POINTS_PER_EXTRA_BATCH, seed=seed + number)
            for number, client in enumerate(_EXTRA_WRITERS_PER_CLIENT * clients, 1)
            for log in [folder / f"extra{number}.points"]
        ]

    def burst(self, lines_per_batch, wait):
        """Writes until the function ``wait`` returns. Then it awaits the batches that are on their way."""
        ending = threading.Event()
        with ThreadPoolExecutor(len(self.writers)) as threads:
            try:
                running = [threads.submit(_write_burst, writer, lines_per_batch, ending) for writer in self.writers]
                wait()
            finally:
                ending.set()
        for writing in running:
            writing.result()


def _write_burst(writer, lines_per_batch, ending):
    writer.repetitions = lines_per_batch // _POINTS_PER_EXTRA_BATCH
    for _ in range(_MAX_BATCHES_PER_BURST):
        is_acknowledged = writer.write()
        if ending.wait(0 if is_acknowledged else _PAUSE_AFTER_REFUSAL_SECONDS):
            return
