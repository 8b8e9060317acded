"""The lane ``clock``: a change gets its version from clocks that are ahead, and the next from clocks that are not."""

import time
from contextlib import ExitStack

from etcdmeta.model.durations import DAY, MINUTE
from tests.points_campaign.moves import as_operator
from tests.simulation.overwrites import Overwrites
from tests.simulation.scene import wait_briefly
from tests.simulation.world.threads import spawn
from tests.simulation.wrong_clocks import WrongClocks

_AGES = (-10 * MINUTE, DAY, 2 * DAY)
"""A truncation cuts the first one off."""
_MAX_SHARDS = 16
"""Each truncation adds shards, which make the run slower."""
_PATIENCE_SECONDS = 1.0
"""The lane goes on beside a request that takes longer."""


def play_wrong_clocks(tools, clients, lanes, dice):
    """Returns when the faults have ended."""
    _ClockLane(tools, clients, lanes, dice).play()


class _ClockLane:
    def __init__(self, tools, clients, lanes, dice):
        self._tools, self._stage, self._cluster = tools, tools.stage, tools.cluster
        self._clients, self._dice = clients, dice
        self._clocks, self._overwrites = WrongClocks(tools.stage, dice), Overwrites(tools.stage.checker)
        self._ages = _AGES[:1] if "truncate" in lanes else _AGES
        self._requests = []
        # The other lanes would seldom hit these keys between two changes.
        steps = {"crash": self._crash, "errors": self._mark, "move": self._move, "truncate": self._truncate}
        self._faults = [step for lane, step in steps.items() if lane in lanes]

    def play(self):
        self._clocks.check_cluster_time()
        used = []
        while not self._stage.stopping.is_set():
            # After a request that has failed, a key has more than one right answer for good.
            keys = self._overwrites.make_keys(time.time_ns() - self._dice.choice(self._ages))
            used.append(keys)
            for _ in range(3):
                if not self._stage.stopping.is_set():
                    self._play_round(keys)
        self._clocks.correct()
        for request in self._requests:
            request.join()
        for keys in used:
            self._overwrites.read(self._dice.choice(self._clients), keys)

    def _play_round(self, keys):
        dice = self._dice
        ahead = self._clocks.jump_ahead()
        time.sleep(dice.choice((0, 0.3, 1)) * dice.random())  # Meanwhile the nodes may agree on that time.
        self._change(keys, [client for client in self._clients if client.node in ahead])
        self._clocks.jump_back(ahead)
        with ExitStack() as lasting:
            if self._faults and dice.random() < 0.5:
                dice.choice(self._faults)(keys, lasting)
            elif dice.random() < 0.1:
                self._restart([dice.choice(ahead)])
            time.sleep(dice.choice((0, 0, 0.5)) * dice.random())
            for _ in range(dice.randint(1, 3)):
                self._change(keys, self._clients)
                self._wait([self._begin(self._overwrites.read, self._clients, keys)])

    # --- Requests

    def _change(self, keys, clients):
        """One request, or many that reach one or two nodes together, which join the writes."""
        dice, overwrites = self._dice, self._overwrites
        if dice.random() < 0.75:
            request = dice.choices((overwrites.write, overwrites.delete), weights=(3, 1))[0]
            self._wait([self._begin(request, clients, self._choose_some(keys))])
            return
        clients, crowd = dice.choices(clients, k=2), []
        for request in dice.choices((overwrites.write, overwrites.delete, overwrites.read), weights=(8, 1, 1), k=5):
            crowd.append(self._begin(request, clients, self._choose_some(keys)))
            time.sleep(dice.uniform(0, 0.001))
        self._wait(crowd)

    def _choose_some(self, keys):
        return dict(self._dice.sample(list(keys.items()), self._dice.randint(1, len(keys))))

    def _begin(self, request, clients, keys):
        self._requests.append(spawn("overwrites", request, self._dice.choice(clients), keys))
        return self._requests[-1]

    def _wait(self, requests):
        deadline = time.monotonic() + _PATIENCE_SECONDS
        for request in requests:
            request.join(max(0, deadline - time.monotonic()))

    # --- Faults between two changes. Each may add to the `ExitStack` what lasts during the next ones.

    def _crash(self, _keys, _lasting):
        self._restart(self._dice.choice((self._stage.nodes, [self._dice.choice(self._stage.nodes)])))

    def _restart(self, nodes):
        with ExitStack() as held:
            for node in nodes:
                held.enter_context(self._stage.busy[node])
            for node in nodes:
                self._stage.count("crash", f"{node.name} {self._tools.faults.end_process(node, self._dice)}")
            for node in nodes:
                node.start()
            for node in nodes:
                node.wait_until_ready()

    def _mark(self, keys, lasting):
        if copies := self._list_serving_copies(keys):
            copy = self._dice.choice(copies)
            lasting.enter_context(copy.node.disk.failing(copy.shard_id, share=1))

    def _move(self, keys, _lasting):
        if copies := self._list_serving_copies(keys):
            self._tools.operator.move(self._dice.choice(copies), self._dice)
            wait_briefly(lambda: copies[0].shard_id not in self._cluster.find_moving_shards())

    def _truncate(self, keys, _lasting):
        """A node that lags still writes to the old group, between the writes of the others to the new one."""
        if len(self._cluster.list_shards()) > _MAX_SHARDS:
            return
        owners = [copy.node for copy in self._list_serving_copies(keys)]
        late = self._dice.choice([*self._clients, *3 * [each for each in self._clients if each.node not in owners]])
        others = [client for client in self._clients if client is not late] or [late]
        with self._cluster.etcd.holding_events([late.node]):
            with as_operator(self._stage):
                self._stage.store.truncate_shard_groups(time.time_ns())
                self._stage.count("truncation", f"{late.name} does not hear of it")
            time.sleep(self._dice.choice((0, 0.3, 0.3)))  # The others hear of it.
            for clients in 2 * (others, [late]):
                self._wait([self._begin(self._overwrites.write, clients, keys)])
                self._wait([self._begin(self._overwrites.read, others, keys)])

    def _list_serving_copies(self, keys):
        """Those of one shard that has any of the keys."""
        times = {at for _, at in keys}
        for shard in reversed(self._cluster.list_shards()):
            copies = self._cluster.list_copies(shard.id, shard.serving_owners())
            if any(key.time in times for copy in copies for key in copy.received_keys):
                return copies
        return []
