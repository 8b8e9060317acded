"""The nodes that refuse writes because of too much load, as items, words and advice.

A node refuses the writes of its own clients, whichever owner is slow. It refuses those of the database that waits with
the most. So the words name all three.
"""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.model.entities import NodeLoad
from etcdmeta.model.load import find_busy_nodes
from etcdmeta.model.names import list_some, name_nodes, quote_name
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import Id, Item
from etcdmeta.report.text import to_percent
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble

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


def find_busy_troubles(busy: Sequence[BusyNodeItem]) -> list[Trouble]:
    """One or none: ``busy: n1, n3 refuse 40 to 87 % of writes, chiefly to database logs, waiting for n2: …``."""
    if not busy:
        return []
    percents = [to_percent(node.refused_fraction) for node in busy]
    least, most = min(percents), max(percents)
    share = f"{most} %" if least == most else f"{least} to {most} %"
    verb = "refuses" if len(busy) == 1 else "refuse"
    words, send_less = f"{name_nodes(node.node_id for node in busy)} {verb} {share} of writes", "send less"
    if names := sorted({quote_name(name) for node in busy for name in node.databases}):
        noun, pronoun = ("database", "that") if len(names) == 1 else ("databases", "those")
        words += f", chiefly to {noun} {list_some(names, _MAX_NAMED_DATABASES)}"
        send_less = f"send less to {pronoun} {noun}"
    if owners := {owner_id for node in busy for owner_id in node.waits_for}:
        words += f", waiting for {name_nodes(owners)}: check {'its disk' if len(owners) == 1 else 'their disks'}, "
        words += "add a node"
    else:
        words += ": spread the clients over more nodes"
    relieve = Advice("etcdmeta help faults", "says how to relieve busy nodes")
    return [Trouble.of(TroubleKind.BUSY, f"{words}, or {send_less}", steps=[relieve])]
