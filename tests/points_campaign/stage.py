"""What the lanes share: the cluster, the counts, and the locks by which they keep out of each other's way."""

import math
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress

from etcdmeta import errors
from etcdmeta.admin import prepare_damage_acceptance

_POLL_SECONDS = 0.05
ETCD_IS_AWAY = (errors.Unavailable, errors.WaitTimedOut, errors.OutcomeUnknown)


class Finding(Exception):
    """The product has not done what a lane expects."""


class Aborted(Exception):
    """The round has failed or was interrupted, so a lane stops waiting."""


class Stage:
    """``patience``: the seconds that each step of a healing may take, while the other faults continue."""

    def __init__(self, store, nodes, checker, note, patience):
        self.store, self.nodes, self.checker, self.note, self.patience = store, nodes, checker, note, patience
        self.availability = checker.availability
        self.counts = Counter()
        self.cells = Counter()
        """How often each `Cell` was caused."""
        self.stopping = threading.Event()
        self.is_interrupted = False
        self.impatient_from = 0.0
        """By the monotonic clock. Earlier waiting does not count towards the patience."""
        self.find_last_lead = lambda: -math.inf
        """Returns until when automatic versions may be ahead of the time, by the monotonic clock."""
        self.busy = {node: threading.Lock() for node in nodes}
        """Whoever stops or pauses a node holds its lock."""
        self.link = {node: threading.Lock() for node in nodes}
        """Whoever delays a node's connection to etcd holds its lock."""
        self.disk = {node: threading.Lock() for node in nodes}
        """Whoever slows down or stops a node's disk holds its lock. Several are taken in the order of the nodes."""
        self.storage = threading.Lock()
        """Held until damage to a shard or a gate has healed, because a second one could hit the last intact copy."""

    def count(self, kind, detail):
        self.counts[kind] += 1
        self.note(f"{kind}: {detail}")

    def count_cell(self, cell, node, detail):
        self.cells[cell] += 1
        self.note(f"damage: node {node.id}, {'running' if cell.is_running else 'stopped'}: {detail}")

    @contextmanager
    def holding(self, node):
        """The node is ready, and no other lane stops or pauses it during the block."""
        with self.busy[node]:
            node.wait_until_ready()
            yield

    @contextmanager
    def sparing(self, node):
        """Like `holding`, and neither its cache nor its disk is delayed. So no router has a reason to mark it."""
        # The disk comes first, so that other lanes can stop the node during the long wait for it.
        with self.disk[node], self.holding(node), self.link[node]:
            yield

    def wait_until(self, condition, failure, pause=_POLL_SECONDS):
        """Continues after the round's last fault. Raises `Finding` with the text ``failure``, and `Aborted`."""
        began = time.monotonic()
        while not (self.checker.findings or self.is_interrupted):
            with suppress(*ETCD_IS_AWAY):
                if condition():
                    return
            if time.monotonic() > max(began, self.impatient_from) + self.patience:
                raise Finding(f"after {self.patience:g} s, {failure}")
            time.sleep(pause)
        raise Aborted

    def accept_damage_of_last_copies(self, before=lambda: None):
        """Does what `shard explain` says if the only serving copy is damaged, and calls ``before`` first.

        An outage of etcd, a move or a busy machine can take the intact copy out of service although it is spared.
        """
        change = prepare_damage_acceptance(self.store)
        if change.commands:
            before()
            with suppress(errors.TransitionRefused):  # the owners have changed meanwhile
                change.run()
                self.count("last serving copy repaired by the operator", change.question)


def end_process(node, dice):
    """Cleanly or not. Raises `Finding` if it has ended already, because a restart must not hide a crash."""
    if not node.is_running:
        raise Finding(f"node {node.id} ended by itself: {node.output()[-500:]}")
    dice.choice((node.stop, node.kill))()
