"""``--watch``: shows a screen again after each change, or prints the changes of its rows as JSON."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Generic, TypeVar

import typer

from etcdmeta.cache.changes import Change
from etcdmeta.cli.display.output import check_streaming_format, print_streamed_item
from etcdmeta.cli.display.pipes import has_reader
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import live_screen
from etcdmeta.report.listing import SnapshotInfo

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.report.items import Item

Watch = Annotated[bool, typer.Option("--watch", "-w", help="Update the output after each change, until Ctrl-C.")]

T = TypeVar("T")
View = TypeVar("View")
Row = TypeVar("Row")

_IRRELEVANT_KINDS = frozenset({"user", "query", "subscription", "grant"})
"""Changes of these records concern neither shards nor nodes."""


class WatchedScreen(ABC, Generic[View, Row]):
    """A screen that can be watched. A ``View`` is what it shows at one moment, a ``Row`` one shard or node of that."""

    def __init__(self, session: CliSession) -> None:
        self.session = session

    @abstractmethod
    def evaluate(self, snapshot: Snapshot) -> View:
        """Return what the screen shows now."""

    @abstractmethod
    def draw(self, view: View) -> list[str]:
        """Return the lines of the screen. They must say so if the data is not current."""

    @abstractmethod
    def summarise(self, view: View) -> object:
        """Return the facts that can change without a change in etcd, such as whether the data is current."""

    @abstractmethod
    def find_rows(self, view: View) -> Mapping[int, Row]:
        """Return the rows by id."""

    @abstractmethod
    def is_same_row(self, before: Row, after: Row) -> bool:
        """Whether the two differ only in what does not count as a change, such as a duration."""

    @abstractmethod
    def make_change_item(self, view: View, action: str, row: Row) -> Item:
        """Return the JSON object of a row that is present, has appeared, changed or disappeared."""

    def watch(self) -> View:
        """Follow the cluster until ``--timeout`` or Ctrl-C, and return the last view.

        Raises InvalidInput for a format that cannot be streamed, and what `CliSession.read_snapshot` raises.
        """
        session = self.session
        check_streaming_format(session.output)
        session.store(or_agents=True)
        snapshot, _ = session.read_snapshot()
        if not session.output.is_table:
            return self._print_changes(snapshot)
        return self._redraw() if session.output.is_terminal else self._print_screens()

    def _redraw(self) -> View:
        """Update a terminal in place."""
        session = self.session
        if session.store().freshness().state != "live":
            session.source_warning.take()  # the screen says so, for as long as it is true
        session.source_warning.release()
        view: View | None = None
        with live_screen(session.output.stream) as draw_screen:
            for snapshot in session.watch_snapshots():
                view = self.evaluate(snapshot)
                draw_screen(self.draw(view))
        assert view is not None  # `watch_snapshots` always returns at least one
        return view

    def _print_screens(self) -> View:
        """Print each new screen below the previous one, for a pipe. A screen that has only aged is not new."""
        session, output = self.session, self.session.output
        view: View | None = None
        drawn_snapshot: Snapshot | None = None
        drawn_summary: object = None
        drawn_lines: list[str] = []
        for snapshot in session.watch_snapshots():
            view = self.evaluate(snapshot)
            if not has_reader(output.stream):
                break
            session.report_connection()
            summary = self.summarise(view)
            if snapshot is drawn_snapshot and summary == drawn_summary:
                continue
            lines = self.draw(view)
            if lines != drawn_lines:
                output.print_lines(["", *lines] if drawn_lines else lines)
                output.stream.flush()
            drawn_snapshot, drawn_summary, drawn_lines = snapshot, summary, lines
        assert view is not None  # `watch_snapshots` always returns at least one
        return view

    def _print_changes(self, snapshot: Snapshot) -> View:
        """Print each row, then each change of a row, as one JSON object per line."""
        changes = self.session.watch_changes(snapshot)
        view = self.evaluate(snapshot)
        known = self._print_differences(snapshot, view, {}, new="present")
        for change, before_wait in self._with_earlier_snapshot(changes):
            if change is None and before_wait.tables.sizes is not snapshot.tables.sizes:
                snapshot = before_wait  # Listeners get no change for a report of sizes.
                view = self.evaluate(snapshot)
            elif change is None:
                before, view = view, self.evaluate(snapshot)
                if self.summarise(view) == self.summarise(before):
                    continue
            elif change.snapshot is snapshot or (isinstance(change, Change) and change.kind in _IRRELEVANT_KINDS):
                continue
            else:
                snapshot = change.snapshot
                view = self.evaluate(snapshot)
            known = self._print_differences(snapshot, view, known, new="appeared")
        return view

    def _with_earlier_snapshot(self, changes: Iterator[T]) -> Iterator[tuple[T, Snapshot]]:
        """Add the snapshot from before each wait. Unlike the latest one, it is not ahead of a stream that is empty."""
        store = self.session.store()
        before_wait = store.latest()
        for change in changes:
            yield change, before_wait
            before_wait = store.latest()

    def _print_differences(
        self, snapshot: Snapshot, view: View, known: Mapping[int, Row], *, new: str
    ) -> Mapping[int, Row]:
        """Print how the rows of the view differ from the ``known`` ones, and return them."""
        info = SnapshotInfo.of(snapshot, self.session.store().freshness().age)
        rows = self.find_rows(view)
        for action, row in self._compare(known, rows, new):
            print_streamed_item(self.session.output, self.make_change_item(view, action, row), info)
        return rows

    def _compare(self, known: Mapping[int, Row], rows: Mapping[int, Row], new: str) -> Iterator[tuple[str, Row]]:
        for row_id, row in rows.items():
            if row_id not in known:
                yield new, row
            elif not self.is_same_row(known[row_id], row):
                yield "changed", row
        yield from (("disappeared", row) for row_id, row in known.items() if row_id not in rows)
