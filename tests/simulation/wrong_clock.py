"""The lane ``clock``: that of the campaign, with restarts, and with a look at the time that each node uses."""

import math
import time

from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND
from tests.points_campaign.jumping_clock import JumpingClock, Key
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.stdlib import START_TIME

_CLOCK_ERRORS = (2 * MINUTE, 3 * HOUR, DAY)
_GUARANTEED_SECONDS = 4.0
_SMALL_STEP = SECOND // 4


class WrongClock(JumpingClock):
    """Sometimes the node restarts with its new time. It must then find out that it is wrong, or right again."""

    def cause(self, dice):
        self._dice = dice
        self._overwrite_after_small_step(dice.choice(self._clients))
        self._errors = iter([dice.choice(_CLOCK_ERRORS) * dice.choice((-1, 1))])
        super().cause(dice)

    def _overwrite_after_small_step(self, client):
        """No other node contradicts so small a step back, so only the node itself can keep its versions in order."""
        node, key = client.node, Key("overwritten,host=h0", time.time_ns())
        with self._stage.holding(node):
            if not self._log.send(client, [key.earlier]):
                return
            self._stage.clocks_right_since = math.inf
            node.clock_error = -_SMALL_STEP
            self._log.send(client, [key._replace(time=key.time + 1).earlier])  # The order must outlast one write.
            if self._log.send(client, [key.later]):
                self._log.expect([key.later])
            node.clock_error = 0

    def _set_error(self, node, nanoseconds):
        if not nanoseconds:
            self._stage.note(f"the clock of {node.name} is right again")
        node.clock_error = nanoseconds
        if self._dice.random() < 0.25:
            self._stage.note(f"{node.name} is killed, and starts with that clock")
            node.kill()
            node.start()
        elif nanoseconds and node.is_ready:
            node.loop.deliver(_check_after_jump, node)

    def _overwrite_twice(self, overwrites, moment, node, live_before):
        super()._overwrite_twice(overwrites, moment, node, live_before)
        for other in self._stage.nodes:
            if other is not node and other.is_ready:
                other.loop.deliver(_check_time, other)

    def _list_live_processes(self):
        """The lease of a killed process lasts for a while, but says nothing about the clock of the next one."""
        running = {node.program._clock._instance for node in self._stage.nodes if node.is_ready}
        return {process for process in super()._list_live_processes() if process.instance in running}


def _check_after_jump(node):
    """A node follows its clock only if it is alone, or has never compared it."""
    clock = node.program._clock
    if clock._was_compared and clock._witnesses:
        _check_time(node)


def _check_time(node):
    """It runs on the node's loop, where the wall clock is that of its machine."""
    earliest = scheduler.now - _GUARANTEED_SECONDS
    used = (node.program._clock.version_time() - START_TIME) / SECOND
    if not earliest <= used <= scheduler.now + _GUARANTEED_SECONDS:
        scheduler.findings.append(f"the versions of node {node.id} are wrong by {used - scheduler.now:+.1f} s")
