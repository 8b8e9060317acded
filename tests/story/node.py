"""A database node of the story: an agent that also copies real files, in a separate process.

Usage: ``python -m tests.story.node ENDPOINTS CLUSTER HOST FOLDER``

The process prints the id of its node when it is ready, and ends when its stdin is closed. Node N has its files in
``FOLDER/node-N``. The file ``FOLDER/held`` lists copies as ``SHARD>NODE``. They stop in the middle as long as they are
listed.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from pathlib import Path

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.copies.copying import Copying, CopyJob
from tests.rigs.transfers import CHUNK_BYTES, DirectoryTransfer

TTL_SECONDS = 60.0
"""Long enough that on a busy machine no live node is considered down."""
POLL_SECONDS = 0.05


class HeldCopies:
    """Called by a copy after each part. Stops it in the middle as long as it is listed in the file ``held``."""

    def __init__(self, held: Path, node_id: int) -> None:
        self._held = held
        self._node_id = node_id

    async def __call__(self, job: CopyJob, done: int) -> None:
        while done > CHUNK_BYTES and f"{job.shard.id}>{self._node_id}" in self._held.read_text().split():
            await job.report(done, None)  # the story waits for a report, and the first one may have failed
            await asyncio.sleep(POLL_SECONDS)


def main() -> None:
    endpoints, cluster, host, folder = sys.argv[1:]
    root = Path(folder)
    config = AgentConfig(
        data_dir=root / "agents" / host.replace(":", "-"),
        host=host,
        listen="127.0.0.1:0",
        endpoints=tuple(endpoints.split(",")),
        cluster=cluster,
        ttl=TTL_SECONDS,
        services=("plans", "precreation", "retention", "stuck", "ledger"),
    )
    agent = Agent(config)

    def start_copying() -> None:
        node_id = agent.node_id
        transfer = DirectoryTransfer(
            root / f"node-{node_id}", lambda other: root / f"node-{other}", HeldCopies(root / "held", node_id)
        )
        Copying(agent.store, node_id, transfer, grace=0.5, look_every=0.2, fence=agent.fence).start()
        print(node_id, flush=True)

    threading.Thread(target=_end_with_the_test, args=(agent,), daemon=True).start()
    asyncio.run(agent.run(on_ready=start_copying))


def _end_with_the_test(agent: Agent) -> None:
    """Stop the agent if the test process has died without killing this one. Then stdin is closed."""
    sys.stdin.read()
    agent.end()


if __name__ == "__main__":
    main()
