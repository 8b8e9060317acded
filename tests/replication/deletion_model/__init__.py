"""An exhaustive model of deletions (schemas/README.md): ``python -m tests.replication.deletion_model [NODES]``.

It adds to the steps of `tests.replication.model`. The guarantee has three parts, and each has a search of its own,
because a common one would multiply their states:

- `version`: the tombstone covers each point that was acknowledged before the deletion began.
- `covered_point`: no owner returns a covered point, and the erasure removes it and nothing newer.
- `later_write`: a write that the tombstone covers is not acknowledged.

The last two share the steps in `tombstone`, which bring the tombstone to the owners and keep it there.
"""
