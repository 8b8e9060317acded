"""Photographs the page of a real cluster in which a node is down: `scripts/screenshot`."""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.embedded import Cluster
from etcdmeta.page import page_routes
from tests.page.viewers import SECONDS, Page, create_groups, open_chromium


def main(path):
    program, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if not (program and driver):
        sys.exit("install chromium and chromium-driver")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        endpoints = tuple(stack.enter_context(Cluster(3, unsafe_no_fsync=True)).endpoints)
        store = stack.enter_context(MetaStore.open(endpoints, cluster="demo", actor="screenshot", timeout=SECONDS))
        agents = []
        for number, zone in enumerate("abcabc", 1):
            config = AgentConfig(
                endpoints=endpoints,
                cluster="demo",
                data_dir=folder / str(number),
                host=f"db-{number}:8088",
                labels={"zone": zone},
                listen="127.0.0.1:0",
                metrics_listen="127.0.0.1:0",
                services=(),
                ttl=SECONDS,
                timeout=SECONDS,
            )
            agents.append(stack.enter_context(Agent(config, routes=page_routes)))
        store.wait_for(lambda snapshot: all(snapshot.is_live(agent.node_id) for agent in agents))
        create_groups(store, "metrics", 40)
        create_groups(store, "logs", 14)
        agents[4].stop(SECONDS)
        page = Page(stack.enter_context(open_chromium(program, driver)))
        page.open(agents[0])
        page.browser.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
        page.wait_for("#n5", "down")
        page.wait_for("#members", "leader")
        page.browser.save_screenshot(path)


if __name__ == "__main__":
    main(sys.argv[1])
