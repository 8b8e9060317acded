"""A reference node misses a few points of a large shard, and catches up. The baseline is release db753f9.

The time runs from the moment when the restarted node is live until it serves the shard again. Each version has its own
two nodes, and the versions take turns. Nothing is verified in the background, which would disturb the next round.
"""

import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.model.names import pluralize
from tests.benchmarks.measure import Pair, Result, Spread, ratio, seconds
from tests.benchmarks.releases import unpack_release
from tests.compat.counting_node import COUNTING_PROGRAM, count_stored_rows

ROW_OF_ROWS, ROW_OF_TIME = 32, 33
RELEASE = "db753f9"
MISSED_POINTS = 20
ROWS_PER_GROUP = 10
"""The scale counts groups. Its full size gives 1,000,000 rows."""
MAX_ROUNDS = 3
SERIES = 100
ROWS_PER_WRITE = 20_000
START = 1_795_392_000 * 10**9
TIMEOUT = 600


def run(scale):
    rows = scale.groups * ROWS_PER_GROUP
    with ExitStack() as stack:
        etcd = stack.enter_context(Cluster(1, unsafe_no_fsync=True))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="etcdmeta-bench-")))
        ours = stack.enter_context(two_owners(etcd, folder / "today", rows, start_today))
        release = unpack_release(RELEASE, folder / "source")
        start_release = release and (lambda node, options: release.start_node(node, *options))
        theirs = release and stack.enter_context(two_owners(etcd, folder / "release", rows, start_release))
        pairs, percents = [], []
        for number in range(min(scale.rounds, MAX_ROUNDS)):
            our_seconds = ours.miss_and_catch_up(number)
            percents.append(100 * ours.count_received_rows() / rows)
            if theirs:
                pairs.append(Pair(our_seconds, theirs.miss_and_catch_up(number)))
    setting = f"{MISSED_POINTS} missed points, {rows:,} rows, {pluralize(len(percents), 'round')}"
    yield Result(ROW_OF_ROWS, "rows that a catch-up sends", setting, Spread.of(percents), "%", 2)
    if pairs:
        yield ratio(ROW_OF_TIME, f"catch-up ÷ full copy of {RELEASE}", setting, pairs, unit="s", goal=1 / 3)


def start_today(node, options):
    node.start(*options, "--verify-every", "never", wait=False)


@contextmanager
def two_owners(etcd, folder, rows, start):
    options = "--endpoints", etcd.endpoints[0], "--cluster", folder.name, "--ttl", "60"
    with reference_nodes(2, folder, program=COUNTING_PROGRAM) as nodes:
        for node in nodes:
            start(node, options)
            node.wait_until_ready()
        with MetaStore.open(etcd.endpoints, cluster=folder.name, timeout=TIMEOUT) as store:
            owners = TwoOwners(store, nodes, rows, lambda node: start(node, options))
            owners.fill()
            yield owners


class TwoOwners:
    """The two nodes of one version, and their only shard."""

    def __init__(self, store, nodes, rows, start):
        self._store, self._rows, self._start = store, rows, start
        self._source, self._target = nodes
        store.create_database("metrics", replicas=2)
        (shard,) = store.create_shard_group("metrics", "", START).shards
        self._shard_id = shard.id

    def fill(self):
        for first in range(0, self._rows, ROWS_PER_WRITE):
            self._write(range(first, min(first + ROWS_PER_WRITE, self._rows)), "usage")
        self._store.read_consistent()
        self._store.wait_for(self._is_target_serving)

    def miss_and_catch_up(self, round_number):
        """Returns the seconds of the catch-up. The missed points are new rows, evenly spread over the shard."""
        step = self._rows // MISSED_POINTS
        self._target.stop()
        self._write([step * number + step // 2 for number in range(MISSED_POINTS)], f"missed{round_number}")
        assert not self._is_target_serving(self._store.read_consistent())
        self._start(self._target)
        self._store.wait_for(lambda snapshot: snapshot.is_live(self._target.id))
        return seconds(lambda: self._store.wait_for(self._is_target_serving))

    def count_received_rows(self):
        """Since the target's last start."""
        received = count_stored_rows(self._target)
        assert received >= MISSED_POINTS
        return received

    def _is_target_serving(self, snapshot):
        return snapshot.shard(self._shard_id).owner(self._target.id).serves

    def _write(self, numbers, field):
        lines = (f"cpu,host=h{n % SERIES},region=west {field}={n % 997}.25 {START + n * 10**6}\n" for n in numbers)
        url = f"http://{self._source.host}/write?db=metrics"
        build_opener(ProxyHandler({})).open(url, "".join(lines).encode(), TIMEOUT).close()
