"""Photographs the page of a real cluster in which a node is down and a plan runs: `scripts/screenshot`.

No database runs, so the sizes, the rates and the progress of the copies are made up.
"""

import asyncio
import random
import shutil
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.copies.copying import Copying
from etcdmeta.copies.shard_transfer import ShardTransfer
from etcdmeta.copies.times import CopyTimes
from etcdmeta.embedded import Cluster
from etcdmeta.model.entities import NodeLoad
from etcdmeta.page import page_routes
from tests.page.viewers import SECONDS, Page, create_groups, open_chromium, run
from tests.report.reported_sizes import report_sizes

MIB = 2**20
QUICK_COPIES = 5


class WorkingAgent(Agent):
    def _measure_load(self):
        rates = random.Random(self.node_id)
        return NodeLoad(
            points_written_per_second=rates.randrange(38_000, 52_000, 100),
            points_read_per_second=rates.randrange(2_000, 9_000, 100),
        )


class SlowTransfer(ShardTransfer):
    """The first copies end at once, so that the plan has come some way."""

    def __init__(self):
        self.begun = 0

    async def copy(self, job):
        self.begun += 1
        if self.begun <= QUICK_COPIES:
            return
        size, start = size_of(job.shard.id), time.monotonic()
        while (done := int((time.monotonic() - start) * 60 * MIB)) < size:
            await job.report(done, size)
            await asyncio.sleep(0.1)

    async def drop(self, shard_id):
        pass

    async def shards(self):
        return ()


def size_of(shard_id):
    return random.Random(shard_id).randrange(1500 * MIB, 4000 * MIB)


def report_all_sizes(store):
    snapshot = store.snapshot()
    for node in snapshot.nodes():
        served = [shard.id for _, shard, owner in snapshot.shards_of(node.id) if owner.serves]
        report_sizes(store, node.id, {shard_id: size_of(shard_id) for shard_id in served})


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
                services=("plans",) if number == 1 else (),
                ttl=SECONDS,
                timeout=SECONDS,
            )
            agents.append(stack.enter_context(WorkingAgent(config, routes=page_routes)))
        store.wait_for(lambda snapshot: all(snapshot.is_live(agent.node_id) for agent in agents))
        create_groups(store, "metrics", 40)
        create_groups(store, "logs", 14)
        report_all_sizes(store)
        agents[4].stop(SECONDS)
        page = Page(stack.enter_context(open_chromium(program, driver)))
        transfer = SlowTransfer()
        for node_id in (1, 2, 3, 4):
            copying = Copying(store, node_id, transfer, times=CopyTimes(progress=1))
            copying.start()
            stack.callback(copying.stop, SECONDS)
        run(agents[0], "etcdmeta node drain n6 --reason 'old machine' --yes --detach")
        page.browser.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
        page.open(agents[0])
        page.wait_for("#plans", f"{QUICK_COPIES} of")
        report_all_sizes(store)
        time.sleep(10)  # The copies advance meanwhile.
        page.wait_for("#plans", "left")
        page.emulate(1280, 1245, "light")
        page.wait_for("#n5", "down")
        page.wait_for("#members", "leader")
        page.browser.save_screenshot(path)


if __name__ == "__main__":
    main(sys.argv[1])
