"""The screen of ``etcdmeta node list``, once or with ``--watch``."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.table import render_table
from etcdmeta.cli.runtime.exit_codes import DEGRADED, UNAVAILABLE, UNKNOWN
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import format_warning, print_via_pager
from etcdmeta.cli.runtime.watching import WatchedScreen
from etcdmeta.model.health import NodeCondition
from etcdmeta.model.outages import RESTORED_DATA, describe_old_data
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.report.advice import CHECK_ETCD
from etcdmeta.report.idle_nodes import warn_of_idle_nodes
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Listing, SnapshotInfo
from etcdmeta.report.nodes import NodeItem, make_node_listing
from etcdmeta.report.size_text import rank_by_size


class NodeChangeItem(Item, kind="NodeChangeList"):
    """One node after a change, from ``node list --watch``. Its regular reports are no change.

    - ``action``: present (one of the nodes at the start), appeared, changed, or disappeared.
    - ``current``: false while the command is cut off from etcd, so that ``node`` is only the last known state. Every
      node is printed as changed when this changes.
    - ``node``: the node after the change; if it disappeared, its last known state.
    """

    action: str
    generation: int
    revision: int
    current: bool
    node: NodeItem


class NodesView(NamedTuple):
    """The nodes at one moment. ``old_data``: how old the data is and why; "" if it is current."""

    listing: Listing[NodeItem]
    info: SnapshotInfo
    old_data: str
    is_restored: bool

    @property
    def exit_code(self) -> int:
        """The code for ``--exit-code``."""
        if self.old_data:
            return UNKNOWN
        down = [item.condition == NodeCondition.DOWN for item in self.listing.items if item.state != NodeState.REMOVED]
        if any(down):
            return UNAVAILABLE if all(down) else DEGRADED
        return 0


class _NodeRow(NamedTuple):
    """``facts``: the fields of the node that count as a change."""

    node: NodeItem
    facts: Mapping[str, object]
    is_current: bool


_REGULAR_REPORTS = {"generation", "lag", "cache_age_seconds"}
_REGULAR_REPORTS |= {"disk_used_bytes", "disk_free_bytes", "disk_database_bytes"}
_REGULAR_REPORTS |= {"points_written_per_second", "points_read_per_second", "refused_fraction"}


class NodeListScreen(WatchedScreen[NodesView, _NodeRow]):
    """The table of the nodes."""

    def __init__(self, session: CliSession, *, include_removed: bool, by_size: bool) -> None:
        super().__init__(session)
        self._include_removed = include_removed
        self._by_size = by_size

    def print_once(self) -> NodesView:
        """Print the nodes in the selected format, and return them."""
        session = self.session
        session.store(or_agents=True)
        snapshot, info = session.read_snapshot()
        view = self.evaluate(snapshot)
        if session.output.is_table and (warning := session.source_warning.take()):
            print_via_pager(session, self._draw(view, warning))
        else:
            session.output.print_listing(view.listing, info)
        return view

    def evaluate(self, snapshot: Snapshot) -> NodesView:
        freshness, old_data = self.session.store().freshness(), ""
        if freshness.state != "live":
            problem = self.session.outage or (freshness.problem.message if freshness.problem else "")
            old_data = describe_old_data(freshness.age, problem)
        nodes = list(snapshot.nodes(include_removed=self._include_removed))
        if self._by_size:
            nodes.sort(key=lambda node: rank_by_size(snapshot.node_size(node.id)))
        listing = make_node_listing(snapshot, nodes, is_current=not old_data)
        if not old_data:
            listing = replace(listing, warnings=[*listing.warnings, *warn_of_idle_nodes(snapshot, time.time_ns())])
        return NodesView(listing, SnapshotInfo.of(snapshot, freshness.age), old_data, snapshot.has_unaccepted_restore)

    def draw(self, view: NodesView) -> list[str]:
        return self._draw(view, view.old_data or (RESTORED_DATA if view.is_restored else ""))

    def _draw(self, view: NodesView, warning: str) -> list[str]:
        options = self.session.output.render_options()
        title, *rows = render_table(view.listing.columns, view.listing.items, options)
        warnings = [line for text in (warning, *view.listing.warnings) for line in format_warning(self.session, text)]
        lines = [*warnings, options.paint(title, "1"), *rows]
        if view.old_data and not options.quiet:
            lines += ["", *next_lines([CHECK_ETCD], options)]
        return lines

    def summarise(self, view: NodesView) -> object:
        # States such as joining, flapping and maintenance end with time alone.
        return bool(view.old_data), [row.facts for row in self.find_rows(view).values()]

    def find_rows(self, view: NodesView) -> Mapping[int, _NodeRow]:
        return {
            node.id: _NodeRow(node, node.model_dump(exclude=_REGULAR_REPORTS), is_current=not view.old_data)
            for node in view.listing.items
        }

    def is_same_row(self, before: _NodeRow, after: _NodeRow) -> bool:
        return before.facts == after.facts and before.is_current == after.is_current

    def make_change_item(self, view: NodesView, action: str, row: _NodeRow) -> NodeChangeItem:
        return NodeChangeItem.of(view.info, action=action, current=not view.old_data, node=row.node)
