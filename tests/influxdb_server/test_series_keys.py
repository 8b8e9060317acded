"""The keys that `etcdmeta.point_hash` hashes are those of a real server."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from etcdmeta.model.routing import series_key
from tests.influxdb_server.server import InfluxServer

pytestmark = pytest.mark.xdist_group("influxdb-server")

SERIES = {
    "cpu": ("cpu", {}),
    "cpu,z=1,a-b=2,a=3,B=4,ä=ü": ("cpu", {"z": "1", "a-b": "2", "a": "3", "B": "4", "ä": "ü"}),
    r"c\ p\,u=,k\=\,=v\ \=\,": ("c p,u=", {"k=,": "v =,"}),
    r"order,a\ b=1,a0=2,aa=3": ("order", {"a b": "1", "a0": "2", "aa": "3"}),
    r'quotes,path=C:\dir,"k"="v"': ("quotes", {"path": r"C:\dir", '"k"': '"v"'}),
}


def test_series_keys(start_server: Callable[..., InfluxServer]) -> None:
    server = start_server()
    server.query("CREATE DATABASE d")
    server.write("d", "autogen", "".join(f"{line} value=1\n" for line in SERIES))
    shown = server.query("SHOW SERIES ON d")[0]["series"][0]["values"]
    assert {key for (key,) in shown} == {series_key(*series).decode() for series in SERIES.values()}
