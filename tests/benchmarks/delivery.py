"""The time until a change of another client is visible in a store. The baseline is the delivery by a raw watch.

The other client is a separate process. It sends the same transaction in turns to the prefix of the store's cluster and
to another prefix, which only the raw watch follows. The time is measured from just before sending until
``store.snapshot()`` has the change, or the raw watch. Both processes use the same clock of the machine. The time until
a thread that waits in ``store.changes()`` has the change is reported, too.
"""

from __future__ import annotations

import multiprocessing
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from multiprocessing.connection import Connection

from etcdmeta.cache.changes import Change
from etcdmeta.embedded import Cluster
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Transaction
from etcdmeta.store.listeners import ChangeStream
from tests.benchmarks.commands import StatusToggle
from tests.benchmarks.dataset import make_cluster, open_store
from tests.benchmarks.measure import Pair, Result, Scale, ratio
from tests.benchmarks.raw import RawCommand, RawMember

_GROUPS = 1_000
_OURS, _BASELINE = "ours1", "base1"
_PAUSE = 0.003
"""Seconds between two changes, so that each is delivered before the next is sent."""
_TIMEOUT = 60.0

Sent = list[tuple[int, float, bool]]
"""Revision, time before sending, and whether it was sent to the prefix of the store's cluster."""


def run(scale: Scale) -> Iterator[Result]:
    groups = min(_GROUPS, scale.groups)
    with Cluster(members=1, unsafe_no_fsync=True) as cluster:
        endpoints = list(cluster.endpoints)
        source, target = make_cluster(endpoints, _OURS, groups), Keyspace(_BASELINE)
        store, strategy = open_store(endpoints, _OURS)
        with store, closing(RawMember(endpoints[0]).watch(*target.state_range)) as watch:
            StatusToggle(store, 1).run()
            recorded = strategy.transaction
            arrival_times = _ArrivalTimes()
            # A listener runs in the thread that publishes, directly after `snapshot()` has the change.
            recording = _RecordingListener(arrival_times)
            store._cache.listeners._streams.add(recording)

            def follow_changes() -> None:
                for change in store.changes():
                    arrival_times.record("changes", change.snapshot.revision)

            def follow_raw() -> None:
                try:
                    for answer in watch:
                        for event in answer.events:
                            arrival_times.record("raw", event.kv.mod_revision)
                except Exception as error:  # `close` cancels the watch
                    if "CANCELLED" not in str(error):
                        raise

            readers = [threading.Thread(target=follow_changes), threading.Thread(target=follow_raw)]
            for reader in readers:
                reader.start()
            rounds = []
            with _OtherClient(endpoints[0], recorded, source, target) as pipe:
                for count in (scale.operations // 4, *[scale.operations] * scale.rounds):
                    pipe.send(count)
                    if not pipe.poll(_TIMEOUT):
                        raise RuntimeError("the other client does not answer")
                    rounds.append(arrival_times.medians(pipe.recv()))
                pipe.send(0)
            store.close()
            watch.close()
            for reader in readers:
                reader.join(_TIMEOUT)
    setting = f"1 member, {groups:,} groups"
    measured = rounds[1:]
    what = "change of another client → visible in `snapshot()`, p50 ÷ raw watch delivery"
    yield ratio(what, setting, [Pair(r["snapshot"], r["raw"]) for r in measured], unit="ms")
    what = "… → visible to another thread that waits in `changes()`"
    yield ratio(what, setting, [Pair(r["changes"], r["raw"]) for r in measured], unit="ms")


class _ArrivalTimes:
    """The time at which each revision arrived by each route: ``snapshot()``, ``changes()``, raw watch. Thread-safe."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[int, float]] = {"snapshot": {}, "changes": {}, "raw": {}}
        self._arrived = threading.Condition()

    def record(self, route: str, revision: int) -> None:
        moment = time.perf_counter()
        with self._arrived:
            self._seen[route].setdefault(revision, moment)
            self._arrived.notify()

    def medians(self, sent: Sent) -> dict[str, float]:
        """Waits until all changes have arrived. Returns the median latency of each route in milliseconds."""
        return {route: self._median(route, sent) for route in self._seen}

    def _median(self, route: str, sent: Sent) -> float:
        relevant = [(revision, moment) for revision, moment, ours in sent if ours == (route != "raw")]
        seen = self._seen[route]
        with self._arrived:
            while not all(revision in seen for revision, _ in relevant):
                if not self._arrived.wait(_TIMEOUT):
                    raise RuntimeError(f"not all changes have arrived by {route}")
        return 1e3 * statistics.median([seen[revision] - moment for revision, moment in relevant])


class _RecordingListener(ChangeStream):
    """Records when a snapshot is published."""

    def __init__(self, arrival_times: _ArrivalTimes) -> None:
        super().__init__()
        self._arrivals = arrival_times

    def offer(self, snapshot: Snapshot, _: tuple[Change, ...]) -> None:
        self._arrivals.record("snapshot", snapshot.revision)


class _OtherClient:
    """The other client, a separate process."""

    def __init__(self, endpoint: str, recorded: Transaction, source: Keyspace, target: Keyspace) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, child_pipe = context.Pipe()
        self._process = context.Process(target=_run_client, args=(child_pipe, endpoint, recorded, source, target))

    def __enter__(self) -> Connection:
        self._process.start()
        return self._pipe

    def __exit__(self, *_: object) -> None:
        self._pipe.close()
        self._process.join(_TIMEOUT)


def _run_client(pipe: Connection, endpoint: str, recorded: Transaction, source: Keyspace, target: Keyspace) -> None:
    member = RawMember(endpoint)
    commands = [RawCommand(recorded, source, keyspace) for keyspace in (source, target)]
    for command in commands:
        command.begin(member)
    try:
        while count := pipe.recv():
            sent: Sent = []
            for _ in range(count):
                for command in commands:
                    request = command.prepare()
                    time.sleep(_PAUSE)
                    moment = time.perf_counter()
                    sent.append((command.send(member, request), moment, command is commands[0]))
            pipe.send(sent)
    except EOFError:  # the benchmark failed, and reports the reason itself
        pass
    finally:
        member.close()
