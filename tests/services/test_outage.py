"""The services, their metrics and ``agent status`` while the secured etcd of the production guide is paused."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from etcdmeta.agent.config import DEFAULT_SERVICES
from tests.reference.guide import SECONDS, InstalledSite, ask, install_site
from tests.store.worlds import wait_until


def read_gauge(site: InstalledSite, name: str) -> list[float]:
    """The values of all services at all agents."""
    texts = (ask(machine.as_client(), machine.page, "/metrics").text for machine in site.machines)
    return [float(value) for text in texts for value in re.findall(rf"(?m)^etcdmeta_{name}{{.*}} (.*)", text)]


@pytest.mark.long
@pytest.mark.soak
def test_a_pause_of_etcd_is_no_failure_of_the_services(tmp_path: Path, etcd_cluster_factory) -> None:
    with install_site(tmp_path, etcd_cluster_factory, 2) as site:
        site.start()
        terminal = site.open_terminal(XDG_CACHE_HOME=str(tmp_path / "cache"))
        series = len(site.machines) * len(DEFAULT_SERVICES)

        def is_quiet() -> bool:
            if sum(read_gauge(site, "service_leads")) != len(DEFAULT_SERVICES):
                return False
            printed = terminal.run(f"etcdmeta agent status --timeout {SECONDS:g}s")
            return terminal.exit_code == 0 and "warning" not in printed

        def have_all_failed() -> bool:
            assert read_gauge(site, "service_failing") == [0] * series
            return all(read_gauge(site, "service_failures_total")) and not any(read_gauge(site, "service_leads"))

        def is_status_complete() -> bool:
            screens.append(terminal.run("etcdmeta agent status"))
            return terminal.exit_code == 0 and screens[-1].count(" stale ") == len(site.machines)

        wait_until(is_quiet, "each service has a leader", SECONDS)
        screens: list[str] = []
        site.etcd.freeze(0)
        try:
            wait_until(have_all_failed, "each service has failed on each agent", SECONDS, max_pause=1)
            wait_until(is_status_complete, "all agents answer in time", SECONDS)
        finally:
            site.etcd.thaw(0)
        screen = " ".join(screens[-1].split())
        assert screen.count("wait for etcd on n") == 1
        assert [words for words in ("no agent runs", "failed", "PROBLEM") if words in screen] == []
        wait_until(is_quiet, "the services run again", SECONDS, max_pause=1)
        assert read_gauge(site, "service_failing") == [0] * series
