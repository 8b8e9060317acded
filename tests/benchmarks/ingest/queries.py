"""The goals for selections and queries. Of three nodes, the one that does not own the shard gets all requests."""

import json
import math
import shutil
import statistics
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from urllib.parse import urlencode

import pyarrow as pa

from etcdmeta.node.data.batches import NO_ROWS
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.parquet import ParquetStorage
from tests.benchmarks.ingest.baselines import Influxd
from tests.benchmarks.ingest.client import DATABASE, Cost, ask, read_all
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.runs import POINTS_PER_GROUP
from tests.benchmarks.ingest.traffic import count_bytes
from tests.benchmarks.ingest.tsbs import INTERVAL, START, Load, make_bodies
from tests.benchmarks.measure import Pair, Result, Scale, format_amount, ratio, seconds

ROW = 43
FIELD = "usage_user"
MEAN = Aggregation(every=60 * 10**9, functions=("mean",))
ALLOWED_MILLISECONDS = 10
ALLOWED_BYTES = 4000


@dataclass(frozen=True)
class Questions:
    """The same questions for each server. Over HTTP, the answers are not parsed."""

    load: Load
    nodes: Nodes
    address: str
    influxd: Influxd | None

    @property
    def end(self) -> int:
        return START + math.ceil(self.load.points / self.load.hosts) * INTERVAL

    def read_host(self, host: str, form: str = "lines") -> bytes:
        return self._ask("/read", {"tag.hostname": host, "format": form})

    def read_host_of_influxd(self, host: str) -> bytes:
        """With the tags on each point, as the nodes return them, influxd would be slower."""
        return self.influxd.ask(f"SELECT *::field FROM cpu WHERE hostname = '{host}' AND {self._time_condition}")

    def average(self, form: str = "json") -> bytes:
        return self._ask("/aggregate", {"field": FIELD, "every": "1m", "function": "mean", "format": form})

    def average_in_influxd(self) -> bytes:
        return self.influxd.ask(f"SELECT mean({FIELD}) FROM cpu WHERE {self._time_condition} GROUP BY time(1m)")

    def prepare_average_in_storage(self) -> Callable[[], pa.Table]:
        """The function runs in this process, on the files of an owner."""
        folder = self.nodes.find_copies()[0]
        query = ShardQuery(
            request=MEAN.encode(),
            start=START,
            end=self.end,
            selection=Selection("cpu", fields=FIELD),
            rows=pa.RecordBatchReader.from_stream(NO_ROWS),
            shard_id=int(folder.name),
        )
        return partial(ParquetStorage(folder.parent).answer_query, query)

    def read_all(self) -> None:
        read_all(self.address, self.load.values)

    @property
    def _time_condition(self) -> str:
        return f"time >= {START} AND time < {self.end}"

    def _ask(self, path: str, parameters: dict[str, str]) -> bytes:
        scope = {"db": DATABASE, "start": START, "end": self.end, "measurement": "cpu"}
        return ask(self.address, f"{path}?{urlencode(scope | parameters)}")


def run(scale: Scale) -> Iterator[Result]:
    load = Load(scale.groups * POINTS_PER_GROUP)
    bodies = make_bodies(load)
    with ExitStack() as stack:
        influxd = None
        if shutil.which(Influxd.PROGRAM):
            influxd = Influxd(stack)
            influxd.measure(load, bodies)
        nodes = stack.enter_context(start_nodes(3))
        writing = nodes.measure(load, bodies)
        questions = Questions(load, nodes, nodes.find_non_owner().host, influxd)
        check_answers(questions)
        yield compare_one_host(questions, scale.rounds)
        yield compare_mean(questions, scale.rounds)
        yield compare_with_storage(questions, scale.rounds)
        yield from compare_bytes(questions)
        yield compare_with_writing(questions, writing, scale.rounds)


