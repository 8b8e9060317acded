"""Which reports keep `ok-to-stop` from counting a node's copies. One is enough, because a no loses nothing."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from etcdmeta.model.entities import MAX_NAMED_IDS
from etcdmeta.model.probes import find_probers
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.unreachable import find_report, is_trusted, is_unreachable

Reporters = Mapping[int, Collection[int]]
"""By the id of a node, those that cannot reach it."""


def find_reports_against_stop(snapshot: Snapshot, stopped_ids: Collection[int]) -> Reporters:
    """The reports that count against stopping these nodes.

    Those of a node that is known to be at fault itself are left out, so that it can be stopped.
    """
    found = {}
    for node_id in snapshot.tables.unreached_by:
        reporters = snapshot.unreached_by(node_id)
        counted = [other for other in reporters if not _is_at_fault(snapshot, other, node_id, stopped_ids)]
        if _is_unreachable_after_stop(snapshot, node_id, stopped_ids):
            counted = list(reporters)
        if counted and snapshot.capabilities(node_id).is_up:
            found[node_id] = counted
    return found


def find_cut_off_reporters(snapshot: Snapshot, reports: Reporters) -> set[int]:
    """The reporters that miss more nodes than they can name. Any copy may be out of their reach."""
    live_nodes, cut_off = len(snapshot.tables.live_node_ids), set()
    for record in filter(None, map(snapshot.liveness, set().union(*reports.values()))):
        report = find_report(record)
        if report is not None and len(report.node_ids) >= MAX_NAMED_IDS and not is_trusted(record, live_nodes):
            cut_off.add(record.node_id)
    return cut_off


def _is_at_fault(snapshot: Snapshot, reporter_id: int, node_id: int, stopped_ids: Collection[int]) -> bool:
    """Whether the reporter is known to cause the failure that it reports.

    A node that cannot open connections never becomes unreachable. Its fault shows when another node succeeds.
    """
    if snapshot.capabilities(reporter_id).is_unreachable:
        return True
    if reporter_id not in stopped_ids:
        return False
    staying = filter(None, map(snapshot.liveness, find_probers(snapshot, node_id).difference(stopped_ids)))
    return any(record.probes is not None and node_id in record.probes.reached_node_ids for record in staying)


def _is_unreachable_after_stop(snapshot: Snapshot, node_id: int, stopped_ids: Collection[int]) -> bool:
    """Whether the node would be unreachable after the stop. Among fewer nodes, its reporters can be a majority."""
    staying = (other for other in snapshot.unreached_by(node_id) if other not in stopped_ids)
    live_nodes = len(snapshot.tables.live_node_ids) - sum(other in snapshot.tables.liveness for other in stopped_ids)
    return is_unreachable(list(filter(None, map(snapshot.liveness, staying))), live_nodes)
