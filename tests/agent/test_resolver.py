"""Looking up the names of many peers at once."""

import asyncio
import socket
import threading

from etcdmeta.agent.resolver import Resolver
from tests.rigs.waiting import TIMEOUT

PEERS = 200


def test_a_slow_name_server_does_not_cost_a_thread_for_each_peer(monkeypatch):
    all_have_asked, used, look_up = threading.Event(), set(), socket.getaddrinfo

    def look_up_slowly(host, *arguments, **options):
        if str(host).endswith(".invalid"):
            used.add(threading.current_thread())
            all_have_asked.wait(TIMEOUT)
            host = "127.0.0.1"
        return look_up(host, *arguments, **options)

    async def resolve_all():
        resolver = Resolver()
        answers = asyncio.gather(*(resolver.resolve(f"db-{number}.invalid", 8088) for number in range(PEERS)))
        await asyncio.sleep(0)
        all_have_asked.set()
        return await answers

    monkeypatch.setattr("socket.getaddrinfo", look_up_slowly)
    assert {found["host"] for answer in asyncio.run(resolve_all()) for found in answer} == {"127.0.0.1"}
    assert len(used) < PEERS / 4
