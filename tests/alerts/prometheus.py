"""A real Prometheus on loopback, with a copy of scripts/alerts.yml whose durations are shorter."""

import json
import re
import time
import urllib.parse
import urllib.request
from contextlib import contextmanager

import pytest

from etcdmeta.demo.nodes import NodeProcess
from etcdmeta.embedded.ports import PortLease
from etcdmeta.embedded.reaper import Reaper
from tests.alerts.promtool import IS_EXPECTED, RULES

_POLL_SECONDS = 0.2
_SECONDS = {"s": 1, "m": 60, "h": 3600}


def speed_up(rules, factor):
    """Shortens waits, ranges and offsets. The limits for the age of data stay, because the agents have them, too."""

    def shorten(found):
        return f"{found[1]}{int(found[2]) * _SECONDS[found[3]] * 1000 // factor}ms"

    return re.sub(r"(for: |offset |\[)(\d+)([smh])\b", shorten, rules)


class Prometheus:
    def __init__(self, address):
        self._address = address

    def query(self, expression):
        """The labels of each series in the result. Empty while Prometheus does not answer."""
        url = f"http://{self._address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as response:
                return [series["metric"] for series in json.load(response)["data"]["result"]]
        except OSError:
            return []

    def wait_for_alerts(self, job, names, *, given, seconds):
        """Waits until exactly these alerts fire and none is pending, while the expression ``given`` has a result."""
        expected, deadline = sorted((name, "firing") for name in names), time.monotonic() + seconds
        while True:
            # One query sees both at the same moment. The result of ``given`` is the one without labels.
            found = self.query(f'ALERTS{{job="{job}"}} or group({given})')
            alerts = sorted((alert["alertname"], alert["alertstate"]) for alert in found if alert)
            if {} in found and alerts == expected:
                return
            assert time.monotonic() < deadline, f"{alerts} instead of {expected}; {given}: { ({} in found) }"
            time.sleep(_POLL_SECONDS)


@contextmanager
def run_prometheus(folder, discovery, *, speed):
    """``discovery``: for each job, the addresses of the agents that name its targets."""
    if not IS_EXPECTED:
        pytest.skip("install prometheus")
    folder.mkdir()
    lease, reaper = PortLease("127.0.0.1", 1), Reaper()
    address, process = f"127.0.0.1:{lease.ports[0]}", NodeProcess(folder / "log", reaper)
    jobs = [{"job_name": "prometheus", "static_configs": [{"targets": [address]}]}]
    for job, agents in discovery.items():
        sources = [{"url": f"http://{agent}/targets", "refresh_interval": "1s"} for agent in agents]
        jobs.append({"job_name": job, "http_sd_configs": sources})
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": jobs,
    }
    (folder / "alerts.yml").write_text(speed_up(RULES, speed))
    (folder / "prometheus.yml").write_text(json.dumps(config))
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    try:
        process.launch(["prometheus", *flags], folder)
        yield Prometheus(address)
    finally:
        process.kill()
        reaper.close()
        lease.release()
