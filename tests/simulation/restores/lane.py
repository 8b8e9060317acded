"""`Restores`: etcd is saved, the cluster changes, etcd is lost, and the operator gives one command."""

import itertools
import threading
import time
from contextlib import ExitStack

from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.durations import HOUR
from tests.points_campaign.clients import Outcome
from tests.simulation.clients import Client
from tests.simulation.listings import GROUP_DURATION
from tests.simulation.restores.operator import RestoringOperator
from tests.simulation.scene import Scene, wait_briefly
from tests.simulation.world.threads import spawn

_OWN_AGES = (3, 4, 5)
"""In days. No other writer uses these groups, so the lane can delete them."""
_FIRST_VALUE = 700_000


class Restores:
    """``let_join`` starts a further node, if one is left."""

    def __init__(self, tools, let_join, seconds):
        self._tools, self._let_join, self._seconds = tools, let_join, seconds
        self._stage, self._cluster, self._checker = tools.stage, tools.cluster, tools.stage.checker
        self._etcd = self._cluster.etcd
        self.operator = RestoringOperator(self._stage, self._cluster)
        self._values = itertools.count(_FIRST_VALUE)
        self._own_days = [time.time_ns() // GROUP_DURATION - age for age in _OWN_AGES]
        self._outages = []
        self._is_unsettled = threading.Event()
        """From a loss until all reads succeed."""

    def play(self, dice):
        """After the last restore, it leaves the cluster as it is."""
        end = time.monotonic() + self._seconds
        spawn("readers", self._keep_reading, dice)
        self._play_round(dice, may_join=True)
        while time.monotonic() < end and wait_briefly(lambda: not self.find_failing_reads()):
            if dice.random() < 0.7:
                self.operator.release()
            self._play_round(dice, may_join=False)
        for outage in self._outages:
            outage.join()

    def _play_round(self, dice, may_join):
        self._write_own_group(dice, self._own_days[0])
        with ExitStack() as until_loss:
            self._change(dice, until_loss, dice.choice((0, 0, 1)))
            snapshot, backup = self._etcd.take_snapshot(), self.operator.back_up()
            self._stage.note(f"etcd is saved at generation {backup.header.generation}")
            if dice.random() < 0.3:
                until_loss.close()
            if may_join and dice.random() < 0.7:
                self._let_join()
            self._change(dice, until_loss, dice.randint(2, 5))
            self._begin_outages(dice)
            if dice.random() < 0.1:
                self._move_to_new_etcd(dice)
            else:
                self._lose_and_restore(dice, snapshot, backup)
        if dice.random() < 0.3:
            self._restore_again(dice, snapshot, backup)

    # --- Reads

    def _keep_reading(self, dice):
        while self._is_unsettled.wait():
            client, day = Client(dice.choice(self._stage.nodes)), dice.choice(self._checker.list_days())
            spawn("reader", self._checker.check_day, client, day)
            time.sleep(dice.choice((0.02, 0.1, 0.5)))

    def find_failing_reads(self):
        """Returns a text for the first one that must succeed in the end."""
        for node, day in itertools.product(self._stage.nodes, self._checker.list_readable_days()):
            answer = self._checker.check_day(Client(node), day)
            if answer.outcome is not Outcome.OK:
                time.sleep(0.5)
                return [f"{node.name} cannot read day {day}: {answer.text or answer.outcome}"]
        self._is_unsettled.clear()
        return []

    # --- What the restore will lose

    def _change(self, dice, until_loss, count):
        steps = (*2 * [self._move, self._mark, self._delete_group], self._create_group, self._delete_points)
        for step in dice.choices(steps, k=count):
            shards = [shard for shard in self._cluster.list_shards() if self._checker.list_required(shard.id)]
            shard = dice.choice(shards)
            if copies := self._cluster.list_copies(shard.id, shard.serving_owners()):
                step(Scene(self._tools, dice.choice(copies), None, until_loss, dice), dice)
        time.sleep(dice.choice((0, 0.3, 4)))  # A short grace period ends meanwhile.

    def _move(self, scene, dice):
        if self._cluster.snapshot.is_held:
            return
        scene.move()
        time.sleep(0.2)
        if dice.random() < 0.8:
            scene.await_move()
        scene.write()

    def _mark(self, scene, dice):
        if dice.random() < 0.85:
            scene.hold_catch_ups()
        scene.fail_write()
        scene.write()

    def _delete_points(self, scene, dice):
        scene.write_deletable()
        if dice.random() < 0.5:
            self._mark(scene, dice)
        scene.delete()

    def _create_group(self, _scene, dice):
        self._write_own_group(dice, dice.choice(self._own_days))

    def _delete_group(self, _scene, dice):
        if groups := [
            each for each in self._cluster.snapshot.groups() if each.start // GROUP_DURATION in self._own_days
        ]:
            group = dice.choice(groups)
            self.operator.delete_group(group)
            if self._stage.nodes[0].grace < DEFAULT_GRACE_SECONDS and not self._cluster.snapshot.is_held:
                self.operator.prune_groups()
                copies = [copy for shard in group.shards for copy in self._cluster.list_copies(shard.id) if copy.rows]
                enough = dice.choice((any, all, all))
                wait_briefly(lambda: enough(not copy.rows for copy in copies))
            if dice.random() < 0.3:
                time.sleep(1)
                self._write_own_group(dice, group.start // GROUP_DURATION)

    def _write_own_group(self, dice, day):
        values = itertools.islice(self._values, 6)
        points = [f"own,host=h{value % 6} n={value}i {day * GROUP_DURATION + 2 * HOUR + value}" for value in values]
        if self._checker.send(Client(dice.choice(self._stage.nodes)), points):
            self._checker.expect(points)

    # --- The loss

    def _begin_outages(self, dice):
        """They begin before the loss or soon after it, and many outlast the restore."""
        nodes = self._stage.nodes
        delays = dice.choice(((0,), (0,), (0, 1, 2, 4)))
        for node in dice.sample(nodes, dice.choice((0, 0, 1, 1, 2, len(nodes)))):
            self._outages.append(spawn("outage", self._keep_down, node, dice.choice(delays) * dice.random(), dice))
        time.sleep(dice.choice((0.01, 0.5)))

    def _keep_down(self, node, delay, dice):
        time.sleep(delay)
        with self._stage.busy[node]:
            self._stage.count("crash", f"{node.name} {self._tools.faults.end_process(node, dice)}")
            time.sleep(dice.choice((1, 4, 10)) * dice.uniform(0.3, 1))
            self._stage.note(f"{node.name} starts")
            node.start()

    def _lose(self, dice, snapshot=None):
        """Returns etcd's last state."""
        with self._etcd.stopped():
            last = self._etcd.snapshot
            returns = "with its snapshot" if snapshot else "empty"
            self._stage.count("etcd", f"it is lost at generation {last.generation}, and returns {returns}")
            self._begin_to_watch()
            self._etcd.lose(snapshot)
            time.sleep(dice.choice((0.1, 1)))
        time.sleep(dice.choice((0, 1, 3)))
        return last

    def _begin_to_watch(self):
        self._checker.epoch_without_loss = None
        self._is_unsettled.set()

    def _lose_and_restore(self, dice, snapshot, backup):
        match dice.choice(("recover", *2 * ("accept-restore", "restore"))):
            case "recover":
                last = self._lose(dice, snapshot if dice.random() < 0.4 else None)
                state = self.operator.recover(with_cache_files=dice.random() < 0.5)
                if state and state.snapshot.generation_record == last.generation_record:
                    self._expect_no_transfer(last)
            case "accept-restore":
                self._lose(dice, snapshot)
                self.operator.accept_restore()
            case "restore":
                self._lose(dice)
                self.operator.restore(backup)

    def _move_to_new_etcd(self, dice):
        self.operator.set_read_only(True)
        backup = self.operator.back_up()
        last = self._lose(dice)
        self.operator.restore(backup, is_move=dice.random() < 0.7)  # Only an etcd that still answers shows that.
        self._expect_no_transfer(last)
        self.operator.set_read_only(False)

    def _expect_no_transfer(self, last):
        """An earlier restore may have left work to do."""
        owners = [owner for group in last.groups() for shard in group.shards for owner in shard.owners]
        if not (list_awaited_nodes(last) or last.is_held or any(owner.holders for owner in owners)):
            self._stage.note("the restore has lost no change")
            self._checker.figures["complete restores"] += 1
            self._checker.epoch_without_loss = self._cluster.snapshot.position.epoch

    def _restore_again(self, dice, snapshot, backup):
        """The nodes may be anywhere in their work on the first restore."""
        time.sleep(dice.choice((0.3, 2, 6)) * dice.random())
        with ExitStack() as until_loss:
            self._change(dice, until_loss, dice.choice((0, 0, 1)))
            incident_files = [
                path for node in self._stage.nodes for path in sorted(node.data_dir.glob("incident-*.cache"))
            ]
            if incident_files and dice.random() < 0.5:
                self._begin_to_watch()
                self.operator.take_back(dice.choice(incident_files))
            else:
                self._lose_and_restore(dice, snapshot, backup)
