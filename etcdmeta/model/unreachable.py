"""When the reports of other nodes make a node unreachable ("Unreachable nodes" in schemas/README.md).

A report alone does not say which end is at fault. So it takes two, from nodes that reach most of the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from etcdmeta.model.entities import MAX_NAMED_IDS, Liveness, NodeProblem, NodeProblemKind

MIN_REPORTERS: Final = 2


def is_over_a_third(part: int, nodes: int) -> bool:
    """Whether ``part`` is more than a third of ``nodes``. So many rarely fail alone, so the network is suspect."""
    return 3 * part > nodes


def find_report(reporter: Liveness) -> NodeProblem | None:
    """The node's report that it cannot reach others."""
    return next((problem for problem in reporter.problems if problem.kind == NodeProblemKind.UNREACHABLE), None)


def reaches(reporter: Liveness, node_id: int) -> bool:
    """Whether a node reaches this other one, as far as its record says. A full report may omit nodes."""
    missed = report.node_ids if (report := find_report(reporter)) else ()
    if node_id == reporter.node_id or node_id in missed:
        return False
    return len(missed) < MAX_NAMED_IDS or bool(reporter.probes and node_id in reporter.probes.reached_node_ids)


def is_unreachable(reporters: Sequence[Liveness], live_nodes: int) -> bool:
    """Whether these reports make a node unreachable.

    ``reporters``: the records that name the node. ``live_nodes``: the number of all liveness records.
    """
    if len(reporters) < MIN_REPORTERS:
        return False
    if 2 * len(reporters) > live_nodes:
        return True  # The node is outside of the majority, whatever else these reporters miss.
    return sum(is_trusted(reporter, live_nodes) for reporter in reporters) >= MIN_REPORTERS


def is_trusted(reporter: Liveness, live_nodes: int) -> bool:
    """Whether the node is known to miss at most a third of the nodes. In an even partition, none does."""
    report = find_report(reporter)
    if report is None or report.is_widespread:
        return False
    return not is_over_a_third(len(report.node_ids), live_nodes)


def find_beginning(reporters: Sequence[Liveness]) -> int:
    """Since when enough of these nodes have had a report, in nanoseconds. It may have named other nodes at first."""
    times = sorted(report.since for report in map(find_report, reporters) if report is not None)
    return max(times[:MIN_REPORTERS])
