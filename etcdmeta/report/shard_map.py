"""Which node owns which shard, now and in the past, as items."""

from __future__ import annotations

from pydantic import Field

from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.health import NodeAvailability
from etcdmeta.report.items import Id, Item, OptionalText, Time
from etcdmeta.report.shard_status import StatusView


class OwnedShardItem(Item):
    """A shard and the condition of its owner.

    ``mark``: active, copying, leaving, failed, catching-up, in-doubt, damaged, down, unreachable, gone, or unknown.
    """

    shard_id: Id
    mark: str


class ShardMapItem(Item, kind="ShardMapList", plural="nodes"):
    """One node and the shards that it owns.

    - ``zone``: "" if the node has no such label.
    - ``node``: state of the node: live, down, gone (removed), or unreported.
    - ``databaseProblem``: null unless the node is down because the check of its database fails.
    """

    node_id: Id
    host: str
    zone: str
    node: str
    shards: list[OwnedShardItem]
    database_problem: str | None = None


def make_map(view: StatusView) -> list[ShardMapItem]:
    """Return the nodes that own the shards, sorted by zone and id. Without a filter, also those that own none."""
    owned: dict[int, list[OwnedShardItem]] = {} if view.filtered else {node.id: [] for node in view.snapshot.nodes()}
    for status in sorted(view.statuses.outlines(), key=lambda status: status.shard_id):
        for owner in status.owners:
            item = OwnedShardItem(shard_id=status.shard_id, mark=owner.condition)
            owned.setdefault(owner.node_id, []).append(item)
    nodes = []
    for node_id, shards in owned.items():
        node = view.snapshot.find_node(node_id)
        nodes.append(
            ShardMapItem(
                node_id=node_id,
                host=node.host if node else "unknown node",
                zone=node.labels.get(ZONE_LABEL, "") if node else "",
                node=view.availability.get(node_id, NodeAvailability.GONE),
                shards=shards,
                database_problem=view.snapshot.database_problem(node_id) or None,
            )
        )
    return sorted(nodes, key=lambda node: (node.zone, node.node_id))


class PastOwnerItem(Item):
    """An owner after an operation. ``source``: the node that it copied from; null if it was not copying."""

    node_id: Id
    status: str
    source: Id | None
    attempt: int
    reason: str
    is_catching_up: bool = Field(default=False, alias="catchingUp")
    damage: OptionalText = None


class ShardEventItem(Item, kind="ShardEventList", plural="events"):
    """One operation that changed the shard or its group.

    - ``time``: by the clock of the process that issued the operation.
    - ``owners``: the owners of the shard after the operation. Null if etcd has compacted this revision; ``generation``
      is then null as well.
    """

    shard_id: Id
    time: Time
    generation: int | None
    revision: int
    actor: str
    command: str
    summary: str
    operation_id: str
    owners: list[PastOwnerItem] | None
