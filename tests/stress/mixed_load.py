"""The rig of `test_settled_sizes.py`: nodes with real files, whose compactions and hours the test controls."""

import asyncio
import os
import threading
import time
from base64 import b64encode
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from hashlib import shake_128
from unittest.mock import patch

from etcdmeta import MetaStore
from etcdmeta.agent import agent
from etcdmeta.agent.disk_monitor import DISK_REPORT_VARIABLE
from etcdmeta.copies import size_reporting
from etcdmeta.embedded import Cluster
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node import DataPoint, Row
from etcdmeta.node.data.batches import from_rows
from etcdmeta.reference.parquet import open_shard
from etcdmeta.reference.parquet.storage import ParquetStorage
from etcdmeta.services.retention import RetentionService
from etcdmeta.shard_server import Entry
from etcdmeta.testing.stores import make_certificates
from tests.rigs.nodes import NodeRig
from tests.rigs.times import quick_size_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import FileEngine
from tests.shard_server.rig import ServerRig

DATABASE = "db"
TIMES = replace(
    quick_size_times(),
    measure=0.05,
    rest_per_work=4,
    longest_retry=1,  # It also limits the rest after a look at the sizes, which would otherwise take most of the CPU.
    file_search=0.3,
    compaction_after_copy=0,
    yield_per_work=0,
)
_NOISE_BYTES = 2000
_PASSWORD = "of-root"


