"""The scenario for a node whose ``/read`` takes a selection.

The expected answers do not come from `Selection`, because most nodes under test use that class themselves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple
from urllib.parse import quote, urlencode

from etcdmeta.model.routing import series_key
from etcdmeta.nodetest.results import NotOffered
from etcdmeta.nodetest.shard import CountedDatabase
from etcdmeta.nodetest.stage import Stage

_A, _B, _A_IN_ZONE = "cpu,host=a", "cpu,host=b", "cpu,host=a,zone=x"
_A_OF_CPU2, _A_OF_C_U = "cpu2,host=a", r"c\ u,host=a"
_WITHOUT_HOST = ("cpu", "cpu,ghost=a", "cpu,zone=a", r"cpu,note=x\,host\=a")
_ODD_HOSTS = ("ab", "ba", "A", "ä", "a b", "a+b", "a,b", "a=b", "a'", '"a"', "a%", "%61", "a_", "a.", "a*", "a|b", "(a")
"""A prefix, a pattern, SQL or a second decoding confuses each of these with another host, or fails."""
_ODD_SERIES = {host: series_key("cpu", {"host": host}).decode() for host in _ODD_HOSTS}
_CPU = (_A, _B, _A_IN_ZONE, *_WITHOUT_HOST, *_ODD_SERIES.values())
_SERIES = (*_CPU, _A_OF_CPU2, _A_OF_C_U)
_FIELDS = ("load", "load1", "idle")


class _Case(NamedTuple):
    """The parameters of a read, and the series and fields that they select."""

    parameters: dict[str, str | list[str]]
    series: Collection[str]
    fields: Collection[str] = _FIELDS


def _list_cases() -> Iterator[_Case]:
    yield _Case({"measurement": "cpu"}, _CPU)
    yield _Case({"measurement": "c u"}, [_A_OF_C_U])
    yield _Case({"tag.host": "a"}, [_A, _A_IN_ZONE, _A_OF_CPU2, _A_OF_C_U])
    yield _Case({"tag.host": "a", "tag.zone": "x"}, [_A_IN_ZONE])
    yield _Case({"tag.host": ""}, _WITHOUT_HOST)
    yield _Case({"series": _A}, [_A])
    yield _Case({"series": list(_ODD_SERIES.values())}, _ODD_SERIES.values())
    yield _Case({"series": [_A, _B], "tag.host": "b"}, [_B])
    yield _Case({"field": "load"}, _SERIES, ["load"])
    yield _Case({"field": ["load1", "idle"]}, _SERIES, ["load1", "idle"])
    yield _Case({"measurement": "cpu", "tag.host": ["a", "b"], "field": "idle"}, [_A, _A_IN_ZONE, _B], ["idle"])
    for host, series in _ODD_SERIES.items():
        yield _Case({"tag.host": host}, [series])
    for wildcard in ("%", ".*"):
        yield _Case({"measurement": wildcard}, [])
        yield _Case({f"tag.{wildcard}": "a"}, [])
        yield _Case({"field": wildcard}, [])


def select_among_similar_series(stage: Stage) -> None:
    a, _, _ = stage.machines
    if not stage.offers_selections(a):
        raise NotOffered("the node's /read does not answer with the header X-Selects: true")
    database = CountedDatabase(stage, replicas=1)
    stage.note("create a database with one replica, so that each node has some of the series")
    points = database.write_series(a, _SERIES, _FIELDS)
    for case in _list_cases():
        selection = urlencode(case.parameters, doseq=True, quote_via=quote)
        selected = [point for point in points if point.key.series in case.series and point.key.field in case.fields]
        for machine in stage.machines:
            with stage.without_notes():
                database.select_and_compare(machine, selection, selected)
