"""Deletions on three nodes with two replicas. A deletion is timed until both owners have erased it."""

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from urllib.parse import urlencode

from tests.benchmarks.ingest.after_deletions import compare_after_deletions
from tests.benchmarks.ingest.baselines import Influxd
from tests.benchmarks.ingest.client import DATABASE, ask, read_all
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.runs import POINTS_PER_GROUP
from tests.benchmarks.ingest.tsbs import Load, make_bodies
from tests.benchmarks.measure import Pair, Result, Scale, ratio, seconds

DELETIONS = 1000
GROUPS_PER_DELETION = 10
"""Only runs that are smaller than ``--quick`` have fewer deletions."""
POINTS_PER_GROUP_AFTER_DELETIONS = 4
"""This load is written to a shard for each kind of deletions, so it is smaller."""


def run(scale: Scale) -> Iterator[Result]:
    load = Load(scale.groups * POINTS_PER_GROUP)
    yield from compare_deleting(load, scale.rounds)
    deletions = min(DELETIONS, scale.groups // GROUPS_PER_DELETION)
    yield from compare_after_deletions(Load(scale.groups * POINTS_PER_GROUP_AFTER_DELETIONS), deletions, scale.rounds)


def compare_deleting(load: Load, rounds: int) -> Iterator[Result]:
    """Each round deletes another host. The node that does not own the shard gets the requests."""
    bodies = make_bodies(load)
    with start_nodes(3) as nodes:
        nodes.measure(load.values, bodies)
        address = nodes.find_non_owner().host
        pairs, values = [], load.values
        for host in range(rounds):
            reading = _time_read(address, values)
            values -= len(range(host, load.points, load.hosts)) * load.fields
            pairs.append(Pair(_time_deletion(nodes, _make_statement(host), values), reading))
        yield ratio("deleting one host ÷ reading all as Arrow", str(load), pairs, unit="s")
        reading = _time_read(address, values)
        whole = Pair(_time_deletion(nodes, "DROP MEASUREMENT cpu", values_left=0), reading)
    yield _compare_with_influxd(load, bodies, [pair.ours for pair in pairs])
    what = "deleting the whole measurement ÷ reading all as Arrow"
    yield ratio(what, f"{load}, 1 round", [whole], unit="s")


def _compare_with_influxd(load: Load, bodies: Sequence[bytes], our_seconds: Sequence[float]) -> Result:
    what = "deleting one host ÷ influxd, which erases later"
    if not Influxd.is_installed():
        return Result(what, str(load), None, "×")
    with ExitStack() as stack:
        influxd = Influxd(stack)
        influxd.measure(load.values, bodies)
        pairs = [
            Pair(ours, seconds(partial(influxd.query, _make_statement(host)))) for host, ours in enumerate(our_seconds)
        ]
    return ratio(what, str(load), pairs, unit="s")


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
