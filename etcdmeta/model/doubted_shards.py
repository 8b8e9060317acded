"""What its copies in doubt mean for a whole shard: who waits for a pull, and which owner must stay for one."""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.model.doubts import find_doubt_after_crash, is_beyond_doubt, list_reports, list_sources, must_pull_first
from etcdmeta.model.entities import Shard
from etcdmeta.model.names import list_some, name_nodes
from etcdmeta.model.snapshot import Snapshot


def list_pulling(snapshot: Snapshot, shard: Shard) -> list[int]:
    """The ids of the owners that would be sources, but must pull first. That needs only time."""
    return [owner.node_id for owner in shard.intact_owners(snapshot) if must_pull_first(snapshot, shard, owner)]


def describe_pulling(shard_id: int, node_ids: list[int]) -> str:
    """For the result of `list_pulling`."""
    return f"shard {shard_id} is in doubt on {name_nodes(node_ids)}, which must pull first"


def list_dependents(snapshot: Snapshot, shard: Shard, node_id: int, *, even_if_absent: bool = False) -> list[int]:
    """The ids of the copies in doubt that must still pull from this owner, whose copy may be the only complete one.

    There are none if another owner is live and beyond doubt. Nobody waits for an absent owner, so it has dependents
    only ``even_if_absent``. After a loss it has none, because the copies also pull from a former owner.
    """
    dependents = []
    for owner in shard.intact_owners():
        doubt = find_doubt_after_crash(snapshot, shard, owner)
        if doubt is not None and (node_id in doubt.sources or (even_if_absent and node_id in doubt.absent)):
            dependents.append(owner.node_id)
    others = (owner for owner in list_sources(snapshot, shard) if owner.node_id != node_id) if dependents else ()
    return [] if any(is_beyond_doubt(snapshot, shard, owner) for owner in others) else dependents


def warn_of_ended_doubts(snapshot: Snapshot, node_id: int, shard_ids: Iterable[int]) -> list[str]:
    """What the removal of this owner from these shards gives up. Empty if no copy in doubt depends on it."""
    shards = filter(None, map(snapshot.find_shard, shard_ids)) if any(list_reports(snapshot)) else ()
    at_risk = sorted(shard.id for shard in shards if list_dependents(snapshot, shard, node_id, even_if_absent=True))
    if not at_risk:
        return []
    return [
        f"node {node_id} may have the only complete copy of shard{'s' * (len(at_risk) > 1)} {list_some(at_risk)}: "
        "the other copies are in doubt, and will not pull from it"
    ]
