"""The screen of ``etcdmeta node list``, once or with ``--watch``."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from operator import itemgetter
from typing import NamedTuple

from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.node_rows import count_states, hidden_lines, must_shorten
from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.cli.display.text import to_ascii, wrap_text
from etcdmeta.cli.runtime.exit_codes import DEGRADED, UNAVAILABLE, UNKNOWN
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.runtime.terminal import format_warning, print_via_pager
from etcdmeta.cli.runtime.watching import WatchedScreen
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.health import NodeCondition
from etcdmeta.model.outages import RESTORED_DATA, describe_old_data
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.report.advice import CHECK_ETCD
from etcdmeta.report.idle_nodes import warn_of_idle_nodes
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Listing, SnapshotInfo
from etcdmeta.report.nodes import NodeItem, make_node_listing, rank_by_trouble
from etcdmeta.report.silent_nodes import find_all_silent_nodes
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
    snapshot: Snapshot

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
        warning = session.source_warning.take() if session.output.is_table else ""
        if warning or (session.output.is_table and self._must_shorten(view)):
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
        info = SnapshotInfo.of(snapshot, freshness.age)
        return NodesView(listing, info, old_data, snapshot.has_unaccepted_restore, snapshot)

    def draw(self, view: NodesView) -> list[str]:
        return self._draw(view, view.old_data or (RESTORED_DATA if view.is_restored else ""))

    def _draw(self, view: NodesView, warning: str) -> list[str]:
        options = self.session.output.render_options()
        warnings = [line for text in (warning, *view.listing.warnings) for line in format_warning(self.session, text)]
        if self._must_shorten(view):
            lines = [*warnings, *shortened_node_table(view, options, len(warnings), keep_order=self._by_size)]
        else:
            lines = [*warnings, *_table(view, view.listing.items, options)]
        if view.old_data and not options.quiet:
            lines += ["", *next_lines([CHECK_ETCD], options)]
        return lines

    def _must_shorten(self, view: NodesView) -> bool:
        return must_shorten([item.id for item in view.listing.items], self.session.output.render_options())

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


_LINES_AROUND_ROWS = 7
"""The counts and the note with an empty line each, the titles, the line about the others, and the shell's prompt."""


def shortened_node_table(view: NodesView, options: RenderOptions, other_lines: int, *, keep_order: bool) -> list[str]:
    """The counts, and a table of every node in trouble and of as many others as fit.

    ``other_lines``: how many the caller adds. ``keep_order``: the user has sorted the nodes, so show the first ones.
    """
    assert options.height is not None  # `must_shorten` has checked this
    items = view.listing.items
    troubled = [] if keep_order else _find_troubled(view)
    troubled_ids = {item.id for item in troubled}
    ordered = [*troubled, *(item for item in items if item.id not in troubled_ids)]
    rows = max(1, len(troubled), options.height - other_lines - _LINES_AROUND_ROWS)
    facts = count_states((item.condition for item in items), "node")
    if troubled:
        facts += f" · {len(troubled):,} with something unusual, listed first"
    lines = wrap_text(facts, options.width)
    if ClusterSize.of(view.snapshot).delays_reports:
        lines.append("Rates, sizes and the figures of disks can be minutes old, or older.")
    lines += ["", *_table(view, ordered[:rows], options)]
    lines += hidden_lines([item.condition for item in ordered[rows:]], "node", options)
    return [to_ascii(line) for line in lines] if options.ascii else lines


def _find_troubled(view: NodesView) -> list[NodeItem]:
    """The nodes about which something is unusual, the worst first."""
    silent = set(find_all_silent_nodes(view.snapshot, time.time_ns()))
    ranked = []
    for item in view.listing.items:
        rank = rank_by_trouble(item, is_silent=item.id in silent, is_current=not view.old_data)
        if rank is not None:
            ranked.append((rank, item))
    return [item for _, item in sorted(ranked, key=itemgetter(0))]


def _table(view: NodesView, items: Sequence[NodeItem], options: RenderOptions) -> list[str]:
    title, *rows = render_table(view.listing.columns, items, options)
    return [options.paint(title, "1"), *rows]
