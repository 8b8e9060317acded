"""What the metadata knows about deletions of points (schemas/README.md, "Deletions")."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot


def can_delete_points(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node has offered at its last start to take part in deletions."""
    record = snapshot.verification(node_id)
    if record is None or not record.deletion_offer:
        return False
    # A start with a release before 0.4.0 has left the offer in the record, and raised the number of starts.
    return record.deletion_offer == record.starts
