"""Which nodes count as busy, by the load that they report."""

from __future__ import annotations

from typing import Final

from etcdmeta.model.entities import NodeLoad
from etcdmeta.model.snapshot import Snapshot

BUSY_FRACTION: Final = 0.01
"""A node that refuses this part of its writes is busy. Clients get over fewer refusals by repeating them."""


def is_busy(load: NodeLoad | None) -> bool:
    return load is not None and load.refused_fraction >= BUSY_FRACTION


def find_busy_nodes(snapshot: Snapshot) -> dict[int, NodeLoad]:
    """The load of each live node that is busy, by its id."""
    loads = {node.id: snapshot.node_load(node.id) for node in snapshot.nodes()}
    return {node_id: load for node_id, load in loads.items() if load is not None and is_busy(load)}