def report_roomy_disks(monkeypatch):
    """Turns the reports of disks on. Each file system then seems half full, but the files in it are the real ones."""
    monkeypatch.setenv(DISK_REPORT_VARIABLE, "on")
    total, free = 2**22, 2**21
    space = os.statvfs_result((4096, 4096, total, free, free, total, free, free, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _path: space)


def make_value(at):
    """Returns the text of the point at this time. All have the same length, and compression gains little."""
    return b64encode(shake_128(b"%d" % at).digest(_NOISE_BYTES)).decode()


class SettlingClock:
    """The clock by which the nodes' sizes settle. Their waits keep the default lengths, which no real test reaches."""

    def __init__(self, monkeypatch):
        self._offset = 0
        monkeypatch.setattr(size_reporting, "clock", self)

    def monotonic(self):
        return time.monotonic() + self._offset

    def advance(self, seconds):
        self._offset += seconds


class Retention:
    """Lets the nodes make a pass of the real service every few hundredths of a second, so it sees passing states."""

    def __init__(self, monkeypatch):
        self._passes = 0
        self._lock = threading.Lock()
        outer = self

        class Service(RetentionService):
            def run(self, context):
                with outer._lock:
                    context.store.read_consistent()
                    result = super().run(context)
                    outer._passes += 1
                return result

        classes = {**agent.SERVICE_CLASSES, "retention": partial(Service, interval=0.05)}
        monkeypatch.setattr(agent, "SERVICE_CLASSES", classes)

    @contextmanager
    def paused(self):
        """The block lies between two passes."""
        with self._lock:
            yield

    def wait_for_pass(self):
        """Waits for the end of one that knows all earlier commits."""
        with self._lock:
            before = self._passes
        wait_until(lambda: self._passes > before, lambda: "retention makes no pass")


@contextmanager
def secured_etcd(binaries, folder):
    """Yields the endpoints of a member that requires a client certificate and a password, and the settings for both."""
    tls = make_certificates(folder)
    with Cluster(1, unsafe_no_fsync=True, binaries=binaries, tls=tls, extra_args=["--bcrypt-cost=4"]) as etcd:
        etcd.enable_auth(_PASSWORD)
        files = {"cacert": str(tls.ca), "cert": str(tls.cert), "key": str(tls.key)}
        yield [f"https://{endpoint}" for endpoint in etcd.endpoints], {"user": "root", "password": _PASSWORD, **files}


# --- The storages


class HeldParquetStorage(ParquetStorage):
    """Compacts in the background only while the test allows it."""

    may_compact = False

    def take_compaction_step(self, shard_id):
        return self.may_compact and super().take_compaction_step(shard_id)


class AppendingEngine(FileEngine):
    """Keeps repeated entries until `compact`, and cannot say whether it has any."""

    def __init__(self, folder):
        super().__init__(folder)
        self.compacted_sizes = {}
        self._lock = threading.Lock()

    def export(self, shard_id):
        return [b"".join(self._read_lines(shard_id))]

    def compact(self):
        with self._lock:
            for shard_id in self.shards():
                draft = self.folder / f"{shard_id}.draft"
                size = draft.write_bytes(b"".join(set(self._read_lines(shard_id))))
                draft.replace(self.file(shard_id))
                self.compacted_sizes[shard_id] = size

    def drop(self, shard_id):
        with self._lock:
            super().drop(shard_id)

    def _append(self, shard_id, lines):
        with self._lock:
            super()._append(shard_id, lines)


class TellingEngine(AppendingEngine):
    def is_size_settled(self, shard_id):
        return self.size(shard_id) == self.compacted_sizes.get(shard_id)


# --- The clusters


class Mixed:
    """What the kinds of node have in common.

    ``can_say``: whether the storage has ``is_size_settled``. ``tolerance``: by which part a settled size may differ
    from ``measure_once_written``. ``login``: the settings for a secured etcd.
    """

    def __init__(self, endpoints, name, folder, login, **options):
        self.login = login
        with patch.object(MetaStore, "open", partial(MetaStore.open, **login)):
            super().__init__(endpoints, name, folder, **options)

    def make_config(self):
        return {"services": ("retention",), **self.login}

    def restart_node(self, node):
        """Returns the successor of a stopped node. Its storage knows only the files."""
        successor = self.make_successor(node, storage=type(node.storage), times=TIMES, grace=0)
        successor.start()
        return successor


class ParquetNodes(Mixed, NodeRig):
    can_say = True
    tolerance = 0.12
    """A settled shard may have a tenth of overwritten values, and each file takes whole blocks."""

    def __init__(self, endpoints, name, folder, login):
        super().__init__(endpoints, name, folder, login, page_rows=1000)
        self._resources.enter_context(patch.object(open_shard, "_QUIET_SECONDS", 0))
        self._clean_storage = ParquetStorage(folder / "written-once")

    def start_node(self):
        config = self.make_config() | {"disk": self.folder / f"node-{len(self.nodes)}" / "shards"}
        node = self.make_node(config=config, storage=HeldParquetStorage, times=TIMES, grace=0)
        assert node.storage.folder == config["disk"]
        node.start()
        return node

    def write(self, node, times):
        node.write(DATABASE, [DataPoint(at, "m", {}, {"text": f'"{make_value(at)}"'}) for at in times], timeout=TIMEOUT)

    def read(self, node, start):
        return Counter(row.value.strip('"') for row in node.read(DATABASE, start))

    def measure_copy(self, node, shard_id):
        return node.storage.shard_bytes(shard_id)

    def measure_once_written(self, times):
        """Returns the space that the files of a new shard with these points take."""
        storage = self._clean_storage
        storage.create(1)
        storage.merge(1, from_rows([Row(at, "m", "text", at, f'"{make_value(at)}"') for at in sorted(times)]))
        size = sum(file.stat().st_blocks * 512 for file in storage.shard_path(1).iterdir())
        storage.drop(1)
        return size

    def name_foreign_file(self, node, shard_id, name):
        return node.storage.shard_path(shard_id) / name

    @contextmanager
    def compacting(self, nodes):
        """The compaction runs during the block, and need not end with it."""
        for node in nodes:
            node.storage.may_compact = True
        yield
        for node in nodes:
            node.storage.may_compact = False


class SilentServers(Mixed, ServerRig):
    can_say = False
    tolerance = 0
    engine = AppendingEngine

    def start_node(self):
        server = self.make_server(config=self.make_config(), engine=self.engine, times=TIMES)
        server.start()
        return server

    def write(self, node, times):
        entries = [Entry(at, "m", f"{make_value(at)}\n".encode()) for at in times]
        asyncio.run(node.write(DATABASE, "", entries, timeout=TIMEOUT))

    def read(self, node, start):
        answers = asyncio.run(node.query(DATABASE, "", start, MAX_TIME, b"", timeout=TIMEOUT))
        return Counter(b"".join(answers).decode().split())

    def measure_copy(self, node, shard_id):
        return node.storage.size(shard_id)

    def measure_once_written(self, times):
        """Returns the length of a line for each point: the time, a space, the entry in hex, and a line feed."""
        return sum(len(f"{at} \n") + 2 * len(f"{make_value(at)}\n") for at in times)

    def name_foreign_file(self, node, shard_id, name):
        return node.storage.folder / f"{shard_id}.{name}"

    @contextmanager
    def compacting(self, nodes):
        for node in nodes:
            node.storage.compact()
        yield


class TellingServers(SilentServers):
    can_say = True
    engine = TellingEngine
