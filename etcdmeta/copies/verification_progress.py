"""How often a node reports its progress with a request to verify. The node and the operator follow the same rule."""

from __future__ import annotations

from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.pb import records_pb2 as pb


def find_progress_period(snapshot: Snapshot, usual: float) -> float:
    """In seconds. It grows with the nodes that work on a request, so that their commits together do not."""
    tables = snapshot.tables
    working = (node_id for node_id, (value, *_) in tables.verifications.items() if _has_open_request(value))
    return ClusterSize(sorted(node_id for node_id in working if node_id in tables.liveness)).report_period(usual)


def _has_open_request(value: bytes) -> bool:
    """Builds no model, because a request can list thousands of shards."""
    record = pb.Verification.FromString(value)
    is_answered = record.answer.request == record.request and record.answer.is_finished
    return bool(record.request) and not is_answered
