"""Reads the parameters of requests. All functions raise `InvalidInput`."""

import difflib
import re
from collections.abc import AsyncGenerator, AsyncIterable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

import pyarrow as pa
from aiohttp import web

from etcdmeta.dataplane.query_limits import DEFAULT_QUERY_TIMEOUT_SECONDS
from etcdmeta.errors import InvalidInput
from etcdmeta.model.durations import SECOND, parse_typed_duration
from etcdmeta.model.times import MAX_TIME, MIN_TIME, CalendarTime, parse_typed_time
from etcdmeta.node import Selection
from etcdmeta.node.asking.reading import WantedRows
from etcdmeta.node.data.queries import EDGES
from etcdmeta.node.data.series_keys import find_tag
from etcdmeta.reference.aggregates import FUNCTIONS, MAX_GROUPING_TAGS, Aggregation
from etcdmeta.reference.operators import OPERATOR_RULE

_Choice = TypeVar("_Choice", bound=str)

_TAG_PREFIX = "tag."
_OF_SELECTION = ("measurement", "series", "field")
_OF_READ = ("db", "rp", "start", "end", "consistent", "format", *_OF_SELECTION)
_OF_AGGREGATION = ("every", "by", "function", "timeout")
_OF_LIST = (*_OF_READ, "timeout")
_OF_DELETION = ("q", "db", "rp", "params", "min_copies", "dry_run")
_OF_INFLUXDB_ANSWERS = ("pretty", "chunked", "chunk_size", "epoch", "precision")
_OF_PRESENTATION = (*_OF_INFLUXDB_ANSWERS, "time_precision", "time_format", "time_zone", "query_id")
"""A read ignores these even beside a selection, because they cannot ask for fewer points."""
_OF_CLIENTS = ("u", "p", "_")
"""Libraries add these to each request: InfluxDB's credentials, and a number that defeats caches."""
_SELECTING_WORDS = (
    *_OF_SELECTION,
    *("tag", "host", "hostname", "metric", "name"),
    *("select", "match", "filter", "where", "query", "q"),
    *("start", "end", "stop", "from", "to", "time", "since", "until", "last", "policy"),
    *("every", "by", "function"),
)
_MIN_SIMILARITY = 0.8
_COMPARISON = re.compile("[!<>]")


def get_database(parameters: Mapping[str, str]) -> str:
    database = parameters.get("db")
    if not database:
        raise InvalidInput("database is required", remedy="add ?db=NAME")
    return database


def get_min_copies(parameters: Mapping[str, str]) -> int | None:
    if not (text := parameters.get("min_copies")):
        return None
    with suppress(ValueError):
        if int(text) >= 1:
            return int(text)
    raise _invalid("min_copies", text, "it is an integer of at least 1", "for example min_copies=2; or leave it out")


def get_wanted_rows(request: web.Request, now: int) -> WantedRows:
    return WantedRows(
        database=get_database(request.query),
        policy=request.query.get("rp", ""),
        start=_get_time(request, "start", MIN_TIME, now),
        end=_get_time(request, "end", MAX_TIME, now),
        selection=_get_selection(request),
        consistent=request.query.get("consistent") != "false",
    )


def wants_arrow(request: web.Request, default_format: str) -> bool:
    if default_format == "lines":  # Before a read had formats, it ignored this parameter, and scripts still send it.
        return "arrow" in request.query.getall("format", ())
    return _choose("format", _get_one(request, "format") or default_format, (default_format, "arrow")) == "arrow"


def get_aggregation(request: web.Request) -> Aggregation:
    _refuse_unknown(request, (*_OF_READ, *_OF_AGGREGATION))
    if _get_one(request, "field") is None:
        raise InvalidInput("field is required", remedy="add &field=NAME")
    names = request.query.getall("function", FUNCTIONS)
    functions = tuple(_choose("function", name, FUNCTIONS + EDGES) for name in names)
    return Aggregation(every=_get_duration(request, "every"), by=_get_grouping_tags(request), functions=functions)


def _get_grouping_tags(request: web.Request) -> str | tuple[str, ...] | None:
    names: list[str] = request.query.getall("by", [])
    if "" in names:
        raise _invalid("by", "", "it is the name of a tag", "for example by=host; leave it out to join all series")
    if len(names) <= 1:
        return request.query.get("by")
    if len(names) > MAX_GROUPING_TAGS:
        raise _invalid("by", names, f"a request groups by at most {MAX_GROUPING_TAGS} tags", "leave out some of them")
    for name in names:
        if "\0" in name:  # Arrow's C interface would cut the name off there.
            raise _invalid("by", name, "the name of a column cannot have the character NUL", "group by this tag alone")
    return tuple(names)


def check_list_parameters(request: web.Request) -> None:
    _refuse_unknown(request, _OF_LIST)


def get_listed_tag(request: web.Request) -> str:
    tag = _get_one(request, "tag")
    if not tag:
        raise InvalidInput("tag is required", remedy="add &tag=NAME; /tags lists the names")
    _refuse_unknown(request, (*_OF_LIST, "tag"))
    return tag


def get_timeout(request: web.Request) -> float:
    """Returns seconds."""
    timeout = _get_duration(request, "timeout")
    return DEFAULT_QUERY_TIMEOUT_SECONDS if timeout is None else timeout / SECOND


