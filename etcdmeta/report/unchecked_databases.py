"""Nodes that count as live although nobody knows whether a database runs there."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from etcdmeta.model.names import list_some

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot


def find_unchecked_databases(snapshot: Snapshot) -> tuple[int, ...]:
    """The ids of the nodes whose agents run in a process of their own, and have no database check."""
    reports = (snapshot.liveness(node.id) for node in snapshot.nodes())
    return tuple(report.node_id for report in reports if report is not None and report.database_unchecked)


def warn_of_unchecked_databases(node_ids: Iterable[int]) -> Iterator[str]:
    """One sentence for all these nodes, or none."""
    if names := [f"n{node_id}" for node_id in sorted(node_ids)]:
        yield f"nobody checks whether a database runs on {list_some(names)}: give each agent a --database-check"
