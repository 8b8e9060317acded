"""A process that copies shards for one node.

Usage: ``python -m tests.copies.copy_process ENDPOINTS CLUSTER NODE FOLDER``

It prints ``copying`` after the first chunk. The copy never continues.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from pathlib import Path

from etcdmeta.copies.copying import Copying, CopyJob
from etcdmeta.store import MetaStore
from tests.rigs.transfers import DirectoryTransfer


async def print_and_wait(_job: CopyJob, _done: int) -> None:
    print("copying", flush=True)
    await asyncio.Event().wait()


def main() -> None:
    endpoints, cluster, number, folder = sys.argv[1:]
    with MetaStore.open(endpoints, cluster=cluster) as store:
        root = Path(folder)
        transfer = DirectoryTransfer(root / f"node-{number}", lambda node_id: root / f"node-{node_id}", print_and_wait)
        Copying(store, int(number), transfer).start()
        threading.Event().wait()


if __name__ == "__main__":
    main()
