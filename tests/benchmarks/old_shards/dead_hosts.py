"""Deletes one host of the fleet and 200, each time from a new copy of the shard. The times are CPU of its one owner."""

import json
from collections.abc import Iterator
from random import Random
from typing import NamedTuple
from urllib.parse import urlencode

import pyarrow.parquet as pq

from tests.benchmarks import fleet
from tests.benchmarks.ingest.client import DATABASE, connect
from tests.benchmarks.measure import Pair, Result, Scale, ratio
from tests.benchmarks.old_shards.building import OldShard, choose_shard
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.old_shards.owners import TIMEOUT, launch_owners
from tests.benchmarks.processes import pid_of, read_cpu_seconds

HOSTS = 200


class Cost(NamedTuple):
    """Until the answer, which follows the erasure, and until the node has made its indexes again."""

    until_answer: float
    until_rest: float


def run(scale: Scale) -> Iterator[Result]:
    shard = choose_shard(scale)
    conditions = [f"host = 'host-{host:04}'" for host in Random(1).sample(range(fleet.HOSTS), HOSTS)]
    one = measure_deletion(shard, f"DROP SERIES WHERE {conditions[0]}")
    for form, query in (
        ("with OR", "DROP SERIES WHERE " + " OR ".join(conditions)),
        ("in as many statements", ";".join(f"DROP SERIES WHERE {condition}" for condition in conditions)),
    ):
        many, what = measure_deletion(shard, query), f"deleting {HOSTS} hosts {form} ÷ one"
        yield ratio(f"{what}, until the answer", str(shard), [Pair(many.until_answer, one.until_answer)], unit="s")
        yield ratio(f"{what}, until the node rests", str(shard), [Pair(many.until_rest, one.until_rest)], unit="s")


def measure_deletion(shard: OldShard, query: str) -> Cost:
    with launch_owners(shard, count=1) as owners:
        (node,) = owners.nodes

        def count_stored() -> int:
            return sum(pq.read_metadata(file).num_rows for file in node.shards.glob("*/*.parquet"))

        stored, cpu_before = count_stored(), read_cpu_seconds(pid_of(node))
        deleted = delete(node.host, query)
        until_answer = read_cpu_seconds(pid_of(node)) - cpu_before
        until_rest = wait_until_at_rest(pid_of(node)) - cpu_before
        assert stored - count_stored() == deleted > 0
    return Cost(until_answer, until_rest)


def delete(address: str, query: str) -> int:
    """Returns the number of deleted values."""
    with connect(address) as connection:
        connection.timeout = TIMEOUT
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        connection.request("POST", f"/query?db={DATABASE}", urlencode({"q": query}), form)
        results = json.load(connection.getresponse())["results"]
    total = 0
    for result in results:
        assert "error" not in result, result
        (deleted,) = result["series"]  # A second table would name files that still have values.
        ((_series, values),) = deleted["values"]
        total += values
    return total