def check_answers(questions: Questions) -> None:
    means = json.loads(questions.average())
    points = list(map(_parse_line, questions.read_host("host_0").decode().splitlines()))
    assert means == MEAN.combine(questions.prepare_average_in_storage()()).to_pylist()
    assert [point["time"] for point in points] == list(range(START, questions.end, INTERVAL))
    if questions.influxd is None:
        return
    assert points == _parse_series(questions.read_host_of_influxd("host_0"))
    for ours, theirs in zip(means, _parse_series(questions.average_in_influxd()), strict=True):
        assert ours["time"] == theirs["time"], (ours, theirs)
        assert math.isclose(ours["mean"], theirs["mean"]), (ours, theirs)


def compare_one_host(questions: Questions, rounds: int) -> Result:
    """Each round asks for another host, because the storage keeps the rows of its last scans."""
    hosts = [f"host_{number + 1}" for number in range(rounds)]
    turns = [(partial(questions.read_host, host), partial(questions.read_host_of_influxd, host)) for host in hosts]
    return _compare_with_influxd(questions, "one host's points ÷ influxd", turns, goal=25)


def compare_mean(questions: Questions, rounds: int) -> Result:
    turns = [(questions.average, questions.average_in_influxd)] * rounds
    return _compare_with_influxd(questions, "the mean of a field for each minute ÷ influxd", turns, goal=1)


def compare_with_storage(questions: Questions, rounds: int) -> Result:
    alone = questions.prepare_average_in_storage()
    pairs = [Pair(_milliseconds(questions.average) - ALLOWED_MILLISECONDS, _milliseconds(alone)) for _ in range(rounds)]
    what = f"that mean through the cluster, less {ALLOWED_MILLISECONDS} ms ÷ the storage alone"
    return ratio(ROW, what, str(questions.load), pairs, unit="ms", goal=1.2)


def compare_bytes(questions: Questions) -> Iterator[Result]:
    requests = {
        "one host's points as lines": partial(questions.read_host, "host_0"),
        "one host's points as Arrow": partial(questions.read_host, "host_0", "arrow"),
        "the means as JSON": questions.average,
        "the means as Arrow": partial(questions.average, "arrow"),
    }
    owners = [node.host for node in questions.nodes.running if node.host != questions.address]
    for title, request in requests.items():
        what, setting = f"bytes between nodes, less {ALLOWED_BYTES:,} ÷ {title}", f"{questions.load}, 1 round"
        moved = count_bytes(owners, request)
        if moved is None:
            yield Result(ROW, what, setting, None, "×", goal=3)
        else:
            yield ratio(ROW, what, setting, [Pair(max(0, moved - ALLOWED_BYTES), len(request()))], unit="B", goal=3)


def compare_with_writing(questions: Questions, writing: Cost, rounds: int) -> Result:
    thousands = questions.load.values / 1000
    pairs = [Pair(thousands / seconds(questions.read_all), writing.thousands_per_second) for _ in range(rounds)]
    what = "values a second, reading all as Arrow ÷ writing"
    return ratio(ROW, what, str(questions.load), pairs, unit="k/s", goal=2, at_least=True)


def _compare_with_influxd(
    questions: Questions, what: str, turns: list[tuple[Callable, Callable]], goal: float
) -> Result:
    if questions.influxd is None:
        median = statistics.median(_milliseconds(ours) for ours, _ in turns)
        return Result(ROW, what, str(questions.load), None, "×", goal, ours=format_amount(median, "ms"))
    pairs = [Pair(_milliseconds(ours), _milliseconds(theirs)) for ours, theirs in turns]
    return ratio(ROW, what, str(questions.load), pairs, unit="ms", goal=goal)


def _milliseconds(action: Callable[[], object]) -> float:
    return 1000 * seconds(action)


def _parse_line(line: str) -> dict[str, int]:
    _key, fields, time = line.split(" ")
    pairs = (field.split("=") for field in fields.split(","))
    return {"time": int(time)} | {name: int(value.removesuffix("i")) for name, value in pairs}


def _parse_series(answer: bytes) -> list[dict]:
    (result,) = json.loads(answer)["results"]
    (series,) = result["series"]
    return [dict(zip(series["columns"], values, strict=True)) for values in series["values"]]
