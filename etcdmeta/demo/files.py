"""The files of the demo's shards: written to the owners at the start, and checked at the end."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from pathlib import Path

from etcdmeta.errors import Defect
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.testing.transfers import checksum

FILE_SIZES = {"points": 256 * 1024, "index": 64 * 1024}
"""The files of each shard, and their sizes in bytes."""


def node_folder(folder: Path, node_id: int) -> Path:
    """The folder with the shards of one node. Each shard is a subfolder named after its id."""
    return folder / f"node-{node_id}"


def write_files(folder: Path, snapshot: Snapshot) -> dict[int, str]:
    """Write random files for each shard. All of its owners get the same ones. Returns the checksums by shard id."""
    checksums = {}
    for shard_id, node_ids in _serving_owners(snapshot).items():
        contents = {name: os.urandom(size) for name, size in FILE_SIZES.items()}
        for node_id in node_ids:
            shard_folder = node_folder(folder, node_id) / str(shard_id)
            shard_folder.mkdir(parents=True)
            for name, data in contents.items():
                (shard_folder / name).write_bytes(data)
            checksums[shard_id] = checksum(shard_folder)
    return checksums


def check_files(folder: Path, snapshot: Snapshot, checksums: Mapping[int, str], timeout: float) -> str:
    """Check that exactly the owners of each shard have its files, unchanged. Returns the result as a sentence.

    Former owners have ``timeout`` seconds to delete their files. Raises `Defect`.
    """
    owners = _serving_owners(snapshot)
    expected = {(node_id, shard_id) for shard_id, node_ids in owners.items() for node_id in node_ids}
    for node_id, shard_id in sorted(expected):
        if checksum(node_folder(folder, node_id) / str(shard_id)) != checksums[shard_id]:
            raise Defect(f"the files of shard {shard_id} on node {node_id} differ from those that were written")
    deadline = time.monotonic() + timeout
    while (found := _find_files(folder)) != expected:
        if time.monotonic() > deadline:
            raise Defect(f"former owners did not delete their files: (node, shard) {sorted(found - expected)}")
        time.sleep(0.1)
    nodes = len({node_id for node_id, _ in expected})
    return f"{len(expected)} copies of {len(owners)} shards on {nodes} nodes: all checksums are correct"


def _serving_owners(snapshot: Snapshot) -> dict[int, list[int]]:
    """Shard id → ids of the nodes that serve the shard."""
    shards = [shard for group in snapshot.groups() for shard in group.shards]
    return {shard.id: [owner.node_id for owner in shard.owners if owner.serves] for shard in shards}


def _find_files(folder: Path) -> set[tuple[int, int]]:
    """All existing shard folders as (node id, shard id)."""
    names = (path.relative_to(folder).parts for path in folder.glob("node-*/*"))
    return {(int(node.removeprefix("node-")), int(shard)) for node, shard in names if shard.isdigit()}
