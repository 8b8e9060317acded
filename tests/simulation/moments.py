"""`OwnerChanges`: the moments at which a fault or a write is most likely to do harm."""

from tests.simulation.trace import find_changed_shards
from tests.simulation.world.threads import Waiters

_LONGEST_WAIT_SECONDS = 10.0


class OwnerChanges:
    """A copy of a few rows is over so soon that an event at a random time would hardly ever meet it."""

    def __init__(self, etcd):
        self._shards = []
        self._waiters = Waiters()
        etcd.observers.append(self._note)

    def wait_for_next(self):
        """Returns the shard, before any node knows of its change. None if nothing changes for some time."""
        seen = len(self._shards)
        if not self._waiters.wait_for(lambda: len(self._shards) > seen, _LONGEST_WAIT_SECONDS):
            return None
        return self._shards[-1]

    def _note(self, changes):
        for change in changes:
            self._shards += find_changed_shards(change)
        self._waiters.wake_all()
