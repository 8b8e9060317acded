"""The scenario for a node that lists the series of a shard at ``/shard/list-series``."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import product

import pyarrow as pa

from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.names import pluralize
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Selection
from etcdmeta.node.data.queries import Question
from etcdmeta.node.wire.encoding import ERASURE_PATH, LIST_SERIES_PATH
from etcdmeta.node.wire.questions import encode_query
from etcdmeta.nodetest import deletions, selections
from etcdmeta.nodetest.machines import Machine
from etcdmeta.nodetest.results import NotOffered, RuleBroken
from etcdmeta.nodetest.shard import CountedShard, SamplePoint
from etcdmeta.nodetest.stage import Stage
from etcdmeta.nodetest.wire import OwnerAnswer, ask_owner

_EVERYTHING = Question(b"", MIN_TIME, MAX_TIME, Selection())
_NAMED_SERIES = (r"d\ k,host=x\,y", r"disk,host=z,mount\ point=x\=y", "disk")
_NAMED_FIELDS = ("free", "used")
_NAMES = {
    "measurements": ("d k", "disk"),
    "tags": ("host", "mount point"),
    "fields": _NAMED_FIELDS,
    "tag.host": ("x,y", "z"),
    "tag.mount point": ("x=y",),
    "tag.absent": (),
}
"""What those series have, by the request."""


def list_changing_series(stage: Stage) -> None:
    a, b, c = stage.machines
    selections.require_selections(stage, a, "lists")
    shard = _ListedShard(stage, a)
    shard.require_lists(a)
    _list_selections(stage, shard, a)
    _list_names(stage, shard, a)
    _list_ranges(stage, shard, a)
    shard.overwrite(a, shard.first_points)
    shard.list_all(a)
    if deletions.offers_deletions(stage, a):
        _list_after_deletions(shard, a)

    stage.note(f"kill -9 {a}, and start it again")
    stage.kill(a)
    stage.start(a)
    shard.list_all(a)
    shard.copy(a, b)
    shard.list_all(b)

    shard.require_refusal(c, "is not an owner")
    shard.serve_only_from(b)
    shard.require_refusal(a, "does not serve the shard")


def _list_selections(stage: Stage, shard: _ListedShard, owner: Machine) -> None:
    shard.write_series(owner, selections.SERIES, selections.FIELDS)
    shard.list_all(owner)
    for case in selections.list_cases():
        # The first points of the shard have other fields, and the cases do not know of them.
        selection = _to_selection({"field": list(selections.FIELDS), **case.parameters})
        with stage.without_notes():
            answer = shard.fetch_list(owner, _EVERYTHING._replace(selection=selection))
            _compare(owner, _read_entries(answer), _format_entries(product(case.series, case.fields)))


def _to_selection(parameters: dict[str, str | list[str]]) -> Selection:
    measurement = parameters.get("measurement")
    assert not isinstance(measurement, list)
    tags = {name.removeprefix("tag."): values for name, values in parameters.items() if name.startswith("tag.")}
    return Selection(measurement, tags=tags, series=parameters.get("series"), fields=parameters.get("field"))


def _list_names(stage: Stage, shard: _ListedShard, owner: Machine) -> None:
    points = shard.write_series(owner, _NAMED_SERIES, _NAMED_FIELDS)
    question = _EVERYTHING._replace(selection=Selection(series=_NAMED_SERIES))
    for only, names in _NAMES.items():
        with stage.without_notes():
            answer = shard.fetch_list(owner, question._replace(request=only.encode()))
            if answer.column_names == ["name"]:
                _compare(owner, set(_read_texts(answer, "name")), set(names))
            else:
                _compare(owner, _read_entries(answer), _find_entries(points))


def _list_ranges(stage: Stage, shard: _ListedShard, owner: Machine) -> None:
    """Each range is one nanosecond long, so its points are at both of its ends."""
    points = shard.list_acknowledged()
    for at in sorted({point.key.time for point in points}):
        required = _find_entries(point for point in points if point.key.time == at)
        with stage.without_notes():
            answer = shard.fetch_list(owner, _EVERYTHING._replace(start=at, end=at + 1))
            _compare(owner, _read_entries(answer), required, tolerated=_find_entries(points))


def _list_after_deletions(shard: _ListedShard, owner: Machine) -> None:
    """The first deletion leaves the series one of its times, and the second leaves it nothing."""
    points = shard.write_series(owner, [deletions.SELECTED], _NAMED_FIELDS)
    first, *_, last = sorted({point.key.time for point in points})
    shard.list_all(owner)
    for start, end in ((first, last), (last, last + 1)):
        covered = [point for point in points if start <= point.key.time < end]
        shard.delete(owner, deletions.make_statement(start, end), covered)
        shard.list_all(owner)
        # Only from then on does a `DatabaseNode` ask its storage for the list again.
        shard.await_erasure(owner)
        shard.list_all(owner)
    shard.overwrite(owner, points[:1])
    shard.list_all(owner)


class _ListedShard(CountedShard):
    """A shard whose owners the test asks directly, so that no other owner can answer in their place."""

    def require_lists(self, owner: Machine) -> None:
        """Raises `NotOffered`."""
        self._ask(owner, LIST_SERIES_PATH, _EVERYTHING)

    def list_all(self, owner: Machine) -> None:
        answer = self.fetch_list(owner, _EVERYTHING)
        _compare(owner, _read_entries(answer), _find_entries(self.list_acknowledged()))

    def fetch_list(self, owner: Machine, question: Question) -> pa.Table:
        self._stage.note(f"ask {owner} for {_describe(question)}")
        try:
            return self._ask_until_served(owner, LIST_SERIES_PATH, question)
        except NotOffered:
            raise RuleBroken(f"{owner} has offered {LIST_SERIES_PATH}, but does not answer this request") from None

    def await_erasure(self, owner: Machine) -> None:
        """A node that deletes in its own way cannot tell."""
        with suppress(NotOffered):
            self._ask_until_served(owner, ERASURE_PATH)
            self._stage.note(f"{owner} has erased the deleted rows")

    def require_refusal(self, machine: Machine, reason: str) -> None:
        self._stage.update_map(machine)
        self._stage.note(f"ask {machine}, which {reason}, for the series")
        # After an answer that looks like an unknown path, an asker reads the rows, which the gate refuses.
        with suppress(NotOffered):
            answer = self._ask(machine, LIST_SERIES_PATH, _EVERYTHING)
            if not isinstance(answer, EtcdMetaError):
                lacking = _find_entries(self.list_acknowledged()) - _read_entries(answer)
                raise RuleBroken(f"{machine} {reason}, but its gate admits a request for a list", sorted(lacking))

    def _ask_until_served(self, owner: Machine, path: str, question: Question | None = None) -> pa.Table:
        tables: list[pa.Table] = []

        def find_problem() -> str:
            answer = self._ask(owner, path, question)
            if isinstance(answer, EtcdMetaError):
                return f"{owner} answers {path} with: {answer.message}"
            tables.append(answer)
            return ""

        self._stage.wait_until(find_problem)
        return tables.pop()

    def _ask(self, machine: Machine, path: str, question: Question | None) -> OwnerAnswer:
        stage = self._stage
        query, body = "", None
        if question is not None:
            query = f"&start={question.start}&end={question.end}"
            body = encode_query(question, stage.step_limit)
        ask = partial(ask_owner, self.make_destination(machine), path, query, body, stage.step_limit)
        return stage.receive(stage.begin(ask), machine)


def _describe(question: Question) -> str:
    text = f"the list of {question.request.decode() or 'series'}"
    if question.selection != _EVERYTHING.selection:
        text += f" in {question.selection}"
    if question.start != _EVERYTHING.start:
        text += f" with {question.start} <= time < {question.end}"
    return text


def _compare(owner: Machine, found: set[str], required: set[str], tolerated: Collection[str] = ()) -> None:
    if lacking := required - found:
        problem = f"the list of {owner} lacks {len(lacking):,} of {pluralize(len(required), 'name')}"
        raise RuleBroken(problem, sorted(lacking))
    if others := found.difference(required, tolerated):
        raise RuleBroken(f"the list of {owner} has names that are deleted, or are not selected", sorted(others))


def _find_entries(points: Iterable[SamplePoint]) -> set[str]:
    return _format_entries((point.key.series, point.key.field) for point in points)


def _read_entries(answer: pa.Table) -> set[str]:
    return _format_entries(zip(_read_texts(answer, "series"), _read_texts(answer, "field"), strict=True))


def _format_entries(pairs: Iterable[tuple[str, str]]) -> set[str]:
    return {f"{series} {field}" for series, field in pairs}


def _read_texts(answer: pa.Table, column: str) -> Sequence[str]:
    if answer.column_names.count(column) != 1:
        raise RuleBroken(f"a list has the columns {answer.column_names}, but needs one that is named {column!r}")
    texts: list[str] = answer[column].to_pylist()
    if not all(isinstance(text, str) for text in texts):
        raise RuleBroken(f"the column {column!r} of a list has nulls, or other values that are not strings")
    return texts