def _get_selection(request: web.Request) -> Selection:
    query = request.query
    return Selection(
        _get_one(request, "measurement"),
        tags={name.removeprefix(_TAG_PREFIX): query.getall(name) for name in query if name.startswith(_TAG_PREFIX)},
        series=query.getall("series", None),
        fields=query.getall("field", None),
    )


def _get_time(request: web.Request, name: str, default: int, now: int) -> int:
    text = request.query.get(name) or str(default)
    with suppress(ValueError):
        return max(MIN_TIME, min(int(text), MAX_TIME))
    try:
        # In a URL, the plus of "now+1h" or of a time zone arrives as a space.
        return CalendarTime(parse_typed_time(re.sub(r"(^now|:[0-9.]+) ", r"\1+", text), now=now))
    except InvalidInput as error:
        raise _invalid(name, text, error.rule, error.remedy) from None


def _get_duration(request: web.Request, name: str) -> int | None:
    text = _get_one(request, name)
    if text is None:
        return None
    duration = int(parse_typed_duration(text, allow_forever=False))
    if duration <= 0:
        raise _invalid(name, text, "it must be longer than 0", f"for example {name}=1m")
    return duration


def _get_one(request: web.Request, name: str) -> str | None:
    values: list[str] = request.query.getall(name, [])
    if len(values) > 1:
        raise _invalid(name, values, f"{request.path} takes one {name}", "leave out the others")
    return request.query.get(name)


def _choose(name: str, text: str, choices: Sequence[_Choice]) -> _Choice:
    for choice in choices:
        if text == choice:
            return choice
    raise _invalid(name, text, f"it is one of {', '.join(choices)}", f"for example {name}={choices[-1]}")


def _invalid(name: str, value: object, rule: str | None, remedy: str | None) -> InvalidInput:
    return InvalidInput(f"invalid value for {name}: {value!r}", value=value, rule=rule, remedy=remedy)


# --- Unknown parameters


def check_deletion_parameters(form: Mapping[str, str]) -> None:
    """A parameter that is ignored might have been meant to spare points, like ``dryrun`` or ``end``."""
    for name in sorted(set(form).difference(_OF_DELETION, _OF_INFLUXDB_ANSWERS, _OF_CLIENTS)):
        raise InvalidInput(
            f"a deletion has no parameter {name!r}",
            value=name,
            rule="it takes db, q, params, min_copies and dry_run, and only the statement selects points",
            remedy="correct it or leave it out; encode q for the URL, as `curl --data-urlencode` does",
        )
    if form.get("rp"):
        rule = "a statement deletes from all retention policies of the database"
        raise _invalid("rp", form["rp"], rule, "if you want that, leave out rp; in the influx shell, enter `clear rp`")


async def refuse_false_selections(
    request: web.Request, batches: AsyncIterable[pa.RecordBatch]
) -> AsyncGenerator[pa.RecordBatch, None]:
    """Passes on the rows of a read, unless an unknown parameter seems to ask for fewer of them.

    Other unknown parameters are ignored, because clients such as InfluxDB's send their own.
    """
    unknown = _find_unknown(request, _OF_READ)
    has_selection = _get_selection(request) != Selection()
    for name in unknown:
        may_select = has_selection or _resembles_selection(name)
        if may_select and name not in _OF_PRESENTATION:
            raise _unknown(request, name)
    async for batch in batches:
        for name in unknown:
            if _is_meant_as_tag(request, name, batch["series"].dictionary):
                raise _unknown(request, name)
        yield batch


def _is_meant_as_tag(request: web.Request, name: str, keys: pa.StringArray) -> bool:
    values = find_tag(keys, name).drop_null()
    if name in _OF_PRESENTATION:  # Points may have a tag such as epoch, so only its value tells the two apart.
        return not set(request.query.getall(name)).isdisjoint(values.unique().to_pylist())
    return len(values) > 0


def _refuse_unknown(request: web.Request, known: Collection[str]) -> None:
    for name in _find_unknown(request, known):
        raise _unknown(request, name)


def _find_unknown(request: web.Request, known: Collection[str]) -> list[str]:
    names = set(request.query).difference(known, _OF_CLIENTS)
    return sorted(name for name in names if not name.startswith(_TAG_PREFIX))


def _resembles_selection(name: str) -> bool:
    """Such as ``Series``, ``feild``, ``tags``, ``tag[host]``, ``_measurement`` or ``load>1``."""
    if _COMPARISON.search(name):
        return True
    first_word, *_ = re.split("[^a-z]", name.lower().lstrip("_ "))
    return bool(difflib.get_close_matches(first_word, _SELECTING_WORDS, cutoff=_MIN_SIMILARITY))


def _unknown(request: web.Request, name: str) -> InvalidInput:
    rule = "points are chosen by db, rp, start, end, measurement, tag.NAME, series and field"
    if _COMPARISON.search(name):
        rule = f"{OPERATOR_RULE}; {rule}"
    return InvalidInput(
        f"{request.path} has no parameter {name!r}",
        value=name,
        rule=rule,
        remedy="write it like &measurement=cpu&tag.host=a&field=load; `etcdmeta help reference` has all parameters",
    )
