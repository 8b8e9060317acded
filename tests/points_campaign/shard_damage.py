"""Damages a copy of a shard while another one is intact, and waits until it has healed."""

import sqlite3
import time
from contextlib import ExitStack, suppress

from etcdmeta.admin import leftover_files, prepare_file_deletion, verify_shards
from etcdmeta.demo.shard_files import open_sqlite, read_shard_file
from etcdmeta.errors import Refused
from etcdmeta.model.states import OwnerStatus
from tests.damage import faults
from tests.points_campaign.clients import NodeClient
from tests.points_campaign.foreign_block import FOREIGN_BLOCK, insert_foreign_block
from tests.points_campaign.injuries import Injury
from tests.points_campaign.stage import ETCD_IS_AWAY, Finding, end_process

_CALM_SECONDS = 2.0
"""The keeper is spared so long before the fault, so that no router still waits for it."""
_LONGEST_WAIT_FOR_NOTICE = 8.0
_LOCK_SECONDS = 0.5
_VERIFY_PATIENCE_SECONDS = 10.0
_MIN_TEXT_BYTES = 4
"""A shorter text can occur by chance outside the rows."""
_MAX_TEXT_BYTES = 100
"""The rest of a wide value is in another block."""


class ShardDamage:
    """``keepers``: the nodes that can be spared, because they do not reach etcd through another one."""

    def __init__(self, stage, deck, keepers):
        self._stage, self._deck, self._keepers = stage, deck, keepers
        self._older = {}
        """An earlier content for each path."""
        self._remembered_at = {}

    def cause(self, dice, among=None):
        """Does nothing if no copy may be damaged now. ``among``: only these pairs of a shard's and a node's id."""
        stage, cell = self._stage, self._deck.top()
        with stage.storage, ExitStack() as sparing:
            keeper = dice.choice(self.find_keepers(among) or self._keepers)
            self._remember_files(dice)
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

    def _remember_files(self, dice):
        for path in (path for node in self._stage.nodes for path in sorted(node.shards.glob("*.sqlite"))):
            if path not in self._older or dice.random() < 0.3:
                with suppress(sqlite3.Error), open_sqlite(path, _LOCK_SECONDS) as connection:
                    self._older[path] = connection.serialize()
                    self._remembered_at[path] = time.time()

    def _has_older_version(self, path):
        with suppress(FileNotFoundError):
            return path in self._older and path.stat().st_mtime > self._remembered_at[path]
        return False

    def _damage_a_copy(self, cell, keeper, among, dice):
        stage = self._stage
        choices = self._list_victims(cell, keeper, among)
        if not choices:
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
            if _file(node, shard.id).exists()
            if cell.fault != faults.OLDER_VERSION or self._has_older_version(_file(node, shard.id))
        ]

    def _inflict(self, cell, shard_id, victim, keeper, dice):
        """None unless the keeper still serves, and has all that the victim has."""
        stage, path = self._stage, _file(victim, shard_id)
        with stage.checker.files_lock, suppress(sqlite3.OperationalError, *ETCD_IS_AWAY):
            snapshot = stage.store.read_consistent()
            shard, group = snapshot.shard(shard_id), snapshot.group_of_shard(shard_id)
            if keeper.id not in (owner.node_id for owner in shard.intact_owners(snapshot)) or not shard.owner(
                victim.id
            ):
                return None
            points = read_shard_file(path, _LOCK_SECONDS)
            if not points or not points <= read_shard_file(_file(keeper, shard_id), _LOCK_SECONDS):
                return None
            hits_a_row = cell.fault == "changed byte" and dice.random() < 0.6
            # A byte outside the rows can be the number of rows in a page, or a pointer to one.
            may_lack_rows = cell.fault in (faults.OLDER_VERSION, "changed byte") and not hits_a_row
            injury = Injury(group, shard_id, victim.id, keeper.id, may_lack_rows)
            stage.checker.injuries.append(injury)
            if hits_a_row:
                done = faults.change_byte(path, dice, within=_choose_text(points, dice))
            elif cell.fault == "changed byte":
                used = [offset for offset, byte in enumerate(path.read_bytes()) if byte]  # most zeros are free space
                done = faults.change_byte_at(path, dice.choice(used), dice)
            elif cell.fault == FOREIGN_BLOCK:
                done = insert_foreign_block(path, points, dice)
            else:
                done = faults.inflict(cell.fault, path, dice, self._older.get(path))
            stage.count_cell(cell, victim, f"{done}; {_describe_owners(shard)}; node {keeper.id} is spared")
            if _is_moving(shard):
                stage.counts["damage during a copy or move"] += 1
            return injury
        return None


