"""`Restore`: decides what to read and write next while a backup of points is restored. It does no I/O itself."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager

import pyarrow as pa

from etcdmeta import clock
from etcdmeta.errors import EtcdMetaError, InvalidInput, InvalidTime, NodeBusy, NotAcknowledged, NotFound, PointsRefused
from etcdmeta.node.tables.row_streams import STREAM_SCHEMA, StreamDecoder

STEP_BYTES = 2_000_000
"""So much of the stream is read before each write. Small batches then share a write, and its commits in etcd."""
PATIENCE_SECONDS = 60.0
"""A restore that has stored rows ends only after it has failed for so long."""
PAUSE_SECONDS = 1.0

_NO_ROWS = STREAM_SCHEMA.empty_table()


class Restore:
    """Until ``is_done``, wait for ``pause`` seconds, and take a `step`.

    In a step, `add` chunks while it ``needs_bytes``, and then write the result of `take_rows`.
    """

    def __init__(self) -> None:
        self.stored_rows = 0
        self.pause = 0.0
        self.is_done = False
        self._decoder = StreamDecoder()
        self._new_bytes = 0
        self._has_all_bytes = False
        self._unsent = _NO_ROWS
        self._refused_rows = 0
        self._has_invalid_time = False
        self._first_refusal: EtcdMetaError | None = None
        self._failing_since: float | None = None

    @property
    def size(self) -> int:
        """The bytes that are in memory."""
        return self._decoder.waiting_bytes + int(self._unsent.nbytes)

    @property
    def needs_bytes(self) -> bool:
        if self._unsent or self._has_all_bytes:
            return False
        return self._new_bytes < STEP_BYTES

    @property
    def obsolete_rows(self) -> int:
        """How many rows were expired or deleted, if the restore has stored all others. Otherwise 0."""
        return self._refused_rows if self.is_done and not self._has_invalid_time else 0

    def add(self, chunk: bytes) -> None:
        """An empty chunk ends the stream."""
        self._decoder.add(chunk)
        self._new_bytes += len(chunk)
        self._has_all_bytes = not chunk

    def take_rows(self) -> pa.Table:
        """Those that the last step has left, or else new ones. This blocks."""
        if not self._unsent:
            self._unsent = self._decoder.take_rows()
            self._new_bytes = 0
            if self._has_all_bytes:
                self._decoder.finish()
        return self._unsent

    @contextmanager
    def step(self) -> Iterator[None]:
        """Swallows the errors after which the restore goes on. The others say how much is stored."""
        try:
            yield
        except NodeBusy as error:
            self._pause_or_give_up(error)
            return
        except NotAcknowledged as error:
            self._note_failures(error)
        except EtcdMetaError as error:
            raise self._explain(error) from error
        else:
            self.stored_rows += len(self._unsent)
            self._go_on_with(_NO_ROWS)
        self.is_done = self._has_all_bytes and not self._unsent
        if self.is_done and self._first_refusal is not None:
            raise self._report_refused_rows(self._first_refusal)

    def _note_failures(self, error: NotAcknowledged) -> None:
        self.stored_rows += len(self._unsent) - len(error.points)
        to_repeat: list[int] = []
        causes = []
        for positions, cause in error.failures:
            if isinstance(cause, PointsRefused | InvalidTime):
                # The oldest rows come first. If they have expired, they must not keep all the others out.
                self._refused_rows += len(positions)
                self._has_invalid_time |= isinstance(cause, InvalidTime)
                self._first_refusal = self._first_refusal or cause
            elif isinstance(cause, InvalidInput | NotFound):
                raise self._explain(cause) from error
            else:
                to_repeat += positions
                causes.append(cause)
        if len(to_repeat) < len(self._unsent):
            self._go_on_with(self._unsent.take(pa.array(sorted(to_repeat), pa.int64())))
        else:
            self._pause_or_give_up(causes[0])

    def _go_on_with(self, unsent: pa.Table) -> None:
        self._unsent = unsent
        self._failing_since = None
        self.pause = 0.0

    def _pause_or_give_up(self, cause: EtcdMetaError) -> None:
        """Sets the pause after a failed write, or raises its cause.

        A restore that has not begun is refused like any write, so that no new ones pile up in a busy node.
        """
        if self._failing_since is None:
            self._failing_since = clock.monotonic()
        has_begun = self.stored_rows + self._refused_rows > 0
        is_overdue = clock.monotonic() - self._failing_since >= PATIENCE_SECONDS
        if is_overdue or not has_begun:
            raise self._explain(cause) from cause
        self.pause = PAUSE_SECONDS

    def _explain(self, cause: EtcdMetaError) -> EtcdMetaError:
        """Returns a copy, because the store may raise the same object to other callers."""
        error = copy.copy(cause)
        error.message = f"the restore has stopped with {self.stored_rows:,} rows stored: {cause.message}"
        error.remedy = "; ".join(filter(None, (cause.remedy, "it is safe to repeat the restore")))
        return error

    def _report_refused_rows(self, cause: EtcdMetaError) -> PointsRefused:
        return PointsRefused(
            f"the restore has stored {self.stored_rows:,} rows, and left out {self._refused_rows:,}: {cause.message}",
            value=self._refused_rows,
            rule=cause.rule,
            remedy="if you need rows that are too old, lengthen the policy; if you need deleted ones, restore into "
            "another database; it is safe to repeat the restore",
        )
