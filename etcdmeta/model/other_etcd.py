"""What the live agents report about nodes that run the cluster on another etcd, and the words for that."""

from __future__ import annotations

from typing import Final, NamedTuple

from etcdmeta.model.names import name_nodes
from etcdmeta.model.snapshot import Snapshot

MOVE_STEPS: Final = '"Move to a new etcd" in `etcdmeta help recovery`'


class EtcdSplit(NamedTuple):
    """A cluster on two etcds, as one of them sees it.

    - ``elsewhere``: the nodes that are known to use the other etcd. ``here``: those whose agents use this one.
    - ``has_successor``: the other etcd has a later epoch, so this one was left.
    """

    elsewhere: tuple[int, ...]
    here: tuple[int, ...]
    has_successor: bool

    @property
    def problem(self) -> str:
        verb = "runs" if len(self.elsewhere) == 1 else "run"
        other = "a newer one" if self.has_successor else "another one"
        return f"the cluster is on two etcds: {name_nodes(self.elsewhere) or 'other nodes'} {verb} on {other}"

    @property
    def warning(self) -> str:
        return f"{self.problem}; see {MOVE_STEPS}"

    @property
    def how_to_follow(self) -> str:
        """The way out for the nodes of a read-only etcd that has a successor."""
        return f"restart {name_nodes(self.here)} with the new endpoints: see {MOVE_STEPS}"


def find_etcd_split(snapshot: Snapshot) -> EtcdSplit | None:
    """None if no live agent knows of another etcd."""
    here = set(snapshot.tables.liveness.keys())
    records = filter(None, map(snapshot.liveness, here))
    reports = [record.other_etcd for record in records if record.other_etcd is not None]
    # A report outlives the arrival of its nodes by some seconds.
    current = [report for report in reports if not report.node_ids or not here.issuperset(report.node_ids)]
    if not current:
        return None
    elsewhere = {node_id for report in current for node_id in report.node_ids} - here
    has_successor = any(report.is_successor for report in current)
    return EtcdSplit(tuple(sorted(elsewhere)), tuple(sorted(here)), has_successor)


def find_move_away(snapshot: Snapshot) -> EtcdSplit | None:
    """The split, if this is the read-only etcd that the cluster is leaving. It must stay read-only."""
    if snapshot.cluster is None or not snapshot.cluster.read_only:
        return None
    split = find_etcd_split(snapshot)
    return split if split is not None and split.has_successor else None
