"""A step that an operator should take next, and what the modules ``*_advice`` share.

Everything is calculated from one snapshot. The step that moves the least data comes first: a node that is down is
started, not replaced. The table of troubles in docs/troubleshooting.md has the result for each trouble.

Advice never leads in a circle: of `shard status`, `plan show`, `shard explain` and `node show`, a screen points only to
later ones. They point to `health` only while the data is not current, and it points to them only while it is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from etcdmeta.model.snapshot import Snapshot


class Advice(NamedTuple):
    """A command, and a remark that says when or why to run it.

    If ``command`` is empty, ``remark`` consists of sentences about something that must be done by hand.
    """

    command: str = ""
    remark: str = ""


MAKE_ROOM = "add or start a node, or lower the policy's replicas"
CHECK_ETCD = Advice("etcdmeta health", "the data is not current")
SEE_SHARDS = Advice("etcdmeta shard status", "shows why, and whether to wait or to act")
WATCH_COPIES = Advice("etcdmeta shard status --copying --watch")
AFTER_RESTORE = (
    Advice("etcdmeta cluster recover --dry-run", "shows what the agents still have"),
    Advice("etcdmeta cluster accept-restore", "gives up the lost changes"),
)
LIST_NODES = Advice("etcdmeta node list", "shows them all")
MAX_NODES_IN_COMMAND = 10
"""With more ids, a command may not fit on one line."""


def show_nodes(node_ids: Sequence[int], remark: str = "") -> list[Advice]:
    """The step that shows these nodes. Of many it shows the first, and a second step lists them all."""
    if len(node_ids) <= MAX_NODES_IN_COMMAND:
        return [Advice(f"etcdmeta node show {' '.join(map(str, node_ids))}", remark)]
    others = f"likewise for {len(node_ids) - 1:,} more"
    return [Advice(f"etcdmeta node show {node_ids[0]}", f"{remark}; {others}" if remark else others), LIST_NODES]


def without_repeats(advice: Iterable[Advice]) -> list[Advice]:
    """Keep only the first step with each command. Several troubles can have the same way out."""
    steps: dict[str, Advice] = {}
    for step in advice:
        steps.setdefault(step.command or step.remark, step)
    return list(steps.values())


def find_target_nodes(snapshot: Snapshot) -> set[int]:
    """The nodes to which a copy can succeed."""
    return {node.id for node in snapshot.nodes() if snapshot.capabilities(node.id).takes_new_shards}
