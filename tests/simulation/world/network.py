"""`Network`: carries messages between machines, late or not at all."""

from collections import defaultdict, deque
from contextlib import contextmanager
from typing import NamedTuple

from tests.simulation.world.scheduler import scheduler

_USUAL_DELAY = 0.001
_FIRST_RESEND_SECONDS = 0.2
_LONGEST_RESEND_SECONDS = 6.4


class LinkFault(NamedTuple):
    """For one direction between two machines.

    - ``delay``: the most seconds that a message takes.
    - ``loss``: the share of the packets that are lost. As in TCP, they are sent again after growing pauses.
    - ``resets``: the share of the messages that are lost for good, with their connection.
    """

    delay: float = 0.0
    loss: float = 0.0
    resets: float = 0.0


CUT = LinkFault(loss=1.0)


class Network:
    def __init__(self):
        self.faults = defaultdict(list)
        """By the sender and the receiver."""
        self.firewall = set()
        """The links on which the first machine can have no connection to the port of the second."""

    @contextmanager
    def blocking(self, links):
        self.firewall.update(links)
        yield
        self.firewall.difference_update(links)

    @contextmanager
    def suffering(self, fault, links):
        for link in links:
            self.faults[link].append(fault)
        yield
        for link in links:
            self.faults[link].remove(fault)


class Pipe:
    """One direction of a connection. A message is a function, which is called when it arrives, in order."""

    def __init__(self, network, sender, receiver, on_reset):
        self._sender, self._receiver, self._on_reset = sender, receiver, on_reset
        self._faults = network.faults[sender, receiver]
        self._messages = deque()
        self._is_broken = False

    def send(self, message):
        longest = _USUAL_DELAY + sum(fault.delay for fault in self._faults)
        delay = longest * scheduler.dice.uniform(0.1, 1)
        self._messages.append((scheduler.now + delay, message))
        if len(self._messages) == 1:
            scheduler.call_later(delay, self._deliver)

    def break_off(self):
        self._is_broken = True

    def _deliver(self, resend_seconds=_FIRST_RESEND_SECONDS):
        dice = scheduler.dice
        if self._is_broken or not self._sender.has_power:
            return
        if not self._receiver.has_power or any(dice.random() < fault.loss for fault in self._faults):
            scheduler.call_later(resend_seconds, self._deliver, min(2 * resend_seconds, _LONGEST_RESEND_SECONDS))
            return
        if any(dice.random() < fault.resets for fault in self._faults):
            self._on_reset()
            return
        _, message = self._messages.popleft()
        if self._messages:
            due, _ = self._messages[0]
            scheduler.call_later(due - scheduler.now, self._deliver)
        message()
