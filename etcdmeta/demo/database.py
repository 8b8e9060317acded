"""The database process of one node in the demo. It copies the files of shards that are moved to its node.

Usage: ``python -m etcdmeta.demo.database AGENT HOST FOLDER [--stall]``. AGENT is the address of the node's agent, which
is the process's only connection to the cluster. The files of node N are in ``FOLDER/node-N``. With ``--stall``, copies
stop after their first chunk, so that the demo crashes the node in the middle of them, however slow the machine is.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

from etcdmeta.demo.files import FILE_SIZES, node_folder
from etcdmeta.services.copying import AgentFence, Copying, CopyJob
from etcdmeta.store import MetaStore
from etcdmeta.testing.transfers import DirectoryTransfer

CHUNK_DELAY_SECONDS = 0.2
"""Limits copies to 320 KiB/s, so that there is time to watch them."""
GRACE_SECONDS = 1.0
"""How long the files of a shard are kept that was moved away. The default for real databases is a day."""


class DemoTransfer(DirectoryTransfer):
    """Copies files between the nodes' folders, and prints what it does."""

    async def copy(self, job: CopyJob) -> None:
        _print(f"copying shard {job.shard.id} from node {job.source.node_id} (attempt {job.attempt})")
        await super().copy(job)
        _print(f"shard {job.shard.id} is complete, and its checksums are correct")

    async def drop(self, shard_id: int) -> None:
        await super().drop(shard_id)
        _print(f"deleted the files of shard {shard_id}, which this node no longer owns")


async def _delay_chunk(_job: CopyJob, _done: int) -> None:
    await asyncio.sleep(CHUNK_DELAY_SECONDS)


async def _stall(job: CopyJob, done: int) -> None:
    while True:
        await job.report(done, sum(FILE_SIZES.values()))
        await asyncio.sleep(CHUNK_DELAY_SECONDS)


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def main() -> None:
    agent, host, folder, *flags = sys.argv[1:]
    gate = _stall if "--stall" in flags else _delay_chunk
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # end without a traceback if Ctrl-C ends the demo
    root = Path(folder)
    with MetaStore.open(f"agent://{agent}", cluster="demo", actor=host) as store:
        # The agent has just joined, and its snapshot may not show that yet.
        store.wait_for(lambda snapshot: any(node.host == host for node in snapshot.nodes()), timeout=30.0)
        node = store.snapshot().node(host)
        transfer = DemoTransfer(node_folder(root, node.id), lambda other: node_folder(root, other), gate)
        fence = AgentFence(store, node.id, agent)
        copying = Copying(store, node.id, transfer, grace=GRACE_SECONDS, look_every=0.5, fence=fence)
        copying.start()
        _print(f"the database of node {node.id} is connected to its agent")
        while True:
            signal.pause()


if __name__ == "__main__":
    main()
