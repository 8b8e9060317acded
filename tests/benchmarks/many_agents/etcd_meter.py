"""What etcd has done, from its metrics."""

from __future__ import annotations

import time
import urllib.request
from dataclasses import astuple, dataclass

from prometheus_client.parser import text_string_to_metric_families

from tests.benchmarks.many_agents.settings import TIMEOUT, Settings


@dataclass(frozen=True)
class EtcdWork:
    """A write is one of etcd's revisions, and an event is one changed key for one watcher."""

    seconds: float
    writes: float
    requests: float
    events: float
    sent_bytes: float
    cpu_seconds: float
    expired_leases: float
    sign_ins: float
    accepted_sign_ins: float

    def __sub__(self, earlier: EtcdWork) -> EtcdWork:
        return EtcdWork(*(after - before for after, before in zip(astuple(self), astuple(earlier), strict=True)))


class EtcdMeter:
    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint

    def read_work(self) -> EtcdWork:
        """Since etcd's start."""
        metrics = self._read()
        return EtcdWork(
            seconds=time.monotonic(),
            writes=metrics.total("etcd_debugging_mvcc_current_revision"),
            requests=metrics.total("grpc_server_started_total"),
            events=metrics.total("etcd_debugging_mvcc_events_total"),
            sent_bytes=metrics.total("etcd_network_client_grpc_sent_bytes_total"),
            cpu_seconds=metrics.total("process_cpu_seconds_total"),
            expired_leases=metrics.total("etcd_debugging_server_lease_expired_total"),
            sign_ins=metrics.total("grpc_server_started_total", grpc_method="Authenticate"),
            accepted_sign_ins=metrics.total("grpc_server_handled_total", grpc_method="Authenticate", grpc_code="OK"),
        )

    def read_stored_bytes(self) -> float:
        """The part of its database that is in use."""
        time.sleep(0.3)  # etcd writes to its database every 0.1 s
        return self._read().total("etcd_mvcc_db_total_size_in_use_in_bytes")

    def wait_for_silence(self, settings: Settings) -> None:
        """Waits until no write is pending, but only as long as the settings allow."""
        written_at = began = time.monotonic()
        writes = self.read_work().writes
        while time.monotonic() < min(written_at + settings.silence, began + settings.patience):
            time.sleep(settings.silence / 7)
            if (latest := self.read_work().writes) != writes:
                writes, written_at = latest, time.monotonic()

    def _read(self) -> _Metrics:
        with urllib.request.urlopen(f"http://{self._endpoint}/metrics", timeout=TIMEOUT) as answer:
            return _Metrics(answer.read().decode())


class _Metrics:
    def __init__(self, text: str) -> None:
        self._lines = text.splitlines()

    def total(self, name: str, **labels: str) -> float:
        """The sum of the samples that have these labels."""
        text = "\n".join(line for line in self._lines if line.startswith((f"{name} ", f"{name}{{")))
        if not text:
            raise RuntimeError(f"this etcd lacks the metric {name}")
        samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())
