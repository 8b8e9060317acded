"""`ShardCatalog`: which shards the storage has and should have, and the state of each."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from etcdmeta import clock
from etcdmeta.node.storage.abilities import StorageAbilities, find_abilities
from etcdmeta.node.storage.base import AnyStorage
from etcdmeta.node.storage.saved_digests import SavedDigests
from etcdmeta.node.storage.shard_state import ShardState
from etcdmeta.replication.markers import MarkerFolder
from etcdmeta.replication.stored_shards import StoredShards
from etcdmeta.throttle import Throttle

_SHARDS_PER_SEARCH = 20


class ShardCatalog:
    """What concerns all shards of one storage. `CheckedShard` works on one of them.

    ``on_damage`` gets the id of a damaged shard and the reason, before the error is raised.
    """

    def __init__(self, storage: AnyStorage, on_damage: Callable[[int, str], None]) -> None:
        self.storage = storage
        self.abilities = find_abilities(storage)
        self.on_damage = on_damage
        self.recorded = StoredShards(storage.folder / "gate")
        """The shards that have had rows."""
        self.rescued = MarkerFolder(storage.folder / "gate.salvage")
        """The valid rows of each shard that is being salvaged. Its files are incomplete until that has ended."""
        self.set_aside = MarkerFolder(storage.folder / "gate.aside")
        """The storage may list these shards only for their old files, so a listing does not show that they exist."""
        self.digests = SavedDigests()
        self.receiving: set[int] = set()
        """The shards to which a source may be sending files. Compaction and erasure wait for the end of that."""
        self.last_transfer_at: dict[int, float] = {}
        """When a file of each shard was last sent, or was adopted for a copy that still lacks some."""
        self._states: dict[int, ShardState] = {}
        self._abilities: dict[type, StorageAbilities] = {type(storage): self.abilities}
        self._changed: dict[int, bool] = {}
        self._next_recorded: list[int] = []
        self._listings = Throttle()

    # --- What is in memory. These methods do not block.

    def peek(self, shard_id: int) -> ShardState:
        """Returns the state of a shard, only for reading. It keeps none for a shard that was never used."""
        return self._states.get(shard_id) or ShardState()

    def use(self, shard_id: int) -> ShardState:
        """Returns the state of a shard, for a call that has its turn."""
        if shard_id not in self._states:
            self._states[shard_id] = ShardState()
        return self._states[shard_id]

    def forget(self, shard_id: int) -> None:
        """Ends the state of a shard that was dropped."""
        self.last_transfer_at.pop(shard_id, None)
        if misplacements := self.peek(shard_id).misplacements:
            self._states[shard_id] = ShardState(misplacements=misplacements)
        else:
            self._states.pop(shard_id, None)

    def count_used(self) -> int:
        return len(self._states)

    def find_unerased(self) -> Iterator[int]:
        """Yields the shards whose files have deleted rows, and no known damage."""
        for shard_id, state in self._states.copy().items():
            tombstones = state.tombstones
            if tombstones is not None and not tombstones.is_erased and not state.files.has_failed:
                yield shard_id

    def find_failed(self) -> set[int]:
        return {shard_id for shard_id, state in self._states.copy().items() if state.files.has_failed}

    def note_storage(self, storage: AnyStorage) -> StorageAbilities:
        """For the storage, and for those that its `row_storage` returns."""
        if type(storage) not in self._abilities:
            self._abilities[type(storage)] = find_abilities(storage)
        return self._abilities[type(storage)]

    def list_abilities(self) -> list[StorageAbilities]:
        """Returns those of each class that was noted."""
        return list(self._abilities.values())

    def note_change(self, shard_id: int, *, may_have_files: bool = True) -> None:
        self._changed[shard_id] = may_have_files

    def take_changed(self) -> dict[int, bool]:
        """Returns the shards whose files may have changed since the last call, with False for dropped ones."""
        return dict(self._changed.popitem() for _ in range(len(self._changed)))

    # --- What is on the disk. These methods block, and raise the errors of the storage.

    def list_ids(self) -> set[int]:
        return {int(shard_id) for shard_id in self.storage.shards()} | self.rescued.list_ids()

    def measure(self, shard_id: int) -> object:
        return self.storage.shard_bytes(shard_id)

    def is_size_settled(self, shard_id: int) -> object:
        return self.storage.is_size_settled(shard_id)

    def find_unopened(self) -> set[int]:
        """Returns the shards that have files, and that this process has not opened yet."""
        return {shard_id for shard_id in self.list_ids() if not self.peek(shard_id).files.is_open}

    def find_present(self) -> set[int]:
        """Returns the shards that seem to have files other than those that were set aside."""
        return self.list_ids() - self.set_aside.list_ids()

    def take_next_recorded(self) -> set[int]:
        """Returns a few of the recorded shards. They take turns, so that an idle node with many stays idle."""
        waiting = self._next_recorded or sorted(self.recorded.list_ids())
        self._next_recorded = waiting[_SHARDS_PER_SEARCH:]
        return self._leave_out_failed(set(waiting[:_SHARDS_PER_SEARCH]))

    def has_vanished(self, shard_id: int) -> bool:
        """Returns whether the storage is known not to list the shard.

        On a full disk each write fails, and must not list all shards. So this may answer False without a look.
        """
        if self._listings.is_resting:
            return False
        began = clock.monotonic()
        if shard_id not in self.list_ids():
            return True
        self._listings.rest_after(clock.monotonic() - began)
        return False

    def _leave_out_failed(self, shard_ids: set[int]) -> set[int]:
        return {shard_id for shard_id in shard_ids if not self.peek(shard_id).files.has_failed}