class Recovery:
    """Follows one injury to its end, and does what an operator is told to do."""

    def __init__(self, stage, injury, victim, keeper, dice):
        self._stage, self._injury, self._victim, self._keeper, self._dice = stage, injury, victim, keeper, dice
        self._shard_id = injury.shard_id
        self._name = f"shard {injury.shard_id} on node {victim.id}"
        self._began = time.monotonic()
        self._has_stepped_back = self._is_verified = False
        self._wants_kill = dice.random() < 0.4

    def wait_until_noticed_or_verified(self):
        """Writes, reads and copies get some time to find the damage. After that, `shard verify` must."""
        stage = self._stage
        if self._dice.random() < 0.5:
            stage.checker.check_read(NodeClient(self._victim))
        verify_at = time.monotonic() + self._dice.uniform(0, _LONGEST_WAIT_FOR_NOTICE)

        def is_safe():
            self._act()
            if self._has_stepped_back or time.monotonic() < verify_at:
                return self._has_stepped_back
            if self._dice.random() < 0.75:  # a verification would hide that the node answers from its damaged copy
                stage.checker.check_read(NodeClient(self._victim))
            return self._verify()

        stage.wait_until(is_safe, f"the damage of {self._name} is neither noticed nor verified away")

    def wait_until_healed(self):
        """Ends the injury. From then on, the checker expects exactly the written points in this copy again."""
        stage = self._stage
        stage.wait_until(self._has_healed, f"{self._name} has not healed")
        if self._injury.may_lack_rows and not self._is_verified:
            stage.wait_until(self._verify, f"shard {self._shard_id} is not verified")
        stage.wait_until(self._rebuild_if_unsound, f"the file of {self._name} is still locked")
        self._injury.end()
        outcome = "healed after stepping back" if self._has_stepped_back else "healed or harmless after a verification"
        stage.count(outcome, f"{self._name}, {time.monotonic() - self._began:.1f} s after the fault")

    def _act(self):
        owner = self._stage.store.latest().shard(self._shard_id).owner(self._victim.id)
        if owner is None:
            self._discard_damaged_leftovers()
        elif owner.damage and owner.serves:
            self._stage.accept_damage_of_last_copies(before=self._expect_missing_rows)
        elif owner.damage:
            self._has_stepped_back = True
        if self._wants_kill and self._is_removing_damage():
            self._kill_in_healing()

    def _is_removing_damage(self):
        """The marker of files that were set aside may be that of an earlier healing. Then the kill comes earlier."""
        is_discarding = self._has_stepped_back and self._has_marker("gate.damaged") and self._has_marker("gate.aside")
        return is_discarding or self._has_marker("gate.salvage")

    def _expect_missing_rows(self):
        self._injury.may_lack_rows, self._is_verified = True, False

    def _has_marker(self, folder):
        return (self._victim.shards / folder / str(self._shard_id)).exists()

    def _kill_in_healing(self):
        victim = self._victim
        time.sleep(self._dice.uniform(0, 0.5))
        with self._stage.holding(victim):
            victim.kill()
            self._wants_kill = False
            self._stage.count(self._name_kill(), self._name)
            victim.start()

    def _name_kill(self):
        if self._has_marker("gate.salvage"):
            return "kill -9 in a salvage"
        return "kill -9 in a discard" if self._is_removing_damage() else "kill -9"

    def _discard_damaged_leftovers(self):
        """A former owner keeps files that it cannot hand over completely, and the screens offer to discard them."""
        store, node_id = self._stage.store, self._victim.id
        listed = (item for item in leftover_files(store)[node_id] or () if self._shard_id in item.shards)
        if self._has_marker("gate.damaged") and any(item.problem and not item.discarded for item in listed):
            with suppress(Refused):  # it is an owner again
                prepare_file_deletion(store, node_id, shards=[self._shard_id], discard=True).run()
                self._stage.count("damaged leftovers discarded by the operator", self._name)

    def _verify(self):
        # A keeper that has just left is not asked until it has listed its leftovers, so its hand-over comes first.
        if self._has_leftovers(self._keeper):
            return False
        result = verify_shards(self._stage.store, [self._shard_id], patience=_VERIFY_PATIENCE_SECONDS)
        self._is_verified = result.is_complete and not self._has_leftovers(self._keeper)
        if result.sent_rows:
            self._stage.count("verification that sent rows", f"shard {self._shard_id}: {result.describe()}")
        if not self._is_verified:
            time.sleep(0.3)
        return self._is_verified

    def _has_leftovers(self, node):
        is_owner = self._stage.store.read_consistent().shard(self._shard_id).owner(node.id) is not None
        return not is_owner and has_files(node, self._shard_id)

    def _has_healed(self):
        self._act()
        if self._has_marker("gate.damaged") or self._has_marker("gate.salvage"):
            return False
        owner = self._stage.store.read_consistent().shard(self._shard_id).owner(self._victim.id)
        return not has_files(self._victim, self._shard_id) if owner is None else owner.has_intact_copy

    def _rebuild_if_unsound(self):
        """False while the file is locked.

        A byte in SQLite's account of free space changes no row until some later write, when nothing would spare the
        keeper. VACUUM ends that. It keeps the rows as they are, so it hides nothing from the checker.
        """
        path = _file(self._victim, self._shard_id)
        try:
            with open_sqlite(path, _LOCK_SECONDS) as connection:
                [(verdict,), *_] = connection.execute("PRAGMA integrity_check").fetchall()
                if verdict != "ok":
                    connection.execute("VACUUM")
                    self._stage.count("fault outside the rows removed by VACUUM", f"{self._name}: {verdict!r}")
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY:
                return False
            if has_files(self._victim, self._shard_id):
                raise Finding(f"{self._name} counts as intact, but SQLite cannot read {path}: {error}") from error
        return True


def _file(node, shard_id):
    return node.shards / f"{shard_id}.sqlite"


def has_files(node, shard_id):
    """Those that were set aside count, too."""
    return any(node.shards.glob(f"{shard_id}.*"))


def _is_moving(shard):
    return any(owner.status in (OwnerStatus.COPYING, OwnerStatus.LEAVING) for owner in shard.owners)


def _describe_owners(shard):
    return ", ".join(f"n{owner.node_id} {owner.status}" for owner in shard.owners)


def _choose_text(points, dice):
    """The series or the value of one of the points, as the file has it."""
    series, field, _ = dice.choice(sorted(points)).split(" ")
    _, _, value = field.partition("=")
    return dice.choice([text for text in (series, value) if len(text) >= _MIN_TEXT_BYTES]).encode()[:_MAX_TEXT_BYTES]
