"""What a shard costs after many deletions, for each kind of them, against a shard without any.

All shards are on the same nodes, and take turns. A result is in CPU time of these nodes.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from random import Random
from typing import NamedTuple
from urllib.parse import urlencode

from etcdmeta import admin
from etcdmeta.model.leftover_files_rules import find_listed_leftovers
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Selection
from etcdmeta.node.data.tombstones import encode_tombstones, make_tombstone
from etcdmeta.replication.tickets import make_destination
from tests.benchmarks.ingest.client import TIMEOUT, ask, connect, read_all, wait_until_idle, write_all
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.tsbs import INTERVAL, LINES_PER_REQUEST, START, Load, make_bodies
from tests.benchmarks.measure import Pair, Result, ratio
from tests.benchmarks.processes import read_cpu_seconds

WITHOUT = "without"
FIRST = "first"
"""This shard only takes the first turn, which costs more than the others and would flatter the ratios."""


class Deletion(NamedTuple):
    selection: Selection
    start: int = MIN_TIME
    end: int = MAX_TIME
    points: int = 0
    """How many points of the load it deletes. The other kinds stand for points that are erased already."""


def make_kinds(load: Load, count: int) -> dict[str, list[Deletion]]:
    """The points and the windows are spread over the time of the load."""
    rng = Random(1)

    def delete_point(number: int) -> Deletion:
        report, host = divmod(number, load.hosts)
        moment = START + report * INTERVAL
        return Deletion(Selection("cpu", tags={"hostname": f"host_{host}"}), moment, moment + 1, points=1)

    def delete_window(number: int) -> Deletion:
        start = START + number // load.hosts * INTERVAL + rng.randrange(1, INTERVAL // 2)
        return Deletion(Selection("cpu"), start, start + INTERVAL // 100)

    kinds = {
        "points": list(map(delete_point, rng.sample(range(load.points), count))),
        "windows": list(map(delete_window, rng.sample(range(load.points), count))),
        "measurements": [Deletion(Selection(f"gone_{number}")) for number in range(count)],
        "hosts": [Deletion(Selection("cpu", tags={"hostname": f"gone_{number}"})) for number in range(count)],
        "fields": [Deletion(Selection("cpu", fields=f"gone_{number}")) for number in range(count)],
    }
    return kinds | {"mixed": rng.sample([each for deletions in kinds.values() for each in deletions], count)}


class Shard:
    """The only one of a new database. The first node owns it."""

    def __init__(self, nodes: Nodes, database: str) -> None:
        self._nodes, self._store, self._database = nodes, nodes.store, database
        self._store.create_database(database, replicas=1)
        self._group = self._store.create_shard_group(database, "", START)
        (self._shard,) = self._group.shards
        self._values = 0

    def write(self, bodies: Sequence[bytes], load: Load) -> None:
        write_all([self._nodes.address], bodies, self._database)
        self._values += sum(body.count(b"\n") for body in bodies) * load.fields

    def store_tombstones(self, deletions: Sequence[Deletion], load: Load) -> None:
        """In one request, as a verification would: one by one, the counts and erasures would take an hour."""
        owner = make_destination(self._store.read_consistent(), self._group, self._shard, self._nodes.running[0].id)
        body = encode_tombstones(
            make_tombstone(each.selection, each.start, each.end, time.time_ns()) for each in deletions
        )
        with connect(owner.host) as connection:
            connection.request("POST", f"/shard/add-tombstones?ticket={owner.ticket}", body)
            answer = connection.getresponse()
            assert answer.status in (HTTPStatus.NO_CONTENT, HTTPStatus.ACCEPTED), answer.read()
            answer.read()
        ask(owner.host, f"/shard/await-erasure?ticket={owner.ticket}")
        self._values -= sum(each.points for each in deletions) * load.fields

    def read(self) -> None:
        read_all(self._nodes.address, self._values, self._database)

    def copy(self) -> None:
        source, target = self._nodes.running
        self._store.begin_copy(self._shard.id, source.id, target.id)
        self._store.wait_for(lambda snapshot: snapshot.shard(self._shard.id).owner(target.id).serves, TIMEOUT)

    def verify(self) -> None:
        result = admin.verify_shards(self._store, [self._shard.id], timeout=TIMEOUT)
        assert result.is_complete, result
        assert not result.differences, result

    def drop_measurement(self, name: str) -> None:
        ask(self._nodes.address, "/query?" + urlencode({"db": self._database, "q": f"DROP MEASUREMENT {name}"}), b"")


def compare_after_deletions(load: Load, count: int, rounds: int) -> Iterator[Result]:
    """Half of the load precedes the deletions. A read need not look up rows that are newer than all tombstones."""
    bodies = make_bodies(load, min(LINES_PER_REQUEST, load.points // (2 * rounds)))
    earlier, later = bodies[: len(bodies) // 2], bodies[len(bodies) // 2 :]
    kinds = make_kinds(replace(load, points=sum(body.count(b"\n") for body in earlier)), count)
    with start_nodes(1) as nodes:
        shards = {kind: Shard(nodes, kind) for kind in (FIRST, WITHOUT, *kinds)}
        for kind, shard in shards.items():
            shard.write(earlier, load)
            shard.store_tombstones(kinds.get(kind, ()), load)

        def measure(*steps: Callable[[Shard], None]) -> list[dict[str, float]]:
            """For each step, the CPU seconds by kind."""
            wait_until_idle(*nodes.pids)
            return [
                {kind: _measure_cpu(nodes, partial(step, shard)) for kind, shard in shards.items()} for step in steps
            ]

        costs = {"reading": measure(*[Shard.read] * rounds)}
        nodes.add_node()
        costs["copying"] = measure(Shard.copy)
        for _ in range(rounds - 1):
            _undo_copies(nodes)
            costs["copying"] += measure(Shard.copy)
        costs["verifying"] = measure(*[Shard.verify] * rounds)
        shares = [later[len(later) * turn // rounds : len(later) * (turn + 1) // rounds] for turn in range(rounds)]
        costs["writing"] = measure(*(partial(Shard.write, bodies=share, load=load) for share in shares))
        costs["deleting"] = measure(*(partial(Shard.drop_measurement, name=f"m{turn}") for turn in range(rounds)))
    for action, measured in costs.items():
        for kind in kinds:
            pairs = [Pair(1 / seconds[kind], 1 / seconds[WITHOUT]) for seconds in measured]
            what = f"{action} after {count:,} deletions ({kind}) ÷ without"
            yield ratio(what, str(load), pairs, unit="/CPU s")


def _undo_copies(nodes: Nodes) -> None:
    """Takes all shards from the second node, and waits until their files are gone."""
    store, (_, target) = nodes.store, nodes.running
    shard_ids = {shard.id for _, shard, _ in store.read_consistent().shards_of(target.id)}
    for shard_id in shard_ids:
        store.remove_owner(shard_id, target.id)
    store.wait_for(lambda snapshot: find_listed_leftovers(snapshot, target.id).keys() == shard_ids, TIMEOUT)
    admin.prepare_file_deletion(store, target.id, discard=True).run()
    store.wait_for(lambda snapshot: not find_listed_leftovers(snapshot, target.id), TIMEOUT)


def _measure_cpu(nodes: Nodes, action: Callable[[], None]) -> float:
    before = read_cpu_seconds(*nodes.pids)
    action()
    return read_cpu_seconds(*nodes.pids) - before
