"""Debian's influxd and VictoriaMetrics. They listen only on the loopback interface, and report to nobody."""

import json
import re
import shutil
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlencode

from etcdmeta.demo.nodes import NodeProcess
from etcdmeta.embedded.ports import PortLease
from etcdmeta.embedded.reaper import Reaper
from tests.benchmarks.ingest.client import DATABASE, TIMEOUT, WRITE, Cost, ask, wait_until_idle, write_all
from tests.benchmarks.ingest.tsbs import START
from tests.benchmarks.processes import pid_of, read_cpu_seconds, read_peak_megabytes
from tests.store.worlds import wait_until


class Baseline(ABC):
    """A server on an empty folder. Both end with ``stack``."""

    PROGRAM: str

    def __init__(self, stack: ExitStack) -> None:
        reaper = stack.enter_context(closing(Reaper()))
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="etcdmeta-bench-")))
        reaper.add_directory(self._folder)
        lease = PortLease("127.0.0.1", 2)
        stack.callback(lease.release)
        self.address, self._second_address = (f"127.0.0.1:{port}" for port in lease.ports)
        self._server = NodeProcess(self._folder / "log", reaper)
        stack.callback(self._server.kill)

    @classmethod
    def is_installed(cls) -> bool:
        return shutil.which(cls.PROGRAM) is not None

    @property
    def pid(self) -> int:
        return pid_of(self._server)

    @property
    def peak_megabytes(self) -> float:
        return read_peak_megabytes(self._server)

    def measure(self, values: int, bodies: Sequence[bytes]) -> Cost:
        self.start()
        cpu_before = read_cpu_seconds(self.pid)
        seconds = write_all([self.address], bodies)
        self._finish_writes()
        cpu_seconds = wait_until_idle(self.pid) - cpu_before
        megabytes = self.peak_megabytes
        disk_bytes = self._compact()
        stored = self.count_values()
        assert stored == values, f"{self.PROGRAM} has {stored:,} of {values:,} values"
        return Cost(values, seconds, cpu_seconds, megabytes, disk_bytes)

    def count_disk_bytes(self) -> int:
        """The space of its data, its index and its log, as they are. The unused parts of a file do not count."""
        files = (file.stat() for folder in ("data", "wal") for file in (self._folder / folder).rglob("*"))
        return sum(min(file.st_size, 512 * file.st_blocks) for file in files)

    def keep_files(self, folder: Path) -> None:
        """Stops the server, and copies its files to the new ``folder``."""
        self._finish_writes()
        self._server.stop()
        shutil.copytree(self._folder, folder)

    def place_files(self, folder: Path) -> None:
        """Gives what `keep_files` has kept to a server that has not started yet."""
        shutil.copytree(folder, self._folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("log"))

    def _launch(self, *arguments: str) -> None:
        # The user's variables would override the configuration.
        self._server.launch(["env", "-i", f"HOME={self._folder}", shutil.which(self.PROGRAM), *arguments], self._folder)
        wait_until(self._answers, f"{self.PROGRAM} answers", TIMEOUT)

    def _answers(self) -> bool:
        assert self._server.is_running, self._server.last_output()
        try:
            ask(self.address, "/ping")
        except ConnectionError:
            return False
        return True

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def _finish_writes(self) -> None:
        """Stores what the server has only acknowledged."""

    @abstractmethod
    def _compact(self) -> int:
        """Makes the files as small as the server can, and returns their bytes."""

    @abstractmethod
    def count_values(self) -> int: ...


_INFLUXD_CONFIGURATION = """
reporting-disabled = true
reporting-enabled = false  # Debian's name
bind-address = "{backup_address}"
[meta]
  dir = "{folder}/meta"
[http]
  bind-address = "{address}"
  log-enabled = false
  auth-enabled = {has_login}
[monitor]
  store-enabled = false
[data]
  dir = "{folder}/data"
  wal-dir = "{folder}/wal"
  max-values-per-tag = 0
"""
_EXTRA_MEASUREMENT = "other"
_COMPACT_AT_ONCE = """
  cache-snapshot-write-cold-duration = "1s"
  compact-full-write-cold-duration = "1s"
"""


class Influxd(Baseline):
    PROGRAM = "influxd"

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        self._login: dict[str, str] = {}

    def start_with_login(self, user: str, password: str) -> None:
        """Every request then needs the password."""
        self._login = {"u": user, "p": password}
        self.start()

    def start(self, data_settings: str = "") -> None:
        places = {"folder": self._folder, "address": self.address, "backup_address": self._second_address}
        file = self._folder / "influxdb.conf"
        file.write_text(
            _INFLUXD_CONFIGURATION.format(**places, has_login=json.dumps(bool(self._login))) + data_settings
        )
        self._launch("run", "-config", str(file))
        if self._login:
            self.query("CREATE USER {u} WITH PASSWORD '{p}' WITH ALL PRIVILEGES".format(**self._login))
        self.query(f"CREATE DATABASE {DATABASE}")

    def _finish_writes(self) -> None:
        """influxd acknowledges after fsync."""

    def _compact(self) -> int:
        """It has no command for this, and by default does it after four hours without writes."""
        self._server.stop()
        self.start(_COMPACT_AT_ONCE)
        # It keeps the log that it has found at its start, unless it has written to that log again.
        ask(self.address, WRITE, f"{_EXTRA_MEASUREMENT} value=1 {START}".encode())
        wait_until(self._is_compacted, "influxd has compacted its shard", TIMEOUT)
        return sum(file.stat().st_size for file in self._folder.rglob("*.tsm"))

    def _is_compacted(self) -> bool:
        try:
            if any(file.stat().st_size for file in self._folder.rglob("*.wal")):
                return False
        except FileNotFoundError:  # it is just deleting its log
            return False
        # A file that is being written ends in .tsm.tmp.
        return [file.suffix for file in self._folder.rglob("*.tsm*")] == [".tsm"]

    def count_values(self) -> int:
        total = 0
        for series in self.query("SELECT count(*) FROM /.*/")["series"]:
            if series["name"] != _EXTRA_MEASUREMENT:
                ((_time, *counts),) = series["values"]
                total += sum(filter(None, counts))  # The fields of the other measurements are null.
        return total

    def query(self, statement: str) -> dict:
        parameters = {"db": DATABASE, "q": statement, "epoch": "ns", **self._login}
        (result,) = json.loads(ask(self.address, "/query?" + urlencode(parameters), b""))["results"]
        assert "error" not in result, result
        return result


class VictoriaMetrics(Baseline):
    PROGRAM = "victoria-metrics"

    def start(self) -> None:
        self._launch(f"-httpListenAddr={self.address}", "-storageDataPath=data", "-retentionPeriod=100y")

    def _finish_writes(self) -> None:
        ask(self.address, "/internal/force_flush")

    def _compact(self) -> int:
        ask(self.address, "/internal/force_merge")
        wait_until_idle(self.pid)
        return self._sum_metric("vm_data_size_bytes{")

    def count_values(self) -> int:
        return self._sum_metric('vm_rows{type="storage/')

    def _sum_metric(self, prefix: str) -> int:
        metrics = ask(self.address, "/metrics").decode()
        return round(sum(map(float, re.findall(rf"^{re.escape(prefix)}.* (\S+)$", metrics, re.MULTILINE))))


def choose_baselines() -> list[type[Baseline]]:
    """A run shows it if influxd is missing. VictoriaMetrics is an extra, which gets rows only if it is installed."""
    return [Influxd, VictoriaMetrics] if VictoriaMetrics.is_installed() else [Influxd]
