"""Runs one node of the reference database, with its agent in the same process, until SIGINT or SIGTERM."""

import argparse
import asyncio
import logging
import signal
import sys
from contextlib import AsyncExitStack
from pathlib import Path

from aiohttp import ClientSession, TCPConnector, web

from etcdmeta import AsyncMetaStore, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.reference.node import Node, Transfer
from etcdmeta.reference.storage import Storage
from etcdmeta.replication import Gate
from etcdmeta.services.copying import Copying


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m etcdmeta.reference", description=__doc__)
    add = parser.add_argument
    add("--data-dir", type=Path, required=True, help="folder for the shards and the node's identity")
    add("--host", required=True, help="HOST:PORT for /write and /read, and for other nodes")
    add("--endpoints", default="localhost:2379", help="etcd's members, separated by commas")
    add("--join", help="other agents to use instead of etcd, separated by commas")
    add("--cluster", default="default", help="name of the cluster")
    add("--listen", default="127.0.0.1:0", help="HOST:PORT of the agent")
    add("--http", help="HOST:PORT for InfluxDB's clients: /query for metadata, /write for points")
    add("--ttl", type=float, default=10.0, help="seconds until a dead node counts as down")
    add("--grace", type=float, default=86400.0, help="seconds until the file of a moved shard is deleted")
    add("--shard-files", choices=["intact", "lost"], help="only after the gate's file was lost")
    options = parser.parse_args()
    if not options.grace >= 0:
        parser.error(f"--grace is at least 0 seconds, not {options.grace}")
    return options


def configure_agent(options: argparse.Namespace) -> AgentConfig:
    return AgentConfig(
        data_dir=options.data_dir / "agent",
        host=options.host,
        listen=options.listen,
        endpoints=() if options.join else tuple(options.endpoints.replace(",", " ").split()),
        join=tuple(options.join.replace(",", " ").split()) if options.join else (),
        delegate=bool(options.join),
        cluster=options.cluster,
        ttl=options.ttl,
        services=() if options.join else ("plans", "precreation", "retention", "downtime", "ledger", "stuck"),
        metrics_listen=options.http,
        data_url=f"http://{options.host}" if options.http else None,
    )


async def serve(agent: Agent, options: argparse.Namespace) -> None:
    store, node_id, storage = agent.store, agent.node_id, Storage(options.data_dir / "shards")
    async with AsyncExitStack() as stack:
        gate = stack.enter_context(Gate(store, node_id, storage.folder / "gate", shard_files=options.shard_files))
        peers = await stack.enter_async_context(ClientSession(connector=TCPConnector(limit=0)))
        server = web.AppRunner(Node(AsyncMetaStore(store), gate, storage, peers).application(), access_log=None)
        await server.setup()
        stack.push_async_callback(server.cleanup)
        host, _, port = options.host.rpartition(":")
        await web.TCPSite(server, host.strip("[]"), int(port)).start()

        transfer, grace, interval = Transfer(storage), options.grace, min(60.0, max(0.1, options.grace))
        copying = Copying(store, node_id, transfer, gate=gate, fence=agent.fence, grace=grace, look_every=interval)
        copying.start()
        stack.callback(copying.stop)
        sys.stdout.write(f"node {node_id} is ready at http://{options.host}\n")
        sys.stdout.flush()
        await asyncio.Future()  # until this task is cancelled


async def run(options: argparse.Namespace) -> None:
    """The database starts when its agent is ready, and ends with it."""
    agent, serving = Agent(configure_agent(options)), list[asyncio.Task[None]]()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, agent.end)
    async with asyncio.TaskGroup() as tasks:
        await agent.run(on_ready=lambda: serving.append(tasks.create_task(serve(agent, options))))
        for task in serving:
            task.cancel()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        asyncio.run(run(parse_options()))
    except* (errors.EtcdMetaError, OSError) as failed:
        sys.exit(f"error: {failed.exceptions[0]}".replace("shard_files=", "--shard-files "))
