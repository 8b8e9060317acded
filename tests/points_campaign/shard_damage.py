"""Damages a copy of a shard while another one is intact, and waits until it has healed."""

import sqlite3
import time
from contextlib import ExitStack, suppress

from etcdmeta.demo.shard_files import UNREADABLE, find_shard, find_shard_paths, is_sqlite, read_shard_file
from etcdmeta.model.states import OwnerStatus
from tests.damage import faults, shard_faults
from tests.points_campaign.foreign_block import FOREIGN_BLOCK, insert_foreign_block
from tests.points_campaign.injuries import Injury
from tests.points_campaign.recovery import LOCK_SECONDS, Recovery
from tests.points_campaign.stage import ETCD_IS_AWAY, end_process
from tests.points_campaign.tombstone_files import TOMBSTONES, find_tombstone_file, read_tombstones

_CALM_SECONDS = 2.0
"""The keeper is spared so long before the fault, so that no router still waits for it."""
_MIN_TEXT_BYTES = 4
"""A shorter text can occur by chance outside the rows."""
_MAX_TEXT_BYTES = 100
"""The rest of a wide value is in another block."""


class ShardDamage:
    """``keepers``: the nodes that can be spared, because they do not reach etcd through another one."""

    def __init__(self, stage, deck, keepers):
        self._stage, self._deck, self._keepers = stage, deck, keepers
        self._older = {}
        """An earlier image for the path of each shard, or the earlier content of its file of tombstones."""
        self._remembered_at = {}

    def cause(self, dice, among=None):
        """Does nothing if no copy may be damaged now. ``among``: only these pairs of a shard's and a node's id."""
        stage, cell = self._stage, self._deck.top()
        with stage.storage, ExitStack() as sparing:
            keeper = dice.choice(self.find_keepers(among) or self._keepers)
            self._remember_files(cell, dice)
            sparing.enter_context(stage.sparing(keeper))
            if stage.stopping.wait(_CALM_SECONDS):
                return
            began = time.time()
            recovery = self._damage_a_copy(cell, keeper, among, dice)
            if recovery is not None:
                self._deck.discard()
                with stage.availability.fault("damaged shard", since=began):
                    recovery.wait_until_noticed_or_verified()
                    sparing.close()
                    recovery.wait_until_healed()

    def find_keepers(self, among):
        """Those that allow the next damage now."""
        return [keeper for keeper in self._keepers if self._list_victims(self._deck.top(), keeper, among)]

    def _remember_files(self, cell, dice):
        copies = [(node, shard_id) for node in self._stage.nodes for shard_id in find_shard_paths(node.shards)]
        for node, shard_id in copies:
            path = _find_target(cell.file, node, shard_id)
            if path not in self._older or dice.random() < 0.3:
                with suppress(*UNREADABLE):
                    self._older[path] = _take_image(cell.file, path)
                    self._remembered_at[path] = time.time()

    def _has_older_version(self, path):
        with suppress(FileNotFoundError):
            return bool(self._older.get(path)) and path.stat().st_mtime > self._remembered_at[path]
        return False

    def _damage_a_copy(self, cell, keeper, among, dice):
        stage = self._stage
        choices = self._list_victims(cell, keeper, among)
        if not choices:
            self._deck.postpone()
            return None
        moving = [(shard, node) for shard, node in choices if _is_moving(shard)]
        shard, victim = dice.choice(moving or choices)
        with stage.holding(victim):
            if not cell.is_running:
                end_process(victim, dice)
            try:
                injury = self._inflict(cell, shard.id, victim, keeper, dice)
            finally:
                if not cell.is_running:
                    victim.start()
        return None if injury is None else Recovery(stage, injury, victim, keeper, dice)

    def _list_victims(self, cell, keeper, among):
        """Pairs of a shard and a node. An owner of any status will do, also the target of a copy."""
        snapshot = self._stage.store.latest()
        return [
            (shard, node)
            for _, shard, kept in snapshot.shards_of(keeper.id)
            for node in self._stage.nodes
            if kept.has_intact_copy and node is not keeper and shard.owner(node.id) is not None
            if among is None or (shard.id, node.id) in among
            if _has_file(_find_target(cell.file, node, shard.id), cell.file)
            if cell.fault != faults.OLDER_VERSION or self._has_older_version(_find_target(cell.file, node, shard.id))
        ]

    def _inflict(self, cell, shard_id, victim, keeper, dice):
        """None unless the keeper still serves, and has all that the victim has."""
        stage, path = self._stage, _find_target(cell.file, victim, shard_id)
        if not _has_file(path, cell.file):
            return None
        # A compaction may delete the chosen file just before the fault.
        with stage.checker.files_lock, suppress(sqlite3.OperationalError, FileNotFoundError, *ETCD_IS_AWAY):
            snapshot = stage.store.read_consistent()
            shard, group = snapshot.shard(shard_id), snapshot.group_of_shard(shard_id)
            intact_ids = {owner.node_id for owner in shard.intact_owners(snapshot)}
            if keeper.id not in intact_ids or not shard.owner(victim.id):
                return None
            points = read_shard_file(find_shard(victim.shards, shard_id), LOCK_SECONDS)
            if not points or not points <= read_shard_file(find_shard(keeper.shards, shard_id), LOCK_SECONDS):
                return None
            is_byte_of_sqlite = (cell.file, cell.fault) == ("sqlite", "changed byte")
            # A byte outside the rows can be the number of rows in a page, or a pointer to one.
            may_miss_the_rows = is_byte_of_sqlite and dice.random() < 0.4
            may_lack_rows = may_miss_the_rows or shard_faults.leaves_no_trace(cell.file, cell.fault)
            tombstones = read_tombstones(victim, shard_id) & read_tombstones(keeper, shard_id)
            injury = Injury(group, shard_id, victim.id, keeper.id, may_lack_rows, tombstones)
            stage.checker.injuries.append(injury)
            try:
                done = self._change_files(cell, path, points, dice, may_miss_the_rows)
            except FileNotFoundError:
                injury.end()
                raise
            stage.count_cell(cell, victim, f"{done}; {_describe_owners(shard)}; node {keeper.id} is spared")
            if _is_moving(shard):
                stage.counts["damage during a copy or move"] += 1
            return injury
        return None

    def _change_files(self, cell, path, points, dice, may_miss_the_rows):
        """Returns what it did."""
        if cell.file == TOMBSTONES:
            return faults.inflict(cell.fault, path, dice, self._older.get(path))
        if may_miss_the_rows:
            used = [offset for offset, byte in enumerate(path.read_bytes()) if byte]  # most zeros are free space
            return faults.change_byte_at(path, dice.choice(used), dice)
        if (cell.file, cell.fault) == ("sqlite", "changed byte"):
            return faults.change_byte(path, dice, within=_choose_text(points, dice))
        if cell.fault == FOREIGN_BLOCK:
            return insert_foreign_block(cell.file, path, points, dice)
        return shard_faults.inflict(cell.file, cell.fault, path, dice, self._older.get(path))


def _find_target(file, node, shard_id):
    return find_tombstone_file(node, shard_id) if file == TOMBSTONES else find_shard(node.shards, shard_id)


def _take_image(file, path):
    return path.read_bytes() if file == TOMBSTONES else shard_faults.take_image(path, LOCK_SECONDS)


def _has_file(path, file):
    """Whether the target exists, and is of the kind that has this file of a `Cell`."""
    return path.exists() and is_sqlite(path) == (file == "sqlite")


def _is_moving(shard):
    return any(owner.status in (OwnerStatus.COPYING, OwnerStatus.LEAVING) for owner in shard.owners)


def _describe_owners(shard):
    return ", ".join(f"n{owner.node_id} {owner.status}" for owner in shard.owners)


def _choose_text(points, dice):
    """The series or the value of one of the points, as the file has it."""
    series, field, _ = dice.choice(sorted(points)).split(" ")
    _, _, value = field.partition("=")
    return dice.choice([text for text in (series, value) if len(text) >= _MIN_TEXT_BYTES]).encode()[:_MAX_TEXT_BYTES]
