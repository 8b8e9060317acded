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
    # An older release keeps the offer as an unknown field, but raises the number of starts.
    return record.deletion_offer == record.starts
