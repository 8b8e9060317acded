"""The rule for mixed versions: a cluster rolls from the previous release, and `UpgradeSchema` ends that time."""

from __future__ import annotations

import re
from collections.abc import Iterable

from etcdmeta.errors import OldAgentsRunning
from etcdmeta.model.entities import Liveness
from etcdmeta.model.job_nodes import list_liveness
from etcdmeta.model.names import list_some
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.version import PREVIOUS_RELEASE, __version__


def name_agents(agents: Iterable[Liveness]) -> str:
    return list_some([f"n{agent.node_id} (etcdmeta {agent.version or 'of unknown version'})" for agent in agents])


def find_too_old_agents(snapshot: Snapshot) -> list[Liveness]:
    """Returns the agents that cannot work in this cluster.

    Such an agent has started after the newer ones, or was cut off from etcd during the upgrade.
    """
    required = snapshot.cluster.schema_version if snapshot.cluster else 0
    return [each for each in list_liveness(snapshot) if each.schema_version < required or _is_before_previous(each)]


def can_upgrade(snapshot: Snapshot) -> bool:
    """Whether all nodes that have an agent are known to support a later schema version than the cluster requires."""
    agents = [snapshot.liveness(node.id) for node in snapshot.nodes() if node.reports_liveness]
    supported = min((0 if agent is None else agent.schema_version for agent in agents), default=0)
    return snapshot.cluster is not None and supported > snapshot.cluster.schema_version


def check_can_start(snapshot: Snapshot, node_id: int) -> None:
    """Raises `OldAgentsRunning` if another node runs a release from which a cluster cannot roll to this one.

    The node's own record does not count: its process may have been killed, and the heartbeat waits for its lease.
    """
    others = (agent for agent in list_liveness(snapshot) if agent.node_id != node_id)
    if old := list(filter(_is_before_previous, others)):
        raise OldAgentsRunning(
            f"etcdmeta {__version__} cannot start beside {name_agents(old)}",
            value=len(old),
            rule=f"a running cluster can be upgraded only from {PREVIOUS_RELEASE}",
            remedy="stop all agents and nodes, upgrade them, and start them when `etcdmeta node list` shows none as "
            "live; see `etcdmeta help changes`",
        )


def _is_before_previous(agent: Liveness) -> bool:
    """Compares the numbers of the releases, because all releases up to 0.7.0 have the same schema version."""
    return [] < _read_numbers(agent.version) < _read_numbers(PREVIOUS_RELEASE)


def _read_numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]{1,9}", version)[:2]]
