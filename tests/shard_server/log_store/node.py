"""Runs ``app.py`` of the manual as it is printed. It only adds the test's settings, and a way to hold an export."""

import os
import pickle
import sys
import threading
from functools import partial
from pathlib import Path

import uvicorn

import etcdmeta
import etcdmeta.shard_server


def hold_on_request(export):
    def export_or_hold(engine, shard_id):
        for number, part in enumerate(export(engine, shard_id)):
            request = engine.folder.with_name(f"hold-{shard_id}")
            if number > 0 and request.exists():
                request.rename(request.with_name(f"held-{shard_id}"))
                threading.Event().wait()
            yield part

    return export_or_hold


def main(port, shard_files=None):
    sys.path.insert(0, os.getcwd())
    import engine

    settings, times = pickle.loads(Path("settings").read_bytes())
    config_class, server_class = etcdmeta.AgentConfig, etcdmeta.shard_server.ShardServer
    etcdmeta.AgentConfig = lambda **printed: config_class(**printed | settings)
    etcdmeta.shard_server.ShardServer = partial(server_class, times=times, shard_files=shard_files)
    engine.LogEngine.export = hold_on_request(engine.LogEngine.export)
    uvicorn.run("app:app", port=int(port), access_log=False)


main(*sys.argv[1:])
