"""The lane ``last-copy``: a shard loses its serving owners, while other nodes have its points. It checks nothing."""

import time
from contextlib import ExitStack
from functools import partial

from etcdmeta.commands.shard import AssignOwner, FailOwner, RemoveOwner, SetOwnerStatus
from etcdmeta.model.states import OwnerStatus
from tests.points_campaign.moves import as_operator
from tests.simulation import damage
from tests.simulation.breakpoints import Hold
from tests.simulation.clients import Client
from tests.simulation.scene import Scene, wait_briefly
from tests.simulation.world.threads import spawn

_HARMS = (
    *2 * [damage.lose_shard, damage.make_unreadable],
    damage.empty_shard,
    damage.change_value,
    damage.cut_tombstones,
    damage.lose_tombstones,
)
"""Each leaves a trace, so a node notices it without a verification."""
_REASON = "the operator gives it up"


def lose_last_copy(tools, dice):
    cluster, checker = tools.cluster, tools.stage.checker
    moving = cluster.find_moving_shards()
    shards = [each for each in cluster.list_shards() if each.intact_owners() and each.id not in moving]
    if shards := [each for each in shards if len(checker.list_required(each.id)) > 5]:
        shard = dice.choice(shards)
        copy = dice.choice(cluster.list_copies(shard.id, shard.intact_owners()))
        with ExitStack() as until_end:
            _LossScene(tools, copy, None, until_end, dice).play()
        wait_briefly(lambda: cluster.snapshot.shard(shard.id).intact_owners())


class _LossScene(Scene):
    def play(self):
        dice = self._dice
        lose = dice.choice((self._damage_serving_owners, self._force_owner, self._assign_owner))
        with ExitStack() as until_loss:
            until_loss.enter_context(self._holding("begin catch-up"))
            self._spread_points()
            if dice.random() < 0.3:
                self._stop_holder()
            end_of_pull = Hold("end pull", self._all, count=int(dice.random() < 0.3))
            self._keep(self._tools.breakpoints.holding(end_of_pull))
            if self._tools.cluster.were_clocks_right:
                lose()
            else:
                self._write_before_pull(lose)
        self._tools.operator.shards_to_repair.add(self._copy.shard_id)
        for step in dice.choices((self.begin_read, self.begin_read, self.begin_write, self._begin_deletion), k=3):
            step()
        if wait_briefly(lambda: end_of_pull.node or not end_of_pull.count) and end_of_pull.node:
            self._damage_serving_owners()
            self.pause()

    def _holding(self, name):
        return self._tools.breakpoints.holding(Hold(name, self._all, count=float("inf")))

    def _write_before_pull(self, lose):
        """The new owner lacks the shard's greatest version, and so does a node that has not written lately."""
        with self._holding("greatest version"):
            lose()
            for node in self._tools.stage.nodes:
                write = partial(self._tools.load.write_beside, self._copy, self._dice, Client(node), min_copies=1)
                spawn("writer", write).join(0.3)

    def _begin_deletion(self):
        spawn("deletion", self.delete).join(0.3)

    # --- Before the loss

    def _spread_points(self):
        """Former, marked and failed owners keep different rows and tombstones."""
        dice = self._dice
        self.write_deletable()
        if dice.random() < 0.5:
            self.move()
            time.sleep(0.2)
            self.await_move()
        for step in dice.sample((self._mark_owner, self._mark_owner, self._fail_owner, self.delete), 2):
            step()
            self.write()
        leftovers = [copy for copy in self._all if copy.rows and not self._shard.owner(copy.node.id)]
        if leftovers and dice.random() < 0.2:
            self._inflict(damage.make_unreadable, leftovers[:1])

    def _list_serving(self):
        return self._tools.cluster.list_copies(self._copy.shard_id, self._shard.serving_owners())

    def _mark_owner(self):
        self._tools.faults.fail_write(self._dice.choice(self._list_serving()), self._dice)

    def _fail_owner(self):
        self._execute(FailOwner, self._dice.choice(self._list_serving()).node.id, reason=_REASON)

    def _stop_holder(self):
        serving = self._list_serving()
        if holders := [copy for copy in self._all if copy.rows and copy not in serving]:
            spawn("stop", self._keep_down, self._dice.choice(holders).node).join(0.3)

    def _keep_down(self, node):
        """It lasts long enough for a repair from an owner that is in doubt."""
        with self._tools.stage.holding(node):
            self._tools.stage.count("crash", f"{node.name} {self._tools.faults.end_process(node, self._dice)}")
            time.sleep(node.ttl + self._dice.uniform(1, 5))
            node.start()

    # --- The losses

    def _damage_serving_owners(self):
        """`Operator` accepts the loss."""
        losses = self._shard.data_losses
        for copy in self._list_serving():
            with self._tools.stage.holding(copy.node):
                self._inflict(self._dice.choice([each for each in _HARMS if each in damage.list_harms(copy)]), [copy])
                self._tools.damage.report(copy)
        self.begin_read()
        wait_briefly(lambda: self._shard.data_losses != losses)

    def _force_owner(self):
        """It prefers an owner that had failed before, and so lacks points."""
        owners = [owner for owner in self._shard.owners if not owner.serves] or self._shard.owners
        node_id = self._dice.choice(owners).node_id
        self._fail_all_owners()
        self._insist(
            lambda: self._execute(SetOwnerStatus, node_id, status=OwnerStatus.ACTIVE, force=True, reason=_REASON),
            until=lambda: self._shard.serving_owners() or not self._shard.owner(node_id),
        )
        if not self._shard.serving_owners():
            self._force_owner()

    def _assign_owner(self):
        self._fail_all_owners()
        self._insist(lambda: self._execute(RemoveOwner, self._shard.owners[0].node_id), lambda: not self._shard.owners)
        time.sleep(self._dice.choice((0, 2, 4)))  # A short grace period ends meanwhile.
        empty = [copy for copy in self._all if not copy.rows]
        self._insist(
            lambda: self._execute(AssignOwner, self._dice.choice(3 * empty + self._all).node.id),
            until=lambda: self._shard.owners,
        )

    def _fail_all_owners(self):
        def list_unfailed():
            return [owner.node_id for owner in self._shard.owners if owner.in_write_set]

        self._tools.stage.checker.losses.allow_replacement(self._copy.shard_id)
        self._tools.stage.count("last copy", f"the operator fails all owners of shard {self._copy.shard_id}")
        self._insist(
            lambda: self._execute(FailOwner, list_unfailed()[0], force=True, reason=_REASON),
            until=lambda: not list_unfailed(),
        )

    def _execute(self, command, node_id, **fields):
        with as_operator(self._tools.stage):
            result = self._tools.stage.store.execute(command(shard_id=self._copy.shard_id, node_id=node_id, **fields))
            self._tools.stage.note(result.summary)

    def _insist(self, step, until):
        def is_done():
            if not until():
                step()
            return until()

        self._tools.stage.wait_until(is_done, f"the operator cannot replace the owners of shard {self._copy.shard_id}")
