"""The lane ``burst``: one shard gets many requests while its owners change and a part of the work is held up."""

import time
from contextlib import ExitStack

from tests.simulation.world.network import CUT, LinkFault
from tests.simulation.world.threads import spawn


class Bursts:
    def __init__(self, stage, cluster, aim):
        self._stage, self._cluster, self._etcd = stage, cluster, cluster.etcd
        self._aim = aim

    def cause(self, changes, requests, dice):
        """``changes`` and ``requests`` are functions that get a `Copy` and the dice."""
        copy, seconds = self._aim(dice), dice.choice((0.1, 0.5, 1.5, 1.5))
        self._stage.count("burst", f"around {copy}, for about {seconds:g} s")
        holds = (self._hold_storage, self._slow_storages, self._hold_cache, self._hold_commits, self._hold_links)
        steps = dice.choices(changes, k=dice.randint(1, 3)) + dice.choices(requests, k=dice.randint(3, 6))
        dice.shuffle(steps)
        with ExitStack() as held:
            for hold in dice.sample(holds, dice.randint(1, 2)):
                for context in hold(copy, dice):
                    held.enter_context(context)
            for step in steps:
                owners = self._cluster.list_copies(copy.shard_id, self._cluster.snapshot.shard(copy.shard_id).owners)
                spawn("burst", step, dice.choice([copy, *owners]), dice)
                time.sleep(dice.choice((0, 4 * dice.random())) * seconds / len(steps))

    def _hold_storage(self, copy, dice):
        self._stage.note(f"the storage of {copy} is held up")
        yield copy.node.disk.delaying(copy.shard_id, dice.choice((0.3, 1, 3)))

    def _slow_storages(self, copy, _dice):
        self._stage.note(f"all storages of shard {copy.shard_id} are slow")
        for node in self._stage.nodes:
            yield node.disk.delaying(copy.shard_id, 0.2)

    def _hold_cache(self, _copy, dice):
        node = dice.choice(self._stage.nodes)
        self._stage.note(f"the cache of {node.name} is held up")
        yield self._etcd.holding_events([node])

    def _hold_commits(self, _copy, dice):
        for node in dice.sample(self._stage.nodes, dice.randint(1, 2)):
            self._stage.note(f"the requests of {node.name} to etcd are held up")
            yield self._etcd.network.suffering(CUT, [(node, self._etcd.machine)])

    def _hold_links(self, copy, _dice):
        self._stage.note(f"the requests of other nodes to {copy.node.name} are held up")
        yield self._etcd.network.suffering(LinkFault(delay=1), [(node, copy.node) for node in self._stage.nodes])
