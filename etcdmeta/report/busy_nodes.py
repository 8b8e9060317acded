"""The nodes that refuse writes because of too much load, as items, words and advice.

A node refuses the writes of its own clients, whichever owner is slow. It refuses those of the database that waits with
the most. So the words name all three.
"""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.model.entities import NodeLoad
from etcdmeta.model.load import find_busy_nodes
from etcdmeta.model.names import list_some, quote_name
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import Id, Item
from etcdmeta.report.text import to_percent

RELIEVE_BUSY_NODES = Advice("etcdmeta help faults", "says how to relieve busy nodes")
_MAX_NAMED_DATABASES = 3


class BusyNodeItem(Item):
    """A node that has lately refused at least 1 % of its clients' writes, because too many were waiting.

    - ``refusedFraction``: that part, from 0 to 1.
    - ``waitsFor``: some of the owners for which the writes were waiting. The node can be one of them.
    - ``databases``: the few with the most refused writes. Empty if none stands out, or if the node does not say.
    """

    node_id: Id
    refused_fraction: float
    waits_for: tuple[Id, ...]
    databases: tuple[str, ...]


def list_busy_nodes(snapshot: Snapshot) -> list[BusyNodeItem]:
    return [
        BusyNodeItem.of(load, node_id=node_id, databases=_find_refused_databases(snapshot, load))
        for node_id, load in find_busy_nodes(snapshot).items()
    ]


def _find_refused_databases(snapshot: Snapshot, load: NodeLoad) -> list[str]:
    """Without those that have been dropped since."""
    return [database.name for database in snapshot.databases() if database.id in load.refused_database_ids]


def name_busy_nodes(busy: Sequence[BusyNodeItem]) -> str:
    """``busy: n1, n3 refuse 40 to 87 % of writes, chiefly to database logs``. There must be at least one."""
    percents = [to_percent(node.refused_fraction) for node in busy]
    least, most = min(percents), max(percents)
    share = f"{most} %" if least == most else f"{least} to {most} %"
    verb = "refuses" if len(busy) == 1 else "refuse"
    words = f"busy: {list_some([f'n{node.node_id}' for node in busy])} {verb} {share} of writes"
    names = _name_databases(busy)
    if not names:
        return words
    noun = "database" if len(names) == 1 else "databases"
    return f"{words}, chiefly to {noun} {list_some(names, _MAX_NAMED_DATABASES)}"


def warn_of_busy_nodes(busy: Sequence[BusyNodeItem]) -> list[str]:
    """One warning with the cause and the way out, or none if no node is busy."""
    if not busy:
        return []
    send_less = _advise_to_send_less(len(_name_databases(busy)))
    owner_ids = sorted({owner_id for node in busy for owner_id in node.waits_for})
    if not owner_ids:
        return [f"{name_busy_nodes(busy)}: spread the clients over more nodes, or {send_less}"]
    owners = list_some([f"n{owner_id}" for owner_id in owner_ids])
    disks = "its disk" if len(owner_ids) == 1 else "their disks"
    return [f"{name_busy_nodes(busy)}, waiting for {owners}: check {disks}, add a node, or {send_less}"]


def _name_databases(busy: Sequence[BusyNodeItem]) -> list[str]:
    return sorted({quote_name(name) for node in busy for name in node.databases})


def _advise_to_send_less(databases: int) -> str:
    if not databases:
        return "send less"
    return "send less to that database" if databases == 1 else "send less to those databases"
