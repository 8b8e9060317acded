"""`StoredShards`: the record of which shards have data on a node's disk. Step 1 of "Checked copies"."""

from __future__ import annotations

from pathlib import Path

from etcdmeta.replication.markers import MarkerFolder

FILES_MISSING = "its files are missing"
"""The reason for the damage of a shard that is recorded, and does not exist."""


class StoredShards(MarkerFolder):
    """The shards that have had data, in a folder beside the gate's file. Only this tells a lost shard from a new one.

    A shard is added after its first data is stored, and before that is acknowledged. It is removed when its files are
    given up.
    """

    def __init__(self, gate_path: Path) -> None:
        super().__init__(gate_path.with_name(f"{gate_path.name}.stored"))
