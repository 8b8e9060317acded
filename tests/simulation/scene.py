"""`Scene`: the steps of which a race consists."""

import itertools
import math
import time
from functools import partial
from typing import Any, NamedTuple

from etcdmeta.model.durations import HOUR
from tests.points_campaign.checker import find_unsettled
from tests.simulation import damage
from tests.simulation.breakpoints import Hold
from tests.simulation.clients import Client
from tests.simulation.listings import Listing
from tests.simulation.small_deletions import WRITE_SECONDS
from tests.simulation.world.network import CUT
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.threads import spawn

_WAIT_SECONDS = 10.0
_TOGETHER_SECONDS = 0.0005


class Tools(NamedTuple):
    """The parts of the campaign that the steps use."""

    stage: Any
    cluster: Any
    breakpoints: Any
    load: Any
    deletions: Any
    faults: Any
    damage: Any
    operator: Any


def wait_briefly(condition):
    """Returns its last result. Other lanes may keep it from ever coming true."""
    deadline = scheduler.now + _WAIT_SECONDS
    while not (result := condition()) and scheduler.now < deadline:
        time.sleep(0.05)
    return result


class Scene:
    """Its steps concern one `Copy`, and the shard's other owners. What they hold up lasts until the race ends."""

    def __init__(self, tools, copy, hold, until_end, dice):
        self._tools, self._copy, self._hold, self._dice = tools, copy, hold, dice
        self._keep, self._at_end = until_end.enter_context, until_end.callback
        self._began = scheduler.now
        self._timeouts = (3 * 1.5**index for index in itertools.count())
        self._all = tools.cluster.list_copies(copy.shard_id)
        self._deletable = tools.deletions.make_own_selection(copy)

    @property
    def _shard(self):
        return self._tools.cluster.snapshot.shard(self._copy.shard_id)

    @property
    def _others(self):
        return [copy for copy in self._all if copy is not self._copy and self._shard.owner(copy.node.id)]

    def turn_to(self, node):
        self._copy = node.copy(self._copy.shard_id)

    def turn_to_source(self):
        self._copy = max(self._all, key=lambda copy: copy.export_token)

    # --- Waiting

    def pause(self):
        time.sleep(0.9)

    def await_return(self):
        wait_briefly(lambda: all(owner.serves for owner in self._shard.owners))

    def await_all(self):
        wait_briefly(lambda: not find_unsettled(self._tools.cluster.snapshot))

    def await_move(self):
        wait_briefly(lambda: self._copy.shard_id not in self._tools.cluster.find_moving_shards())

    def await_digests(self):
        time.sleep(3 * self._copy.node.times.quiet_window)

    def await_removal(self):
        wait_briefly(lambda: self._copy.removal_began_at > self._began)

    # --- Holding up

    def _hold_all(self, name, copies):
        self._keep(self._tools.breakpoints.holding(Hold(name, copies, count=math.inf)))

    def hold_catch_ups(self):
        self._hold_all("begin catch-up", self._all)

    def hold_cache(self):
        self._keep(self._tools.cluster.etcd.holding_events([self._copy.node]))

    def hold_plans(self):
        self._hold_all("advance move", self._all)

    def hold_merges(self):
        self._hold_all("merge", [self._copy])

    def hold_other_merges(self):
        self._hold_all("merge", self._others)

    def hold_other_reads(self):
        self._hold_all("read", self._others)

    # --- Writes and reads

    def _write(self, **options):
        self._tools.load.write_beside(self._copy, self._dice, **options)

    def write(self):
        self._write()

    def begin_write(self):
        spawn("writer", self._write).join(0.15)

    def hang_up(self):
        spawn("writer", lambda: self._write(hang_up_after=0.4)).join(0.15)

    def write_hastily(self):
        self._write(timeout=0.5)

    def write_together(self):
        """The first write keeps the others waiting, so they are batched as far as their options allow."""
        client, owners = Client(self._dice.choice(self._all).node), len(self._shard.owners)
        for min_copies in (1, 1, owners, None, 1, owners, owners):
            write = partial(self._write, client=client, min_copies=min_copies, timeout=0.5)
            spawn("writer", write).join(_TOGETHER_SECONDS)

    def begin_lone_write(self):
        """No other write has a similar timeout, so only the owners can batch this one."""
        spawn("writer", partial(self._write, timeout=next(self._timeouts))).join(0.05)

    def begin_leaving_write(self):
        spawn("writer", partial(self._write, timeout=next(self._timeouts), hang_up_after=0.1)).join(0.05)

    def read(self):
        self._tools.load.read_from(self._copy, self._dice, Client(self._copy.node))

    def begin_read(self):
        spawn("reader", self.read).join(0.3)

    def list_series(self):
        self._tools.stage.checker.check_listing(Client(self._copy.node), Listing())

    # --- Faults

    def fail_write(self):
        self._tools.faults.fail_write(self._copy, self._dice)

    def fail_other(self):
        for copy in self._others[:1]:
            self._tools.faults.fail_write(copy, self._dice)

    def fail_calls(self):
        self._keep(self._copy.node.disk.failing(self._copy.shard_id, share=1))

    def fail_other_calls(self):
        for copy in self._others:
            self._keep(copy.node.disk.failing(copy.shard_id, share=1))

    def compact(self):
        """All rows of a copy with whole files get into one."""
        self._copy.node.stored.file_numbers.pop(self._copy.shard_id, None)

    def fill_disk(self):
        self._copy.node.disk.is_full = True
        self._at_end(setattr, self._copy.node.disk, "is_full", False)

    def cut_off_etcd(self):
        """It lasts until the held command has run out of time."""
        etcd = self._tools.cluster.etcd
        with etcd.network.suffering(CUT, [(self._hold.node, etcd.machine)]):
            time.sleep(9)

    def write_past_silent_node(self):
        """The first write finds the node silent, so the same router leaves it out in the other shards."""
        node = self._copy.node
        client = Client(self._dice.choice([copy.node for copy in self._all if copy.node is not node]))
        with self._tools.faults.pausing(node):
            for shard_id in list(node.stored.rows):
                self._tools.load.write_beside(node.copy(shard_id), self._dice, client, timeout=3)

    def restart(self):
        node = self._copy.node
        with self._tools.stage.busy[node]:
            node.cut_power(loss=1)
            node.start()
            node.wait_until_ready()

    def restart_with_old_cache(self):
        self._tools.faults.restart_with_first_cache(self._copy.node, self._dice)

    def stop_others(self):
        for copy in self._others:
            spawn("stop", self._stop_for_a_while, copy.node).join(0.3)

    def _stop_for_a_while(self, node):
        with self._tools.stage.busy[node]:
            node.stop()
            time.sleep(3)
            node.start()

    # --- Damage

    def _inflict(self, harm, copies=None):
        for copy in [self._copy] if copies is None else copies:
            self._tools.damage.inflict(harm, copy, self._dice)

    def report_damage(self):
        self._tools.damage.report(self._copy)

    def lose_shard(self):
        self._inflict(damage.lose_shard)

    def empty_shard(self):
        self._inflict(damage.empty_shard)

    def lose_rows(self):
        self._inflict(damage.lose_rows)

    def undo_overwrite(self):
        self._inflict(damage.undo_overwrite)

    def lose_ends(self):
        self._inflict(damage.lose_ends)

    def others_lose_rows(self):
        self._inflict(damage.lose_rows, self._others)

    def make_unreadable(self):
        self._inflict(damage.make_unreadable)

    def damage_all_ends(self):
        self._inflict(damage.make_end_unreadable, self._tools.cluster.list_copies(self._shard.id, self._shard.owners))

    def change_value(self):
        self._inflict(damage.change_value)

    def cut_tombstones(self):
        self._inflict(damage.cut_tombstones)

    def lose_tombstones(self):
        self._inflict(damage.lose_tombstones)

    def return_erased_rows(self):
        self._inflict(damage.return_erased_rows)

    # --- The operator

    def move(self):
        self._tools.operator.move(self._copy, self._dice)

    def drain(self):
        self._tools.operator.drain_without_plan(self._copy.node)

    def verify(self):
        self._tools.operator.verify([self._copy.shard_id])

    def ask_to_stop(self):
        self._tools.operator.ask_to_stop_partner(self._copy, self._dice)

    # --- Deletions

    def write_deletable(self):
        self._tools.deletions.write_into(self._deletable, self._dice)

    def write_ahead(self):
        self._tools.deletions.write_into(self._deletable, self._dice, HOUR)

    def write_covered(self):
        self._tools.deletions.write_into(self._deletable, self._dice, -HOUR)

    def write_partly_covered(self):
        self._tools.load.write_partly_covered(self._dice)

    def write_covered_together(self):
        """Like `write_together`, with a covered write between the others."""
        client = Client(self._dice.choice(self._all).node)
        ordinary = partial(self._write, client=client, timeout=WRITE_SECONDS)
        covered = partial(self._tools.deletions.write_into, self._deletable, self._dice, -HOUR, client)
        for write in (ordinary, ordinary, covered, ordinary):
            spawn("writer", write).join(_TOGETHER_SECONDS)

    def begin_covered_write(self):
        spawn("writer", self.write_covered).join(0.05)

    def _delete(self, selection=None, **options):
        self._tools.deletions.delete_selected(selection or self._deletable, self._dice, **options)

    def delete(self):
        self._delete()

    def delete_part(self):
        self._delete(self._deletable._replace(hosts=("s0",)))

    def dry_run(self):
        self._delete(dry_run=True)

    def delete_everywhere(self):
        self._delete(min_copies=len(self._shard.owners), timeout=2)

    def delete_half(self):
        """The deletion gives up while the copy lacks its tombstone, and marks nobody."""
        with self._tools.breakpoints.holding(Hold("tombstone", [self._copy], count=math.inf)):
            self._delete(timeout=1.2)
            time.sleep(0.1)

    def prevent_all_erasures(self):
        for copy in self._all:
            self.prevent_erasure(copy)

    def prevent_owners_erasures(self):
        for copy in [self._copy, *self._others]:
            self.prevent_erasure(copy)

    def prevent_erasure(self, copy=None):
        disk = (copy or self._copy).node.disk
        disk.can_erase = False
        self._at_end(setattr, disk, "can_erase", True)
