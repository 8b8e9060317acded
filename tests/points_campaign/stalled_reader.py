"""The lane ``stalled-reader``: a client stops fetching a large read, and the copies under it are damaged and moved."""

import time
from contextlib import ExitStack

from etcdmeta.demo.census import assign_points, read_logs
from etcdmeta.demo.writer import SERIES
from etcdmeta.model.durations import DAY
from tests.points_campaign.clients import DATABASE, NodeClient, Outcome
from tests.points_campaign.recovery import has_files
from tests.points_campaign.stage import Finding

_AGE = 7 * DAY
"""The wide points are the oldest, so a read of all times stalls in their shards."""
_BATCHES = 10
_VALUE_BYTES = 4000
"""Together they are 4 MB, which is more than a page of each shard, a chunk of the answer, and the sockets' buffers."""


def write_wide_points(log, client):
    """``log``: a `PointLog`."""
    began = time.time_ns() - _AGE
    for batch in range(_BATCHES):
        numbers = range(batch * SERIES, (batch + 1) * SERIES)
        points = [f'wide,host=h{n % SERIES} text="{n:.<{_VALUE_BYTES}}" {began + n}' for n in numbers]
        if log.send(client, points):
            log.expect(points)


class StalledReader:
    """``damage``: a `ShardDamage` that leaves its victims running. ``wide_log``: see `write_wide_points`."""

    def __init__(self, stage, damage, wide_log):
        self._stage, self._damage, self._wide_log = stage, damage, wide_log

    def cause(self, dice):
        stage, checker = self._stage, self._stage.checker
        shard_ids = self._find_wide_shards()
        copies = {node: {(shard_id, node.id) for shard_id in shard_ids} for node in stage.nodes}
        victims = [node for node in stage.nodes if self._damage.find_keepers(copies[node])]
        node = dice.choice(victims or stage.nodes)
        began, expected = time.monotonic(), read_logs(checker.logs)
        with ExitStack() as connection:
            resume = NodeClient(node).begin_read(connection)
            if resume is None:
                return
            stage.count("stalled reader", f"node {node.id}")
            with stage.availability.fault("stalled reader"):
                self._damage.cause(dice, among=copies[node])
                stage.stopping.wait(dice.uniform(0, 10))
                for shard_id in shard_ids:
                    self._wait_until_no_leftovers(node, shard_id)
            answer = resume()
        detail = f"node {node.id}, after {time.monotonic() - began:.1f} s"
        if answer.outcome is Outcome.OK:
            name = f"a stalled read through node {node.id}"
            checker.judge_read(name, answer.text.splitlines(), expected, began)
            stage.count("stalled read answered", detail)
        else:
            stage.count("stalled read failed visibly", f"{detail}: {answer.text}")

    def _find_wide_shards(self):
        points = read_logs([self._wide_log.path])
        if not points:
            raise Finding("no wide point was acknowledged, so no read can stall")
        groups = list(self._stage.store.latest().policy(DATABASE).groups())
        return sorted({shard_id for shard_ids in assign_points(points, groups) for shard_id in shard_ids})

    def _wait_until_no_leftovers(self, node, shard_id):
        stage = self._stage

        def is_owner():
            return stage.store.read_consistent().shard(shard_id).owner(node.id) is not None

        stage.wait_until(
            lambda: is_owner() or not has_files(node, shard_id),
            f"node {node.id} has not deleted shard {shard_id}, in which a reader has stalled",
        )
