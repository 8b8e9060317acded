"""The scenario for a node whose ``/aggregate`` has the functions ``first`` and ``last``.

It asks as a client, because each node has its own format for the queries on the wire.
"""

from __future__ import annotations

import json
from http import HTTPStatus
from urllib.parse import urlencode

from etcdmeta.demo.writer import Answer
from etcdmeta.model.durations import DAY
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import RowKey
from etcdmeta.nodetest import deletions, selections
from etcdmeta.nodetest.machines import Machine
from etcdmeta.nodetest.results import NotOffered, RuleBroken
from etcdmeta.nodetest.shard import CountedDatabase, SamplePoint
from etcdmeta.nodetest.stage import Stage, quote_answer

_BUSY, _QUIET = deletions.SELECTED, "mem,host=b"
_FIELD = "used"
_MONTH = 30 * DAY
"""Points that are so far apart are in different shard groups."""
_EDGES = {"first": min, "last": max}


def find_values_in_several_groups(stage: Stage) -> None:
    a, b, c = stage.machines
    selections.require_selections(stage, a, "last values")
    database = _SearchedDatabase(stage, replicas=1)
    now = database.start
    latest = database.write_at(a, _BUSY, now + 9)
    database.require_edges(a)

    database.write_at(a, _BUSY, now - 2 * _MONTH)
    for offset in (1, 3, 2):
        database.write_at(b, _QUIET, now - _MONTH + offset)
    database.compare_edges(_BUSY)
    database.compare_edges(_QUIET)
    database.compare_edges(_QUIET, start=now - _MONTH + 2, end=now - _MONTH + 3)

    # The newest group then has a point, but the truncated one has a later one.
    database.truncate(now + 5)
    in_new_group = database.write_at(c, _BUSY, now + 7)
    database.compare_edges(_BUSY)
    database.overwrite(c, [latest])
    database.compare_edges(_BUSY)

    if deletions.offers_deletions(stage, a):
        for point in (latest, in_new_group):
            database.delete(a, deletions.make_statement(point.key.time, point.key.time + 1), [point])
            database.compare_edges(_BUSY)


class _SearchedDatabase(CountedDatabase):
    """A database with single points at chosen times."""

    def write_at(self, via: Machine, series: str, at: int) -> SamplePoint:
        point = SamplePoint(RowKey(at, series, _FIELD), value=next(self._numbers) + 1)
        self._stage.note(f"write {point} through {via}")
        self._write(via, [point])
        return point

    def truncate(self, at: int) -> None:
        self._stage.note(f"truncate the newest shard group at {at}")
        self._stage.store.truncate_shard_groups(at, database=self._name, force=True)
        for machine in self._stage.machines:
            self._stage.update_map(machine)

    def require_edges(self, via: Machine) -> None:
        """Raises `NotOffered`. A storage with queries of its own may answer in any way, also with a lasting 503."""
        answers: list[Answer] = []

        def is_answered() -> bool:
            answers.append(self._stage.ask_once(via, self._make_path("last", _BUSY)))
            return answers[-1].status != HTTPStatus.SERVICE_UNAVAILABLE

        self._stage.give_time(is_answered)
        if _parse_edge(answers[-1], "last") is None:
            raise NotOffered(f"the node answers function=last at /aggregate with: {quote_answer(answers[-1])}")

    def compare_edges(self, series: str, start: int = MIN_TIME, end: int = MAX_TIME) -> None:
        """Asks each node for the first and the last value. Raises `RuleBroken`."""
        of_series = [point for point in self.list_acknowledged() if point.key.series == series]
        in_range = [point for point in of_series if start <= point.key.time < end]
        for edge, choose in _EDGES.items():
            for machine in self._stage.machines:
                with self._stage.without_notes():
                    self._compare_edge(machine, self._make_path(edge, series, start, end), edge, choose(in_range))

    def _compare_edge(self, via: Machine, path: str, edge: str, expected: SamplePoint) -> None:
        self._stage.note(f"ask {via} for {path}")
        answer = self._stage.ask_until_served(via, path)
        if _parse_edge(answer, edge) != (expected.key.time, expected.value):
            raise RuleBroken(f"{via} answers {quote_answer(answer)}, but the {edge} point is this one", [str(expected)])

    def _make_path(self, edge: str, series: str, start: int = MIN_TIME, end: int = MAX_TIME) -> str:
        parameters = {"db": self._name, "series": series, "field": _FIELD, "function": edge}
        if (start, end) != (MIN_TIME, MAX_TIME):
            parameters |= {"start": str(start), "end": str(end)}
        return f"/aggregate?{urlencode(parameters)}"


def _parse_edge(answer: Answer, edge: str) -> tuple[object, object] | None:
    """Returns the time and the value, or None if the answer has another form."""
    try:
        [row] = json.loads(answer.text)
        return row[f"{edge}_time"], row[edge]
    except (ValueError, TypeError, KeyError):
        return None
