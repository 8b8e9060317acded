"""The records that keep the name of a dropped database or policy from being used too early."""

from etcdmeta.model.entities import Id, Record


class Drop(Record):
    """A drop of a database or policy that the owners of its shards may not have seen yet.

    - ``id``: that of a policy that it has dropped.
    - ``policy``: empty if the whole database was dropped. ``was_default``: whether it was the default policy.
    - ``owners``: sets of node ids, each ended by a 0. One node of each set must see the drop.
    """

    id: Id
    database: str = ""
    policy: str = ""
    was_default: bool = False
    owners: tuple[int, ...] = ()


class SeenDrops(Record):
    """The ids of the drops that are below the floor of a node's gate."""

    node_id: Id
    drop_ids: tuple[int, ...] = ()
