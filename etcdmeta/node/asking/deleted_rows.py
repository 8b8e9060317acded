"""Tells which rows of a refused write the tombstones cover, and why. Both functions block."""

from __future__ import annotations

import pyarrow as pa

from etcdmeta.errors import ConcurrentDeletion, EtcdMetaError
from etcdmeta.node.asking.routed_rows import shift_versions
from etcdmeta.node.wire.deletion_peers import RowsDeleted


def find_covered(rows: pa.RecordBatch, refusal: RowsDeleted) -> pa.BooleanArray:
    return refusal.tombstones.find_covered(shift_versions(rows, refusal.shift))


def explain_deletion(covered: pa.RecordBatch, refusal: RowsDeleted) -> EtcdMetaError:
    """Returns the error for the covered rows of one write."""
    error = refusal.tombstones.find_refusal(shift_versions(covered, refusal.shift))
    assert error is not None
    if not covered["automatic"].true_count:
        return error
    # Clients discard points after `PointsRefused`, but these get other versions when they are written again.
    remedy = (
        "write them again; they are stored once the node's clock has passed that time; "
        "if that is far ahead, see `etcdmeta health`"
    )
    return ConcurrentDeletion(error.message, value=error.value, rule=error.rule, remedy=remedy)
