"""A server in an ordinary thread, which goes on after the script has ended. It imports etcdmeta early or late."""

import asyncio
import sys
import threading
import time
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from pathlib import Path

ENDPOINT, CLUSTER, MOMENT = sys.argv[1:]
TIMEOUT = 60
LARGE_WRITE_LINES = 10_000


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def do_executors_refuse():
    with suppress(RuntimeError):
        from concurrent.futures import ThreadPoolExecutor

        ThreadPoolExecutor().submit(int)
        return False
    return True


def request(address, method, path, body=None):
    connection = HTTPConnection(address, timeout=TIMEOUT)
    connection.request(method, path, body)
    response = connection.getresponse()
    text = response.read().decode()
    assert response.status < 300, text
    return text


class Server:
    """Its addresses are names, because asyncio needs a thread to look those up."""

    def __init__(self):
        from etcdmeta import MetaStore

        self.resources = ExitStack()
        self.store = self.resources.enter_context(MetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT))
        self.first = self.start_node("first", services=("plans",))

    def start_node(self, name, **settings):
        from etcdmeta import AgentConfig
        from etcdmeta.embedded.ports import PortLease
        from etcdmeta.node import DatabaseNode
        from etcdmeta.reference.front import make_routes
        from etcdmeta.reference.parquet import ParquetStorage

        lease = PortLease("127.0.0.1", 1)
        self.resources.callback(lease.release)
        host = f"localhost:{lease.ports[0]}"
        settings |= {"host": host, "listen": "127.0.0.1:0", "metrics_listen": "localhost:0"}
        settings |= {"endpoints": (ENDPOINT,), "cluster": CLUSTER, "ttl": TIMEOUT, "timeout": TIMEOUT}
        config = AgentConfig(data_dir=Path(name, "agent"), **settings)
        storage = ParquetStorage(Path(name, "shards"))
        return self.resources.enter_context(DatabaseNode(config, storage, routes=make_routes, default_services=False))

    def use_store(self):
        from etcdmeta import AsyncMetaStore, MetaStore

        async def read_async():
            async with AsyncMetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT) as store:
                return [database.name for database in store.snapshot().databases()]

        # Nothing is committed meanwhile, so only a read from etcd can show that the cache is current.
        began = time.monotonic()
        wait_until(lambda: self.store.freshness().age < time.monotonic() - began - 0.5)
        print("members:", len(self.store.members()))
        with MetaStore.open(f"agent://{self.first.address}", cluster=CLUSTER, timeout=TIMEOUT) as through_agent:
            through_agent.create_database("metrics", replicas=1)
        print("databases:", *asyncio.run(read_async()))

    def use_nodes(self):
        from etcdmeta import admin

        host = self.first.config.host
        for count in (200, LARGE_WRITE_LINES):
            request(host, "POST", "/write?db=metrics", "".join(f"cpu v=1 {at}\n" for at in range(count)))
        second = self.start_node("second", data_url=f"http://{host}")
        agent_port = f"localhost:{second.metrics_port}"
        request(agent_port, "POST", "/write?db=metrics", f"cpu v=1 {LARGE_WRITE_LINES}")
        print("metrics:", "etcdmeta_" in request(agent_port, "GET", "/metrics"))
        admin.drain(self.store, self.first.node_id, timeout=TIMEOUT)
        print("points:", len(list(second.read("metrics"))))

    def check_database(self):
        from etcdmeta import Agent, AgentConfig

        settings = {"endpoints": (ENDPOINT,), "cluster": CLUSTER, "listen": "127.0.0.1:0", "timeout": TIMEOUT}
        check = f"http://localhost:{self.first.metrics_port}/health"
        with Agent(AgentConfig(data_dir=Path("third"), host="third:1", database_check=check, **settings)) as agent:
            print("checked:", self.store.wait_for(lambda now: now.is_live(agent.node_id)))


def serve(server):
    threading.main_thread().join()
    wait_until(do_executors_refuse)
    server = server or Server()
    with server.resources:
        server.use_store()
        server.use_nodes()
        server.check_database()


threading.Thread(target=serve, args=[Server() if MOMENT == "early" else None]).start()
