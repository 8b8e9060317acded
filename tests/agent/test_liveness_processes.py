"""Processes that keep a node live on a real etcd are killed and paused."""

from __future__ import annotations

import contextlib
import json
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.embedded import Cluster
from etcdmeta.errors import NodeAlreadyRunning, WaitTimedOut
from etcdmeta.model.entities import Node
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import MetaStore
from etcdmeta.store.ledger import encode_generation

TTL = 2.0
DEADLINE = 30.0


class HeartbeatProcess:
    """Runs `tests.agent.heartbeat_process` and reads its output."""

    def __init__(self, cluster: Cluster, name: str, node: int) -> None:
        program = [sys.executable, "-m", "tests.agent.heartbeat_process", ",".join(cluster.endpoints), name, str(node)]
        self.process = subprocess.Popen([*program, str(TTL)], stdout=subprocess.PIPE, text=True)
        self.lines: queue.Queue[dict[str, Any]] = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.put(json.loads(line))

    def wait_for_line(self, condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        deadline = time.monotonic() + DEADLINE
        while True:
            line = self.lines.get(timeout=max(0.0, deadline - time.monotonic()))
            if condition(line):
                return line

    def last_line(self) -> dict[str, Any] | None:
        """Returns the newest line that was not read yet, or None."""
        line = None
        while not self.lines.empty():
            line = self.lines.get()
        return line

    def end(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.kill()
        self.process.wait(DEADLINE)
        self._reader.join(DEADLINE)
        assert self.process.stdout is not None
        self.process.stdout.close()


@pytest.fixture
def start(etcd_cluster: Cluster, etcd_store: MetaStore) -> Iterator[Callable[[int], HeartbeatProcess]]:
    """Starts a process for a node that reports its liveness."""
    started: list[HeartbeatProcess] = []

    def run(node_id: int) -> HeartbeatProcess:
        record = Node(id=node_id, host=f"h{node_id}:8088", reports_liveness=True)
        absolute = etcd_store.keyspace.absolute
        generation = Put(absolute(keys.GENERATION), encode_generation(1, []))
        writes = (Put(absolute(keys.node(node_id)), encode_record(record)), generation)
        etcd_store.strategy.transact(Transaction((), writes), deadline=time.monotonic() + DEADLINE)
        etcd_store.wait_for(lambda snapshot: snapshot.find_node(node_id))
        process = HeartbeatProcess(etcd_cluster, etcd_store.cluster_name, node_id)
        started.append(process)
        return process

    yield run
    for process in started:
        process.end()


def key_exists(store: MetaStore, node_id: int) -> bool:
    """Whether the node's liveness key exists in etcd, by a linearizable read."""
    key = store.keyspace.absolute(keys.liveness(node_id))
    return bool(store.strategy.read(key, deadline=time.monotonic() + DEADLINE).kvs)


@pytest.mark.long
def test_a_killed_process_is_down_when_its_lease_expires(
    start: Callable[[int], HeartbeatProcess], etcd_store: MetaStore
) -> None:
    process = start(1)
    process.wait_for_line(lambda line: line["renewals"] >= 1)
    etcd_store.wait_for(lambda snapshot: snapshot.is_live(1), timeout=DEADLINE)
    line = process.wait_for_line(lambda line: line["live"])
    process.process.send_signal(signal.SIGSTOP)  # so that its last line can be read before it is killed
    line = process.last_line() or line
    process.process.kill()
    process.process.wait(DEADLINE)
    line = process.last_line() or line
    expires_at = line["validUntil"]
    while time.monotonic() < expires_at - 0.2:
        exists = key_exists(etcd_store, 1)
        if time.monotonic() < expires_at:  # the whole read happened before the lease expired
            assert exists, "the lease expired too early"
        with contextlib.suppress(WaitTimedOut):
            etcd_store.wait_for(lambda snapshot: snapshot.is_live(1) is False, timeout=0.2)
    etcd_store.wait_for(lambda snapshot: snapshot.is_live(1) is False, timeout=DEADLINE)
    assert time.monotonic() >= expires_at
    assert not key_exists(etcd_store, 1)
    assert etcd_store.strategy.keep_alive(line["lease"], deadline=time.monotonic() + DEADLINE) == 0


@pytest.mark.long
def test_a_paused_process_becomes_live_again(start: Callable[[int], HeartbeatProcess], etcd_store: MetaStore) -> None:
    process = start(2)
    before = process.wait_for_line(lambda line: line["live"])
    etcd_store.wait_for(lambda snapshot: snapshot.is_live(2), timeout=DEADLINE)
    process.process.send_signal(signal.SIGSTOP)
    etcd_store.wait_for(lambda snapshot: snapshot.is_live(2) is False, timeout=DEADLINE)
    assert not key_exists(etcd_store, 2)
    before = process.last_line() or before  # on a busy machine, it may have lost a lease before
    process.process.send_signal(signal.SIGCONT)
    after = process.wait_for_line(lambda line: line["live"] and line["losses"] > before["losses"])
    assert after["instance"] == before["instance"]
    assert after["lease"] != before["lease"]
    record = etcd_store.wait_for(lambda snapshot: snapshot.liveness(2), timeout=DEADLINE)
    assert record.instance == before["instance"]
    assert len(record.interruptions) >= after["losses"]


@pytest.mark.long
def test_a_paused_process_gives_up_if_another_one_is_the_node_now(
    start: Callable[[int], HeartbeatProcess], etcd_store: MetaStore
) -> None:
    """The other process, which had to wait for the old lease, is not affected."""
    process = start(3)
    process.wait_for_line(lambda line: line["live"])
    etcd_store.wait_for(lambda snapshot: snapshot.is_live(3), timeout=DEADLINE)
    process.process.send_signal(signal.SIGSTOP)
    other = Heartbeat(etcd_store, 3, host="copy:8088", version="1", ttl=TTL)
    other.key.lease._seconds = 60  # it keeps the key on a busy machine; the process waits as long as the record says
    other.start()
    try:
        assert other.wait_live(DEADLINE), "it becomes live after the old lease has expired"
        process.process.send_signal(signal.SIGCONT)
        refused = process.wait_for_line(lambda line: "error" in line)
        assert "copy:8088" in refused["error"]
        assert "this process is at h3:8088" in refused["error"]
        assert process.process.wait(DEADLINE) == 0
        assert other.losses == 0
        assert key_exists(etcd_store, 3)
    except NodeAlreadyRunning:
        pytest.fail("it did not wait until the old lease expired")
    finally:
        other.stop(DEADLINE)
    assert not key_exists(etcd_store, 3), "stopping revokes the lease at once"
