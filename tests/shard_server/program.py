"""Three servers in a process of their own, which prints what they have stored and what it has imported."""

import asyncio
import json
import pickle
import sys
from contextlib import AsyncExitStack

from etcdmeta.shard_server import Entry, ShardServer
from tests.shard_server.engine import FileEngine


async def main(configs, times, now):
    engines = [FileEngine(config.data_dir.with_name("shards")) for config in configs]
    async with AsyncExitStack() as stack:
        servers = [
            await stack.enter_async_context(ShardServer(config, engine, times=times))
            for config, engine in zip(configs, engines, strict=True)
        ]
        servers[0].store.create_database("logs", replicas=2)
        for number, server in enumerate(servers):
            server.store.read_consistent()
            await server.write("logs", "", [Entry(now + number, "web", bytes([0xFF, number]))])
        answers = [b"".join(await server.query("logs", "", now, now + 9, b"\xff")).hex() for server in servers]
    stored = sorted(sum(len(engine.load(shard_id)) for shard_id in engine.shards()) for engine in engines)
    imported = [name for name in sys.modules if name.startswith(("pyarrow", "etcdmeta.node"))]
    print(json.dumps({"answers": answers, "stored": stored, "imported": imported}))


asyncio.run(main(*pickle.load(sys.stdin.buffer)))
