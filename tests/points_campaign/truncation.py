"""The lane ``truncate``: the hot groups end early, and points behind their new end are overwritten in the next ones."""

import time

from tests.points_campaign.answers import READ_TIMEOUT_SECONDS
from tests.points_campaign.clients import Outcome
from tests.points_campaign.jumping_clock import Key
from tests.points_campaign.questions import Count, Selection

_MEASUREMENT = "truncated"
_KEYS = 20
_RETRY_SECONDS = 0.5


class Truncation:
    """``clients``: those of the nodes, and then a router. No fault changes its clock, so its later write always wins.

    ``log``: a `PointLog`.
    """

    def __init__(self, stage, clients, log):
        self._stage, self._log = stage, log
        *self._nodes, self._router = clients

    def cause(self, dice):
        stage, at = self._stage, time.time_ns()
        keys = [Key(f"{_MEASUREMENT},host=h{number}", at + number - 2) for number in range(_KEYS)]
        # One key of each kind lies just before the new end, and one overwritten key exactly at it.
        overwritten, kept = keys[::2], keys[1::2]
        self._write([key.earlier for key in keys])
        self._log.expect([key.earlier for key in kept])

        stage.wait_until(lambda: self._truncate(at), "the groups are not truncated", _RETRY_SECONDS)
        stage.count("truncation", f"the hot groups end at {at}")
        stage.wait_until(lambda: self._update_router(at), f"{self._router.name} cannot read", _RETRY_SECONDS)

        later = [key.later for key in overwritten]
        self._write(later)
        self._log.expect(later)
        stage.counts["keys in two groups"] += sum(key.time >= at for key in overwritten)
        client, selection = dice.choice(self._nodes), Selection(_MEASUREMENT, field="n")
        stage.checker.check_selection(client, selection)
        stage.checker.check_count(client, Count(selection))
        stage.checker.check_changed_series(client, selection, dice)

    def _write(self, points):
        failure = f"{self._router.name} gets no acknowledgement around a truncation"
        self._stage.wait_until(lambda: self._log.send(self._router, points), failure, _RETRY_SECONDS)

    def _truncate(self, at):
        self._stage.store.truncate_shard_groups(at)
        return True

    def _update_router(self, at):
        """A read waits for the current metadata. With a lagging cache, the router would write to the old group."""
        return self._router.read((at, at + 1), READ_TIMEOUT_SECONDS).outcome is Outcome.OK
