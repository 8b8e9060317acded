"""`NodeStarts`: the record in which a node that cannot push its rows counts its starts."""

from etcdmeta.model.entities import Id, Record


class NodeStarts(Record):
    """The count of starts of a node that cannot push its rows. Other nodes have it in their `Verification`.

    ``count`` rises at each start, and from time to time while the node stores rows.
    """

    node_id: Id
    count: int = 0
