"""The lane ``race``: one shard gets many requests while its owners change and a part of the work is held up."""

import time
from contextlib import ExitStack

from tests.simulation.world.network import LinkFault
from tests.simulation.world.threads import spawn


class Races:
    def __init__(self, stage, cluster, aim, load, operator):
        self._stage, self._cluster, self._etcd = stage, cluster, cluster.etcd
        self._aim, self._load, self._operator = aim, load, operator

    def cause(self, dice):
        copy, seconds = self._aim(dice), dice.choice((0.1, 0.5, 1.5))
        self._stage.count("race", f"around {copy}, for {seconds:g} s")
        holds = (self._hold_storage, self._hold_storage, self._hold_cache, self._hold_commits, self._hold_link)
        changes = dice.choices((self._fail_write, self._fail_write, self._operator.move), k=dice.randint(1, 2))
        requests = dice.choices((self._load.write_to, self._load.read_from), weights=(4, 1), k=dice.randint(3, 7))
        with ExitStack() as held:
            for hold in dice.sample(holds, dice.randint(1, 3)):
                held.enter_context(hold(copy, dice))
            steps = dice.sample(changes + requests, len(changes + requests))
            for step in steps:
                spawn("race", step, copy, dice)
                time.sleep(dice.choice((0, 4 * dice.random())) * seconds / len(steps))

    def _fail_write(self, copy, dice):
        """An error gets an owner marked at once, where silence takes seconds."""
        owners = self._cluster.snapshot.shard(copy.shard_id).owners
        victim = self._cluster.nodes[dice.choice(owners).node_id]
        self._stage.note(f"the next write to {victim.copy(copy.shard_id)} fails")
        victim.disk.failing_merges.add(copy.shard_id)
        self._load.write_to(copy, dice)
        victim.disk.failing_merges.discard(copy.shard_id)

    def _hold_storage(self, copy, dice):
        self._stage.note(f"the storage of {copy} is held up")
        return copy.node.disk.delaying(copy.shard_id, dice.choice((0.05, 0.3, 1)))

    def _hold_cache(self, _copy, dice):
        node = dice.choice(self._stage.nodes)
        self._stage.note(f"the cache of {node.name} is held up")
        return self._etcd.holding_events([node])

    def _hold_commits(self, _copy, dice):
        return self._delay(dice.choice(self._stage.nodes), self._etcd.machine)

    def _hold_link(self, _copy, dice):
        return self._delay(*dice.sample(self._stage.nodes, 2))

    def _delay(self, sender, receiver):
        self._stage.note(f"messages from {sender.name} to {receiver.name} are held up")
        return self._etcd.network.suffering(LinkFault(delay=1.5), [(sender, receiver)])
