"""Which of its problems a node reports ("What a liveness record reports" in schemas/README.md)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.entities import MAX_NAMED_IDS, NodeProblem, NodeProblemKind
from etcdmeta.model.snapshot import Snapshot

CAUSES_OF_FAILURES: Final = (NodeProblemKind.UNREACHABLE, NodeProblemKind.CHECK_HANGS)
"""The problems that can let the requests of clients wait in vain."""


def choose_ids(ids: Iterable[int]) -> tuple[int, ...]:
    """The lowest ones, so that the choice seldom changes, and is the same on all nodes."""
    return tuple(sorted(ids)[:MAX_NAMED_IDS])


def list_problems(snapshot: Snapshot, node_id: int) -> tuple[NodeProblem, ...]:
    """What the node reports. Empty if its agent does not run."""
    liveness = snapshot.liveness(node_id)
    return () if liveness is None else liveness.problems


def select_reported(snapshot: Snapshot, node_id: int, found: Iterable[NodeProblem]) -> tuple[NodeProblem, ...]:
    """In a large cluster, a node leaves a problem to others if enough of them have reported it before."""
    enough = ClusterSize.of(snapshot).max_speakers
    if enough is None:
        return tuple(found)
    own_kinds = {problem.kind for problem in list_problems(snapshot, node_id)}

    def is_needed(problem: NodeProblem) -> bool:
        if problem.kind in own_kinds:
            return True
        if problem.kind == NodeProblemKind.UNREACHABLE:
            return any(_lacks_reports(snapshot, other, problem, enough) for other in problem.node_ids)
        reporters = (other for other in snapshot.tables.live_node_ids if _reports_too(snapshot, other, problem))
        return len(list(islice(reporters, enough))) < enough

    return tuple(filter(is_needed, found))


def _lacks_reports(snapshot: Snapshot, node_id: int, problem: NodeProblem, enough: int) -> bool:
    """Whether a further report about the node is of use. Many that make no verdict must not displace one that can."""
    if len(snapshot.unreached_by(node_id)) < enough:
        return True
    return not problem.is_widespread and snapshot.capabilities(node_id).is_reachable


def _reports_too(snapshot: Snapshot, node_id: int, problem: NodeProblem) -> bool:
    return any(
        theirs.kind == problem.kind and theirs.node_ids == problem.node_ids and theirs.until >= problem.until
        for theirs in list_problems(snapshot, node_id)
    )
