"""Runs ``app.py`` of the manual as it is printed.

It only adds the test's settings, a way to hold an export, and a route that shows duplicates.
"""

import os
import pickle
import sys
import time
from functools import partial
from pathlib import Path

import uvicorn
from fastapi import Response

import etcdmeta
import etcdmeta.shard_server
from etcdmeta.agent import agent


def hold_on_request(export):
    """An export renames the file ``hold-ID`` to ``held-ID``. While that exists, no export of the shard ends."""

    def export_or_hold(engine, shard_id):
        request, held = (engine.folder.with_name(f"{name}-{shard_id}") for name in ("hold", "held"))
        for number, part in enumerate(export(engine, shard_id)):
            if number > 0 and request.exists():
                request.rename(held)
            while held.exists():
                time.sleep(0.1)
                yield b"[]"  # The shard's writes and queries get their turn only between two parts.
            yield part

    return export_or_hold


def load_app():
    """The manual's search removes duplicates, so ``/answers`` returns what the shards have answered."""
    from app import app, server

    @app.get("/answers")
    async def list_answers(start: int, end: int):
        answers = await server.query("logs", "", start, end, b"")
        return Response(b"\n".join(answers))

    return app


def main(port, shard_files=None):
    sys.path.insert(0, os.getcwd())
    import engine

    settings, server_options, services = pickle.loads(Path("settings").read_bytes())
    config_class, server_class = etcdmeta.AgentConfig, etcdmeta.shard_server.ShardServer
    etcdmeta.AgentConfig = lambda **printed: config_class(**printed | settings)
    etcdmeta.shard_server.ShardServer = partial(server_class, shard_files=shard_files, **server_options)
    agent.SERVICE_CLASSES = {**agent.SERVICE_CLASSES, **services}
    engine.LogEngine.export = hold_on_request(engine.LogEngine.export)
    uvicorn.run(load_app, factory=True, port=int(port), access_log=False)


main(*sys.argv[1:])
