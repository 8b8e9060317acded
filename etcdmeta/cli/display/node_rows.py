"""Shortens a table with a row for each node, if the cluster is large and the terminal cannot show all rows.

The nodes in trouble come first. A line above the table counts all nodes, and one below it counts those left out.
A pipe and ``-o wide`` get every row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.cli.display.text import wrap_text
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.names import pluralize


def must_shorten(node_ids: Collection[int], options: RenderOptions) -> bool:
    """Whether a table with a row for each of these nodes is shortened. The nodes that are down count, too."""
    if options.height is None or options.wide or options.quiet:
        return False
    return ClusterSize(sorted(node_ids)).shortens_node_table(options.height)


def count_states(states: Iterable[str], noun: str) -> str:
    """``1,000 nodes: 900 live, 100 down``."""
    counts = Counter(states)
    listed = ", ".join(f"{number:,} {state}" for state, number in counts.most_common())
    return f"{pluralize(counts.total(), noun)}: {listed}"


def hidden_lines(states: Collection[str], noun: str, options: RenderOptions) -> list[str]:
    """The lines below the table. ``states``: that of each row that is left out."""
    if not states:
        return []
    text = count_states(states, f"more {noun}")
    if len(distinct := set(states)) == 1:
        text = f"{pluralize(len(states), f'more {noun} is', f'more {noun}s are')} {distinct.pop()}"
    return ["", *wrap_text(f"{text} (list them with -o wide)", options.width)]
