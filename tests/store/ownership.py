"""`OwnershipReplay`: adds up the changes of `follow_shards`, as a server does."""

from tests.store.worlds import TIMEOUT


class OwnershipReplay:
    """``owned``: by shard id, the id of the group and the node's owner record."""

    def __init__(self, store, node_id):
        self.owned = {}
        self._node_id = node_id
        self._stream = store.follow_shards(node_id)

    def follow_to(self, snapshot):
        """Reads changes until they add up to what the snapshot lists. Each must continue the one before it."""
        expected = {shard.id: (group.id, owner) for group, shard, owner in snapshot.shards_of(self._node_id)}
        while (change := self._stream.wait(0 if self.owned == expected else TIMEOUT)) is not None:
            known = self.owned.pop(change.shard.id, None)
            assert known == (change.before and (change.group.id, change.before))
            assert change.before != change.after
            if change.after is not None:
                assert change.shard.owner(self._node_id) == change.after
                self.owned[change.shard.id] = (change.group.id, change.after)
        assert self.owned == expected
