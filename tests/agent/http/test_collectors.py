"""Thousands of collectors, each with its own connection, at the agent's port and at a node's."""

import asyncio
import itertools
import resource
import ssl
import threading
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import Mock

import aiohttp
import bcrypt
import pytest
from aiohttp import web

from etcdmeta.agent.http import forward, query
from etcdmeta.agent.http.server import HttpServer
from etcdmeta.agent.service.server import raise_open_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node.wire.server import NodeServer
from tests.agent import certs
from tests.agent.client import SECONDS
from tests.agent.http_client import ask, http_agent
from tests.sizes import each_value_once, examples, soak

__all__ = ["http_agent"]

FILES = 16_384
"""docs/agents.md promises 2,000 connections at each port for this limit."""
SETUP = "CREATE USER admin WITH PASSWORD 'pw' WITH ALL PRIVILEGES; CREATE DATABASE d; CREATE DATABASE other"


@pytest.fixture(autouse=True)
def _limit_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert raise_open_files(FILES) >= FILES, "these tests need a higher ulimit -n"
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


class SkippingLoop(asyncio.SelectorEventLoop):
    skipped_seconds = 0.0

    def time(self):
        return super().time() + self.skipped_seconds


class Collector:
    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def write(self, parameters="db=d&u=admin&p=pw", body=b"m v=1"):
        """Returns the status."""
        head = f"POST /write?{parameters} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n\r\n"
        self.writer.write(head.encode())
        self.writer.write(body)
        return int((await self.reader.readuntil(b"\r\n\r\n")).split()[1])


async def connect(stack, port, count, tls=None):
    collectors = []
    for _ in range(count):
        collectors.append(Collector(*await asyncio.open_connection("127.0.0.1", port, ssl=tls)))
        stack.callback(collectors[-1].writer.transport.abort)
    return collectors


async def write_all(collectors, **options):
    return set(await asyncio.gather(*(collector.write(**options) for collector in collectors)))


def run(scenario):
    """Runs ``scenario(stack)`` on a loop whose clock can skip."""

    async def main():
        async with asyncio.timeout(20 * SECONDS), AsyncExitStack() as stack:
            await scenario(stack)

    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        runner.run(main())


async def accept(request):
    await request.read()
    return web.Response(status=204)


async def admit_everybody(_request):
    pass


async def start_agent_port(stack, handler, certificates=None):
    server = HttpServer([web.post("/write", handler)], admit_everybody, certificates)
    await server.start("127.0.0.1", 0)
    stack.push_async_callback(server.stop)
    return server.port


async def start_node_port(stack, handler, certificates=None):
    lease = PortLease("127.0.0.1", 1)
    stack.callback(lease.release)
    server = NodeServer(lambda: asyncio.sleep(0), [web.post("/write", handler)], certificates, admit_everybody)
    await server.start("127.0.0.1", lease.ports[0])
    stack.push_async_callback(server.stop)
    return lease.ports[0]


class SlowDatabase:
    """Answers writes to ``d`` only after `release` is set, and others at once."""

    def __init__(self):
        self.release = asyncio.Event()
        self.sizes = asyncio.Queue()

    async def write(self, request):
        self.sizes.put_nowait(sum([len(chunk) async for chunk in request.content.iter_any()]))
        if request.query["db"] == "d":
            await self.release.wait()
        return web.Response(status=204)

    @asynccontextmanager
    async def holding(self, collectors, body=b"m v=1"):
        """During the block, a write of each collector has arrived whole. All of them are acknowledged afterwards."""
        writes = []
        for collector in collectors:
            writes.append(asyncio.create_task(collector.write(body=body)))
            async with asyncio.timeout(SECONDS):
                assert await self.sizes.get() == len(body)
        yield
        self.release.set()
        assert set(await asyncio.gather(*writes)) == {204}


async def start_forwarding(stack, http_agent, handler):
    database_port = await start_node_port(stack, handler)
    store, port = http_agent(data_url=f"http://127.0.0.1:{database_port}")
    store.query(SETUP)
    return store, port


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize(("start_port", "has_tls"), each_value_once([start_node_port, start_agent_port], [False, True]))
def test_connections_outlast_a_pause_of_minutes(start_port, has_tls, tmp_path):
    count = examples(200) if has_tls else 2000  # Handshakes are dear.
    certificates = tls = None
    if has_tls:
        authority = certs.Authority()
        files = certs.write(tmp_path, authority.server(), authority.pem)
        certificates = ServerCertificates(files)
        tls = ssl.create_default_context(cafile=files.client_ca)
        tls.load_cert_chain(files.cert, files.key)

    async def scenario(stack):
        port, collectors = await start_port(stack, accept, certificates), []
        while len(collectors) < count:
            # A new connection has little time for its first request, so it must not wait for many handshakes.
            collectors += await connect(stack, port, 10, tls)
            assert await write_all(collectors[-10:]) == {204}
        asyncio.get_running_loop().skipped_seconds += 120
        assert await write_all(await connect(stack, port, 1, tls)) == {204}  # The timers have run by now.
        assert await write_all(collectors) == {204}

    run(scenario)


def test_only_a_request_earns_a_long_pause():
    async def scenario(stack):
        silent, stalled, served = await connect(stack, await start_agent_port(stack, accept), 3)
        stalled.writer.write(b"POST /write HTTP/1.1\r\nHo")
        assert [await served.write(), await served.write()] == [204, 204]
        asyncio.get_running_loop().skipped_seconds += 11
        async with asyncio.timeout(SECONDS):
            assert (await silent.reader.read(), await stalled.reader.read()) == (b"", b"")
        assert await served.write() == 204

    run(scenario)


