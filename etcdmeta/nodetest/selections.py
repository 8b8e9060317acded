"""The scenario for a node whose ``/read`` takes a selection.

The expected answers do not come from `Selection`, because most nodes under test use that class themselves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple
from urllib.parse import quote, urlencode

from etcdmeta.model.routing import series_key
from etcdmeta.nodetest.machines import Machine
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
SERIES = (*_CPU, _A_OF_CPU2, _A_OF_C_U)
FIELDS = ("load", "load1", "idle")


class Case(NamedTuple):
    """The parameters of a read, and the series and fields that they select."""

    parameters: dict[str, str | list[str]]
    series: Collection[str]
    fields: Collection[str] = FIELDS


def list_cases() -> Iterator[Case]:
    yield Case({"measurement": "cpu"}, _CPU)
    yield Case({"measurement": "c u"}, [_A_OF_C_U])
    yield Case({"tag.host": "a"}, [_A, _A_IN_ZONE, _A_OF_CPU2, _A_OF_C_U])
    yield Case({"tag.host": "a", "tag.zone": "x"}, [_A_IN_ZONE])
    yield Case({"tag.host": ""}, _WITHOUT_HOST)
    yield Case({"series": _A}, [_A])
    yield Case({"series": list(_ODD_SERIES.values())}, _ODD_SERIES.values())
    yield Case({"series": [_A, _B], "tag.host": "b"}, [_B])
    yield Case({"field": "load"}, SERIES, ["load"])
    yield Case({"field": ["load1", "idle"]}, SERIES, ["load1", "idle"])
    yield Case({"measurement": "cpu", "tag.host": ["a", "b"], "field": "idle"}, [_A, _A_IN_ZONE, _B], ["idle"])
    for host, series in _ODD_SERIES.items():
        yield Case({"tag.host": host}, [series])
    for wildcard in ("%", ".*"):
        yield Case({"measurement": wildcard}, [])
        yield Case({f"tag.{wildcard}": "a"}, [])
        yield Case({"field": wildcard}, [])


def require_selections(stage: Stage, machine: Machine, feature: str) -> None:
    """Raises `NotOffered`. A node that was written for only two requests may crash at a third, so ask this first."""
    if not stage.offers_selections(machine):
        raise NotOffered(f"{feature} need selections, which the node does not offer")


def select_among_similar_series(stage: Stage) -> None:
    a, _, _ = stage.machines
    if not stage.offers_selections(a):
        raise NotOffered("the node's /read does not answer with the header X-Selects: true")
    database = CountedDatabase(stage, replicas=1)
    stage.note("create a database with one replica, so that each node has some of the series")
    points = database.write_series(a, SERIES, FIELDS)
    for case in list_cases():
        selection = urlencode(case.parameters, doseq=True, quote_via=quote)
        selected = [point for point in points if point.key.series in case.series and point.key.field in case.fields]
        for machine in stage.machines:
            with stage.without_notes():
                database.select_and_compare(machine, selection, selected)
