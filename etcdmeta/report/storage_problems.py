"""The nodes whose storage hangs or fails, or whose disk is missing, unwritable or full, as items and as words."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from etcdmeta.model.entities import StorageProblem
from etcdmeta.model.names import name_nodes
from etcdmeta.report.items import Id, Item, OptionalTime
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Steps, Trouble


class StorageProblemItem(Item):
    """What a node reports about its storage. The node stays live.

    - ``kind``: missing (its disk), hangs, unwritable, full, or fails (its storage, at every write).
    - ``summary``: the same in a few words. ``detail``: what the node has observed; it may be empty.
    - ``since``: by the node's clock.
    """

    node_id: Id
    kind: str
    summary: str
    detail: str
    since: OptionalTime


def make_storage_problem_items(problems: Mapping[int, Sequence[StorageProblem]]) -> list[StorageProblemItem]:
    """``problems``: those of each node, by its id."""
    return [StorageProblemItem.of(problem, node_id=node_id) for node_id in problems for problem in problems[node_id]]


def find_storage_troubles(problems: Mapping[int, Sequence[StorageProblem]], steps: Steps = ()) -> list[Trouble]:
    """One for each kind: ``storage hangs: n2``, ``disk full: n1, n3``."""
    nodes: defaultdict[str, list[int]] = defaultdict(list)
    for item in make_storage_problem_items(problems):
        nodes[item.summary].append(item.node_id)
    return [Trouble.of(TroubleKind.STORAGE, s, name_nodes(ids), steps=steps, node_ids=ids) for s, ids in nodes.items()]