def test_a_handshake_may_take_longer_than_a_first_request(tmp_path):
    authority = certs.Authority()
    files = certs.write(tmp_path, authority.server(), authority.pem)
    tls = ssl.create_default_context(cafile=files.client_ca)

    async def scenario(stack):
        port = await start_agent_port(stack, accept, ServerCertificates(files))
        silent, slow = await connect(stack, port, 2)
        received, to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = tls.wrap_bio(received, to_send, server_hostname="127.0.0.1")

        async def exchange():
            slow.writer.write(to_send.read())
            received.write(answer := await slow.reader.read(2**16))
            assert answer, "the connection is open"

        with pytest.raises(ssl.SSLWantReadError):
            client.do_handshake()
        await exchange()
        asyncio.get_running_loop().skipped_seconds += 30
        assert await silent.reader.read() == b""
        client.do_handshake()
        client.write(b"POST /write HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        await exchange()

    run(scenario)


@pytest.mark.long
@pytest.mark.parametrize("count", [300, soak(1000)])
def test_a_burst_after_the_start_reaches_the_database_together(http_agent, monkeypatch, count):
    async def scenario(stack):
        everybody = asyncio.Barrier(count)

        async def wait_for_all(request):
            async with asyncio.timeout(SECONDS):
                await everybody.wait()
            return await accept(request)

        _, port = await start_forwarding(stack, http_agent, wait_for_all)
        monkeypatch.setattr(bcrypt, "checkpw", Mock(wraps=bcrypt.checkpw))
        assert await write_all(await connect(stack, port, everybody.parties)) == {204}
        assert bcrypt.checkpw.call_count == 1

    run(scenario)


@pytest.mark.long
def test_large_writes_that_wait_take_neither_the_way_nor_the_memory(http_agent, monkeypatch):
    # The last connection is silent until all the others have sent their writes.
    monkeypatch.setattr("etcdmeta.agent.http.server.IDLE_TIMEOUT_SECONDS", 20 * SECONDS)
    monkeypatch.setattr(query, "_MAX_WRITES_IN_MEMORY", 5)
    count, body = 150, bytes(2**19)

    async def scenario(stack):
        database = SlowDatabase()
        _, port = await start_forwarding(stack, http_agent, database.write)
        single, *flood = await connect(stack, port, 1 + count)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        async with database.holding(flood, body):
            used_bytes, _ = tracemalloc.get_traced_memory()
            assert used_bytes < count * len(body) / 2
            assert await single.write("db=other&u=admin&p=pw") == 204

    run(scenario)


@pytest.mark.parametrize(("seconds", "status"), [(4, 204), (11, 503)])
def test_only_a_database_that_takes_no_connections_times_out(monkeypatch, seconds, status):
    """Each connection takes so many seconds, and the last write waits for all earlier ones."""
    count, original = 5, aiohttp.TCPConnector.connect

    async def scenario(stack):
        all_wait, database = asyncio.Barrier(count), SlowDatabase()
        database.release.set()

        async def connect_slowly(*arguments, **options):
            asyncio.get_running_loop().skipped_seconds += seconds
            await asyncio.sleep(0)  # A timeout that has passed fires now.
            return await original(*arguments, **options)

        async def pass_on(request):
            await all_wait.wait()
            return await forwarder.forward(request, "/write", {"db": "d"}, {})

        monkeypatch.setattr(aiohttp.TCPConnector, "connect", connect_slowly)
        monkeypatch.setattr(forward, "_MAX_OPENING_CONNECTIONS", 1)
        database_port = await start_node_port(stack, database.write)
        forwarder = forward.DataForwarder(f"http://127.0.0.1:{database_port}", {}, lambda: None)
        stack.push_async_callback(forwarder.close)
        assert await write_all(await connect(stack, await start_agent_port(stack, pass_on), count)) == {status}

    run(scenario)


def test_a_node_that_is_full_of_requests_has_room_as_soon_as_they_end():
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)

    async def scenario(stack):
        database = SlowDatabase()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(resource, "getrlimit", lambda _: (32, hard))
            port = await start_node_port(stack, database.write)
        refused, late, *admitted = await connect(stack, port, 2 + 6)
        async with database.holding(admitted):
            assert await refused.write() == 503
        assert await late.write() == 204

    run(scenario)


@pytest.mark.long
def test_many_machines_log_in_at_once_as_their_own_users(http_agent, monkeypatch):
    count, addresses, all_have_arrived = 200, itertools.count(1), threading.Event()

    def find_address(request):
        if "address" not in request.__dict__:
            request.__dict__["address"] = f"127.0.1.{(number := next(addresses))}"
            if number == count:
                all_have_arrived.set()
        return request.__dict__["address"]

    async def scenario(stack):
        store, port = await start_forwarding(stack, http_agent, accept)
        monkeypatch.setattr(web.BaseRequest, "remote", property(find_address))
        monkeypatch.setattr(store, "verify_password", lambda *_: not all_have_arrived.wait(SECONDS))
        collectors = await connect(stack, port, count)
        writes = (collector.write(f"db=d&u=host{number}&p=pw") for number, collector in enumerate(collectors))
        assert set(await asyncio.gather(*writes)) == {401}, "each password is checked"

    run(scenario)


def test_users_keep_their_access_without_an_admin(http_agent):
    store, port = http_agent()
    store.query(f"{SETUP}; CREATE USER ann WITH PASSWORD 'pw'; DROP USER admin")
    assert ask(port, q="SHOW DATABASES", u="ann", p="pw").status == 200
    assert ask(port, q="SHOW DATABASES").status == 401
