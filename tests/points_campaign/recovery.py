"""Waits until a damaged copy of a shard has healed."""

import sqlite3
import time
from contextlib import suppress

from etcdmeta.admin import leftover_files, prepare_file_deletion, verify_shards
from etcdmeta.demo.shard_files import UNREADABLE, find_shard, is_sqlite, open_sqlite
from etcdmeta.errors import Refused, ShardDamaged
from etcdmeta.node.times import NodeTimes
from tests.damage import shard_faults
from tests.points_campaign.clients import NodeClient
from tests.points_campaign.stage import Finding
from tests.points_campaign.tombstone_files import read_tombstones

_LONGEST_WAIT_FOR_NOTICE = 8.0
LOCK_SECONDS = 0.5
_VERIFY_PATIENCE_SECONDS = NodeTimes().settle + 5.0
"""A node that has found a difference reports no progress while it waits for the writes that are on their way."""


class Recovery:
    """Follows one injury to its end, and does what an operator is told to do."""

    def __init__(self, stage, injury, victim, keeper, dice):
        self._stage, self._injury, self._victim, self._keeper, self._dice = stage, injury, victim, keeper, dice
        self._shard_id = injury.shard_id
        self._name = f"shard {injury.shard_id} on node {victim.id}"
        self._began = time.monotonic()
        self._revision = stage.store.latest().revision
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
            if self._has_stepped_back_unseen():
                self._has_stepped_back = True
                return True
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
        stage.wait_until(self._check_healed_files, f"the file of {self._name} is still locked")
        stage.wait_until(self._has_its_tombstones, f"{self._name} has healed, but lacks tombstones")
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

    def _has_stepped_back_unseen(self):
        """A copy can step back and heal while this thread waits for a read, or for its turn to kill the node."""
        store = self._stage.store
        reports = [each.result for each in store.history(commands=["report damage"]) if each.revision > self._revision]
        if self._injury.copy not in {(each["shard_id"], each["node_id"]) for each in reports}:
            return False
        owner = store.read_consistent().shard(self._shard_id).owner(self._victim.id)
        return owner is None or not (owner.damage and owner.serves)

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

    def _has_its_tombstones(self):
        lacking = self._injury.tombstones - read_tombstones(self._victim, self._shard_id)
        return not lacking or not has_files(self._victim, self._shard_id)

    def _check_healed_files(self):
        """False while they are locked. In a Parquet shard, no changed byte may be left."""
        path = find_shard(self._victim.shards, self._shard_id)
        if is_sqlite(path):
            return self._rebuild_if_unsound(path)
        try:
            if path.exists():
                shard_faults.read_checked_values(path)
        except (ShardDamaged, *UNREADABLE) as error:
            if path.exists():  # the shard may have moved away meanwhile
                raise Finding(f"{self._name} counts as intact, but {path} is damaged: {error}") from error
        return True

    def _rebuild_if_unsound(self, path):
        """False while the file is locked.

        A byte in SQLite's account of free space changes no row until some later write, when nothing would spare the
        keeper. VACUUM ends that. It keeps the rows as they are, so it hides nothing from the checker.
        """
        try:
            with open_sqlite(path, LOCK_SECONDS) as connection:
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


def has_files(node, shard_id):
    """Those that were set aside count, too."""
    return find_shard(node.shards, shard_id).exists() or any(node.shards.glob(f"{shard_id}.*"))
