"""Many scrapes at once."""

import asyncio
import threading
from unittest.mock import Mock

from prometheus_client import CollectorRegistry, Gauge

from etcdmeta.agent.http.server import monitoring_routes
from tests.rigs.waiting import TIMEOUT

SCRAPES = 40


def test_a_crowd_of_scrapes_shares_a_few_threads():
    registry, all_have_arrived, used = CollectorRegistry(), threading.Event(), set()

    def measure():
        used.add(threading.current_thread())
        return all_have_arrived.wait(TIMEOUT)

    Gauge("arrived", "", registry=registry).set_function(measure)
    [handler] = [route.handler for route in monitoring_routes(registry, Mock()) if route.path == "/metrics"]

    async def scrape():
        answers = asyncio.gather(*(handler(Mock(headers={})) for _ in range(SCRAPES)))
        await asyncio.sleep(0)
        all_have_arrived.set()
        return await answers

    assert all(b"arrived 1.0" in answer.body for answer in asyncio.run(scrape()))
    assert len(used) < SCRAPES / 4
