"""The nodes that refuse writes because of too much load, as items, words and advice.

A node refuses the writes of its own clients, whichever owner is slow. So the words name both.
"""

from __future__ import annotations

from collections.abc import Mapping

from etcdmeta.model.entities import NodeLoad
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import Id, Item
from etcdmeta.report.text import list_some, to_percent

RELIEVE_BUSY_NODES = Advice("etcdmeta help stress", "says how to relieve busy nodes")


class BusyNodeItem(Item):
    """A node that has lately refused at least 1 % of its clients' writes, because too many were waiting.

    - ``refusedFraction``: that part, from 0 to 1.
    - ``waitsFor``: some of the owners for which the writes were waiting. The node can be one of them.
    """

    node_id: Id
    refused_fraction: float
    waits_for: tuple[Id, ...]


def make_busy_items(busy: Mapping[int, NodeLoad]) -> list[BusyNodeItem]:
    return [BusyNodeItem.of(load, node_id=node_id) for node_id, load in busy.items()]


def name_busy_nodes(busy: Mapping[int, NodeLoad]) -> str:
    """``busy: n1, n3 refuse 40 to 87 % of writes``. There must be at least one."""
    percents = [to_percent(load.refused_fraction) for load in busy.values()]
    least, most = min(percents), max(percents)
    share = f"{most} %" if least == most else f"{least} to {most} %"
    verb = "refuses" if len(busy) == 1 else "refuse"
    return f"busy: {list_some([f'n{node_id}' for node_id in busy])} {verb} {share} of writes"


def warn_of_busy_nodes(busy: Mapping[int, NodeLoad]) -> list[str]:
    """One warning with the cause and the way out, or none if no node is busy."""
    if not busy:
        return []
    owner_ids = sorted({owner_id for load in busy.values() for owner_id in load.waits_for})
    if not owner_ids:
        return [f"{name_busy_nodes(busy)}: spread the clients over more nodes, or send less"]
    owners = list_some([f"n{owner_id}" for owner_id in owner_ids])
    disks = "its disk" if len(owner_ids) == 1 else "their disks"
    return [f"{name_busy_nodes(busy)}, waiting for {owners}: check {disks}, add a node, or send less"]
