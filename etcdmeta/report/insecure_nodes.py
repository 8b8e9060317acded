"""Nodes that run with ``--insecure``, which waives TLS and tokens."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from etcdmeta.model.names import name_nodes

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot


def find_insecure_nodes(snapshot: Snapshot) -> tuple[int, ...]:
    """The ids of the nodes whose running agents have ``--insecure``."""
    reports = (snapshot.liveness(node.id) for node in snapshot.nodes())
    return tuple(report.node_id for report in reports if report is not None and report.insecure)


def warn_of_insecure_nodes(node_ids: Collection[int]) -> Iterator[str]:
    """One sentence for all these nodes, or none."""
    if node_ids:
        yield f"--insecure waives TLS and tokens on {name_nodes(node_ids)}: remove it; other machines need mutual TLS"
