"""The last value of a series, in a database with many shard groups and in one that has only the newest of them."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import cycle
from random import Random

from tests.benchmarks.ingest.client import DATABASE, wait_until_idle, write_all
from tests.benchmarks.ingest.loads import FIELD
from tests.benchmarks.ingest.nodes import GROUP_DURATION, Nodes, count_many_groups, start_nodes
from tests.benchmarks.ingest.readers import NodeReader, Value, parse_lines
from tests.benchmarks.ingest.runs import POINTS_PER_GROUP
from tests.benchmarks.ingest.side_by_side import WARM_UP_ROUNDS
from tests.benchmarks.ingest.tsbs import START, Load, make_bodies
from tests.benchmarks.measure import Result, Scale, Spread, alternate, ratio

ONE_GROUP = "one_group"
REQUESTS_PER_ROUND = 10


def select_by_tag(series: str) -> dict[str, str]:
    measurement, *tags = series.split(",")
    return {"measurement": measurement, "tag.hostname": dict(tag.split("=") for tag in tags)["hostname"]}


def select_by_key(series: str) -> dict[str, str]:
    return {"series": series}


def run(scale: Scale) -> Iterator[Result]:
    groups = count_many_groups(scale)
    points = scale.groups * POINTS_PER_GROUP // groups
    loads = [Load(points, start=START + number * GROUP_DURATION) for number in range(groups)]
    retired = "".join(f"cpu,hostname=retired_{host} {FIELD}={host}i {START}\n" for host in range(100)).encode()
    setting = f"{groups} groups, each with {loads[-1]}"
    with start_nodes(3) as nodes:
        nodes.store.create_database(ONE_GROUP, replicas=2)
        write_all(nodes.addresses, [retired])
        many, one = _fill(nodes, DATABASE, loads), _fill(nodes, ONE_GROUP, loads[-1:])
        wait_until_idle(*nodes.pids)

        expected = _draw_last_values(b"".join(make_bodies(loads[-1])))
        for title, select in {"a tag": select_by_tag, "its key": select_by_key}.items():
            ask_one, ask_many = (partial(_time_next, reader, select, expected) for reader in (one, many))
            alternate(ask_one, ask_many, WARM_UP_ROUNDS)
            pairs = [alternate(ask_one, ask_many, REQUESTS_PER_ROUND) for _ in range(scale.rounds)]
            what = f"the last value of a series by {title}, many shard groups ÷ one"
            yield ratio(what, setting, pairs, unit="ms")

        expected = _draw_last_values(retired)
        times = [_time_next(many, select_by_tag, expected) for _ in range(WARM_UP_ROUNDS + scale.rounds)]
        what = "the last value of a series that only the oldest group has, by a tag"
        yield Result(what, setting, Spread.of(times[WARM_UP_ROUNDS:]), "ms")


def _fill(nodes: Nodes, database: str, loads: Sequence[Load]) -> NodeReader:
    """Writes each load to a shard group of its own. The reader asks the node that does not own the newest shard."""
    for load in loads:
        write_all(nodes.addresses, make_bodies(load), database)
    shards = [nodes.find_shard(database, load.start) for load in loads]
    assert len({shard.id for shard in shards}) == len(loads)
    return NodeReader(nodes.find_non_owner(database, loads[-1].start).host, database)


def _draw_last_values(lines: bytes) -> Iterator[Value]:
    """Yields the last value of each series, in random order. None repeats until all are drawn."""
    by_series = {value.series: value for value in parse_lines(lines) if value.field == FIELD}
    values = list(by_series.values())
    Random(1).shuffle(values)
    return cycle(values)


def _time_next(reader: NodeReader, select: Callable[[str], dict[str, str]], expected: Iterator[Value]) -> float:
    """The request has no range of time, so the node must find the right group itself."""
    value = next(expected)
    answer = reader.get("/aggregate", {"field": FIELD, "function": "last", **select(value.series)})
    assert [(row["last_time"], row["last"]) for row in answer.rows] == [(value.time, value.number)], (answer, value)
    return answer.milliseconds
