"""`Outcome`: what has become of the points of one write, whether it was joined with others or not."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence

import pyarrow as pa

from etcdmeta.errors import (
    ConcurrentDeletion,
    EtcdMetaError,
    InvalidInput,
    NodeBusy,
    NotAcknowledged,
    NotFound,
    PointsRefused,
    WaitTimedOut,
)


class Outcome:
    """It knows the points by their positions in the write."""

    def __init__(self) -> None:
        self.read_points = 0
        self.new_groups = 0
        self.has_stored_rows = False
        self.stopped_by: EtcdMetaError | None = None
        """Why no further batch is sent."""
        self.failures: list[tuple[Sequence[int], EtcdMetaError]] = []
        self._taken = 0
        self._failed_in_piece: set[int] = set()
        """The fields of a point can be in several batches, but it fails only once."""

    def begin_piece(self, end: int) -> None:
        """The points from the end of the previous piece up to the position ``end`` are written next."""
        self.read_points = end
        self._failed_in_piece.clear()

    def add_failure(self, batches: Iterable[pa.RecordBatch], cause: EtcdMetaError) -> None:
        positions = set[int]().union(*(rows["position"].unique().to_pylist() for rows in batches))
        if new := positions - self._failed_in_piece:
            self._failed_in_piece |= new
            self.failures.append((array("q", sorted(new)), cause))
        # A cause that does not lie in the points would let each further batch use up its timeout, too.
        if positions and not isinstance(cause, InvalidInput | NotFound | ConcurrentDeletion):
            self.stopped_by = cause

    def fail_check(self, end: int, error: Exception) -> None:
        """Stops the write, because ``check_write`` has not passed its unsent points up to the position ``end``.

        Raises the error if the caller gets it as it is: a refusal, as for an invalid point, or a fault of the program.
        """
        if isinstance(error, PointsRefused) or not isinstance(error, EtcdMetaError):
            raise error
        self.failures.append((range(self.read_points, end), error))
        self.read_points = end
        self.stopped_by = error

    def take_acknowledged(self) -> int:
        """Returns how many points have become safe since the last call. Call this only at the end of a piece."""
        acknowledged = self.read_points - sum(len(positions) for positions, _ in self.failures)
        new, self._taken = acknowledged - self._taken, acknowledged
        return new

    def make_error(self, total: int) -> NotAcknowledged:
        failures = sorted(self.failures, key=_first_position)
        if self.stopped_by is not None and self.read_points < total:
            failures.append((range(self.read_points, total), self.stopped_by))
        error = NotAcknowledged.from_failures(failures, total)
        _, error.__cause__ = failures[0]
        if self.has_stored_rows and isinstance(self.stopped_by, NodeBusy | WaitTimedOut):
            error.remedy = (
                "write them again in a second; if that fails too, split the write by time into parts that each have "
                "fewer points and a shorter span, and see `etcdmeta help faults`"
            )
        return error


def _first_position(failure: tuple[Sequence[int], EtcdMetaError]) -> int:
    positions, _ = failure
    return positions[0]
