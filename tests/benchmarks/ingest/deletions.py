"""The goals for deletions, on three nodes with two replicas. A deletion is timed until both owners have erased it."""

import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple
from urllib.parse import urlencode

from tests.benchmarks.ingest.baselines import Influxd
from tests.benchmarks.ingest.client import DATABASE, ask, read_all, write_all
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.runs import POINTS_PER_GROUP
from tests.benchmarks.ingest.tsbs import LINES_PER_REQUEST, Load, make_bodies
from tests.benchmarks.measure import Pair, Result, Scale, ratio, seconds

ROW = 44
DELETIONS = 1000
GROUPS_PER_DELETION = 10
"""Only runs that are smaller than ``--quick`` have fewer deletions."""


class Clusters(NamedTuple):
    """Two clusters that get the same points."""

    with_deletions: Nodes
    without: Nodes


def run(scale: Scale) -> Iterator[Result]:
    load = Load(scale.groups * POINTS_PER_GROUP)
    yield from compare_deleting(load, scale.rounds)
    yield from compare_after_deletions(load, min(DELETIONS, scale.groups // GROUPS_PER_DELETION), scale.rounds)


def compare_deleting(load: Load, rounds: int) -> Iterator[Result]:
    """Each round deletes another host. The node that does not own the shard gets the requests."""
    bodies = make_bodies(load)
    with start_nodes(3) as nodes:
        nodes.measure(load, bodies)
        address = nodes.find_non_owner().host
        pairs, values = [], load.values
        for host in range(rounds):
            reading = _time_read(address, values)
            values -= len(range(host, load.points, load.hosts)) * load.fields
            pairs.append(Pair(_time_deletion(nodes, _make_statement(host), values), reading))
        yield ratio(ROW, "deleting one host ÷ reading all as Arrow", str(load), pairs, unit="s", goal=1)
        reading = _time_read(address, values)
        whole = Pair(_time_deletion(nodes, "DROP MEASUREMENT cpu", values_left=0), reading)
    yield _compare_with_influxd(load, bodies, [pair.ours for pair in pairs])
    what = "deleting the whole measurement ÷ reading all as Arrow"
    yield ratio(ROW, what, f"{load}, 1 round", [whole], unit="s", goal=None)


def compare_after_deletions(load: Load, deletions: int, rounds: int) -> Iterator[Result]:
    """Each deletion removes the first point of another host, and selects all points that this host sends later."""
    bodies = make_bodies(load, min(LINES_PER_REQUEST, load.points // rounds))
    with start_nodes(3) as first, start_nodes(3) as second:
        clusters = Clusters(with_deletions=first, without=second)
        _write(clusters.with_deletions, make_bodies(Load(deletions)))
        for host in range(deletions):
            _delete(clusters.with_deletions.address, _make_statement(host))
        clusters.with_deletions.check_stored(0)

        shares = [bodies[len(bodies) * turn // rounds : len(bodies) * (turn + 1) // rounds] for turn in range(rounds)]
        writes = [_compare_writes(clusters, share, load) for share in shares]
        # Rows that are newer than all tombstones would spare a read the search among these.
        _delete(clusters.with_deletions.address, _make_statement(load.hosts))
        reads = [_compare_reads(clusters, load) for _ in range(rounds)]
    what = f"values a second after {deletions:,} deletions ÷ without"
    yield ratio(ROW, f"writing: {what}", str(load), writes, unit="k/s", goal=0.9, at_least=True)
    yield ratio(ROW, f"reading: {what}", str(load), reads, unit="k/s", goal=None)


def _compare_writes(clusters: Clusters, bodies: Sequence[bytes], load: Load) -> Pair:
    thousands = sum(body.count(b"\n") for body in bodies) * load.fields / 1000
    return Pair(thousands / _write(clusters.with_deletions, bodies), thousands / _write(clusters.without, bodies))


def _compare_reads(clusters: Clusters, load: Load) -> Pair:
    def measure(nodes: Nodes) -> float:
        return load.values / 1000 / _time_read(nodes.find_non_owner().host, load.values)

    return Pair(measure(clusters.with_deletions), measure(clusters.without))


def _compare_with_influxd(load: Load, bodies: Sequence[bytes], our_seconds: Sequence[float]) -> Result:
    what = "deleting one host ÷ influxd, which erases later"
    if not shutil.which(Influxd.PROGRAM):
        return Result(ROW, what, str(load), None, "×")
    with ExitStack() as stack:
        influxd = Influxd(stack)
        influxd.measure(load, bodies)
        pairs = [
            Pair(ours, seconds(partial(influxd.query, _make_statement(host)))) for host, ours in enumerate(our_seconds)
        ]
    return ratio(ROW, what, str(load), pairs, unit="s", goal=None)


def _write(nodes: Nodes, bodies: Sequence[bytes]) -> float:
    return write_all([node.host for node in nodes.running], bodies)


def _time_read(address: str, values: int) -> float:
    return seconds(partial(read_all, address, values))


def _time_deletion(nodes: Nodes, statement: str, values_left: int) -> float:
    elapsed = seconds(partial(_delete, nodes.find_non_owner().host, statement))
    nodes.check_stored(values_left)
    return elapsed


def _make_statement(number: int) -> str:
    return f"DELETE FROM cpu WHERE hostname = 'host_{number}'"


def _delete(address: str, statement: str) -> None:
    (result,) = json.loads(ask(address, "/query?" + urlencode({"db": DATABASE, "q": statement}), b""))["results"]
    assert "error" not in result, result
