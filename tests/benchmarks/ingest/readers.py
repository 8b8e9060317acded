"""Asks the nodes, influxd and VictoriaMetrics the same questions, and brings their answers into one form.

The time of an answer runs from the request to its last byte. Connecting and parsing do not count.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import urlencode

from tests.benchmarks.ingest.client import DATABASE, connect, request
from tests.benchmarks.ingest.loads import FIELD
from tests.benchmarks.ingest.tsbs import START

MEAN_PARAMETERS = {"field": FIELD, "every": "1m", "function": "mean"}


@dataclass(frozen=True)
class Scope:
    """The points that a question is about. ``measurements`` has one name, or all names of the database."""

    end: int
    start: int = START
    measurements: tuple[str, ...] = ("cpu",)
    tags: Mapping[str, str] = field(default_factory=dict)


class Value(NamedTuple):
    series: str
    field: str
    time: int
    number: float


class Mean(NamedTuple):
    time: int
    number: float


class LastValue(NamedTuple):
    group: str
    time: int
    number: float


class Answer(NamedTuple):
    milliseconds: float
    rows: list


@dataclass(frozen=True)
class NodeReader:
    address: str
    database: str = DATABASE

    def read_points(self, scope: Scope) -> Answer:
        return self.get("/read", spell_parameters(scope), parse_lines)

    def average_minutes(self, scope: Scope, minutes: int = 1) -> Answer:
        def parse(body: bytes) -> list[Mean]:
            return [Mean(row["time"], row["mean"]) for row in json.loads(body)]

        return self.get("/aggregate", spell_parameters(scope) | MEAN_PARAMETERS | {"every": f"{minutes}m"}, parse)

    def find_last_values(self, scope: Scope, tag: str) -> Answer:
        def parse(body: bytes) -> list[LastValue]:
            return [LastValue(row["tag"], row["last_time"], row["last"]) for row in json.loads(body)]

        return self.get("/aggregate", spell_parameters(scope) | {"field": FIELD, "function": "last", "by": tag}, parse)

    def list_tag_values(self, scope: Scope, tag: str) -> Answer:
        return self.get("/tag-values", spell_parameters(scope) | {"tag": tag})

    def get(self, path: str, parameters: Mapping[str, object], parse: Callable[[bytes], list] = json.loads) -> Answer:
        return _get(self.address, path, {"db": self.database, **parameters}, parse)


@dataclass(frozen=True)
class InfluxdReader:
    address: str

    def read_points(self, scope: Scope) -> Answer:
        """influxd would be slower with the tags on each point, or with the columns of all measurements in each row."""

        def parse(table: dict) -> Iterator[Value]:
            series = spell_key(table["name"], table["tags"])
            _time, *fields = table["columns"]
            for at, *numbers in table["values"]:
                yield from (Value(series, name, at, number) for name, number in zip(fields, numbers, strict=True))

        condition = self._spell_condition(scope)
        statements = (f"SELECT *::field FROM {name} WHERE {condition} GROUP BY *" for name in scope.measurements)
        return self._query(";".join(statements), parse)

    def average_minutes(self, scope: Scope, minutes: int = 1) -> Answer:
        (measurement,) = scope.measurements
        condition = self._spell_condition(scope)
        statement = f"SELECT mean({FIELD}) FROM {measurement} WHERE {condition} GROUP BY time({minutes}m) fill(none)"
        return self._query(statement, lambda table: map(Mean._make, table["values"]))

    def find_last_values(self, scope: Scope, tag: str) -> Answer:
        (measurement,) = scope.measurements
        statement = f'SELECT last({FIELD}) FROM {measurement} WHERE {self._spell_condition(scope)} GROUP BY "{tag}"'
        return self._query(statement, lambda table: (LastValue(table["tags"][tag], *row) for row in table["values"]))

    def list_tag_values(self, scope: Scope, tag: str) -> Answer:
        """Lists them for the whole measurement, which influxd does from its index alone."""
        (measurement,) = scope.measurements
        statement = f'SHOW TAG VALUES FROM {measurement} WITH KEY = "{tag}"'
        return self._query(statement, lambda table: (value for _tag, value in table["values"]))

    def _spell_condition(self, scope: Scope) -> str:
        tags = (f"\"{name}\" = '{value}'" for name, value in scope.tags.items())
        return " AND ".join([*tags, f"time >= {scope.start}", f"time < {scope.end}"])

    def _query(self, statements: str, parse_table: Callable[[dict], Iterator]) -> Answer:
        def parse(body: bytes) -> list:
            rows = []
            for result in json.loads(body)["results"]:
                assert "series" in result, f"{statements}: {result}"
                for table in result["series"]:
                    rows += parse_table(table)
            return sorted(rows)

        return _get(self.address, "/query", {"db": DATABASE, "q": statements, "epoch": "ns"}, parse)


@dataclass(frozen=True)
class VictoriaMetricsReader:
    """For loads with one measurement and one field. No answer comes from its cache."""

    address: str

    def read_points(self, scope: Scope) -> Answer:
        (measurement,) = scope.measurements

        def parse(body: bytes) -> list[Value]:
            rows = []
            for found in map(json.loads, body.splitlines()):
                tags = {name: value for name, value in found["metric"].items() if name not in ("__name__", "db")}
                series = spell_key(measurement, tags)
                for milliseconds, number in zip(found["timestamps"], found["values"], strict=True):
                    rows.append(Value(series, FIELD, milliseconds * 10**6, number))
            return sorted(rows)

        parameters = {"match[]": self._spell_series(scope), **self._spell_range(scope)}
        return _get(self.address, "/api/v1/export", parameters, parse)

    def list_times(self, scope: Scope) -> Answer:
        """Reads all fields of the scope, for any load. It rounds their values, so only their times are returned."""

        def parse(body: bytes) -> list[int]:
            return sorted(10**6 * each for line in body.splitlines() for each in json.loads(line)["timestamps"])

        labels = [f'__name__=~"({"|".join(scope.measurements)})_.*"']
        labels += (f'{name}="{value}"' for name, value in scope.tags.items())
        parameters = {"match[]": f"{{{','.join(labels)}}}", **self._spell_range(scope)}
        return _get(self.address, "/api/v1/export", parameters, parse)

    def average_minutes(self, scope: Scope, minutes: int = 1) -> Answer:
        """Like `find_last_values`, this is only for its cost. Its intervals and its rounding differ from the others."""
        series = f"{self._spell_series(scope)}[{minutes}m]"
        query = f"sum(sum_over_time({series})) / sum(count_over_time({series}))"
        # It names an interval by its end.
        times = {name: seconds + 60 * minutes for name, seconds in self._spell_range(scope).items()}
        return self._query("/api/v1/query_range", {"query": query, "step": f"{minutes}m", **times})

    def find_last_values(self, scope: Scope, tag: str) -> Answer:
        """It looks back five minutes, as Prometheus does, and so misses a group that has been silent for longer."""
        query = f"max(last_over_time({self._spell_series(scope)}[5m])) by ({tag})"
        return self._query("/api/v1/query", {"query": query, "time": scope.end // 10**9})

    def _query(self, path: str, parameters: Mapping[str, object]) -> Answer:
        return _get(self.address, path, {**parameters, "nocache": 1}, lambda body: json.loads(body)["data"]["result"])

    def _spell_series(self, scope: Scope) -> str:
        (measurement,) = scope.measurements
        labels = ",".join(f'{name}="{value}"' for name, value in scope.tags.items())
        return f"{measurement}_{FIELD}{{{labels}}}"

    def list_tag_values(self, scope: Scope, tag: str) -> Answer:
        path = f"/api/v1/label/{tag}/values"
        return _get(self.address, path, self._spell_range(scope), lambda body: sorted(json.loads(body)["data"]))

    def _spell_range(self, scope: Scope) -> dict[str, int]:
        return {"start": scope.start // 10**9, "end": scope.end // 10**9}


Reader = NodeReader | InfluxdReader | VictoriaMetricsReader


def spell_parameters(scope: Scope) -> dict[str, object]:
    """The scope as the parameters of a request to a node."""
    parameters = {"start": scope.start, "end": scope.end}
    if len(scope.measurements) == 1:
        parameters["measurement"] = scope.measurements[0]
    return parameters | {f"tag.{name}": value for name, value in scope.tags.items()}


def spell_key(measurement: str, tags: Mapping[str, str]) -> str:
    return ",".join([measurement, *(f"{name}={value}" for name, value in sorted(tags.items()))])


def parse_lines(body: bytes) -> list[Value]:
    """Returns the sorted values of lines that have only numbers, and no escapes."""
    values = []
    for line in body.decode().splitlines():
        key, fields, at = line.split(" ")
        measurement, *tags = key.split(",")
        series = spell_key(measurement, dict(tag.split("=") for tag in tags))
        for name, text in (pair.split("=") for pair in fields.split(",")):
            values.append(Value(series, name, int(at), float(text.removesuffix("i"))))
    return sorted(values)


def _get(address: str, path: str, parameters: Mapping[str, object], parse: Callable[[bytes], list]) -> Answer:
    target = f"{path}?{urlencode(parameters)}"
    with connect(address) as connection:
        connection.connect()
        start_time = time.perf_counter()
        body = request(connection, target)
        elapsed = time.perf_counter() - start_time
    return Answer(1000 * elapsed, parse(body))
