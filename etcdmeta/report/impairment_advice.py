"""What to do about a node that half works. `etcdmeta.report.storage_advice` has the steps for its storage."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from etcdmeta.model.capabilities import Impairment
from etcdmeta.model.entities import Node
from etcdmeta.model.names import name_nodes
from etcdmeta.model.probes import find_unconfirmed_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.advice import Advice, show_nodes
from etcdmeta.report.storage_advice import mend_storage, offer_drain


def advise_on_impaired_nodes(snapshot: Snapshot, node_ids: Sequence[int], now: int, max_nodes: int = 3) -> list[Advice]:
    """Return the first step for the first ``max_nodes`` of these nodes, and where to find all ways out.

    Each node has an impairment. ``now`` is in nanoseconds.
    """
    advice = [_mend(snapshot, snapshot.node(node_id), now) for node_id in node_ids[:max_nodes]]
    if node_ids:
        advice += show_nodes(node_ids, "shows the other ways out")
    return advice


def advise_on_unreachable_node(snapshot: Snapshot, node: Node, now: int) -> Iterator[Advice]:
    """Yield all ways out, or nothing if other nodes reach this one."""
    if snapshot.capabilities(node.id).is_unreachable:
        yield _mend_network(snapshot, node)
        yield from offer_drain(snapshot, node.id, now, "only if it stays unreachable")
    elif node.id in find_unconfirmed_nodes(snapshot):
        yield Advice(
            remark=f"No other node has reached n{node.id} ({node.host}) since its start, so new shards avoid it. "
            "If that lasts, check its firewall, its certificate and its --host."
        )


def _mend(snapshot: Snapshot, node: Node, now: int) -> Advice:
    if snapshot.capabilities(node.id).impairment is Impairment.UNREACHABLE:
        return _mend_network(snapshot, node)
    return mend_storage(snapshot, node, now)


def _mend_network(snapshot: Snapshot, node: Node) -> Advice:
    return Advice(
        remark=f"n{node.id} ({node.host}) runs, but {name_nodes(snapshot.unreached_by(node.id))} cannot reach it. "
        "Check its firewall, its name and its certificate. If the address is wrong, restart it with a --host that all "
        "nodes can reach. It then catches up by itself."
    )
