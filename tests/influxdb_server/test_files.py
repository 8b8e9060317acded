"""A real server starts with the files that etcdmeta writes, and shows the same metadata."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from etcdmeta.cache.metadata import ClusterMetadata
from etcdmeta.influxdb import Dialect, decode, export_data, read_metadata
from tests.commands.conftest import MONDAY, SimulatedCluster
from tests.influxdb.fixture_files import FIXTURES, MESSAGE_FILES, fixture_name
from tests.influxdb_server.server import InfluxServer, Login, StatementRefused
from tests.influxdb_server.shown_metadata import (
    shown_by_server,
    shown_from_data,
    shown_from_snapshot,
    without_dangling_grants,
)
from tests.influxdb_server.stored_data import fetch_data, to_comparable

pytestmark = pytest.mark.xdist_group("influxdb-server")

FILES = [path for path, _ in MESSAGE_FILES] + [FIXTURES / "v1.6-upgraded-from-0.9" / "meta.db"]


def make_case(path: Path) -> object:
    """Each version has a rich file. Its other sizes reach the server in the same form as those of the newest one."""
    is_repetition = path.stem in ("zero", "small", "large") and path.parent.name != "v1.6-go"
    return pytest.param(path, id=fixture_name(path), marks=[pytest.mark.soak] if is_repetition else [])


@pytest.mark.long
@pytest.mark.parametrize("path", [make_case(path) for path in FILES])
def test_a_server_shows_the_metadata_of_a_written_file(path: Path, start_server: Callable[..., InfluxServer]) -> None:
    """Some of the files have nodes. Version 1.x has no nodes, but everything else must be kept."""
    metadata, problems = read_metadata(path.read_bytes(), now=1)
    assert not problems.has_refused
    expected = without_dangling_grants(shown_from_data(decode(path.read_bytes())))
    assert shown_from_snapshot(metadata.snapshot) == expected
    data, _ = export_data(metadata, Dialect.V1)
    server = start_server(meta=data.SerializeToString())
    assert shown_by_server(server) == expected
    # Deleted and truncated groups, hashes and counters, which SHOW … omits.
    assert to_comparable(fetch_data(server)) == to_comparable(data)


@pytest.mark.long
def test_users_can_log_in_with_their_passwords(start_server: Callable[..., InfluxServer]) -> None:
    metadata, _ = read_metadata((FIXTURES / "v1.6" / "meta.db").read_bytes(), now=1)
    data, _ = export_data(metadata, Dialect.V1)
    users = json.loads((FIXTURES / "v1.6" / "users.json").read_text())
    server = start_server(meta=data.SerializeToString(), auth=True)
    assert shown_by_server(server, Login("admin", users["admin"]["password"])) == shown_from_data(data)
    assert set(users) == {user.Name.decode() for user in data.Users}
    for name, expected in users.items():
        login = Login(name, expected["password"])
        status, _ = server.http("/query", {"q": "SHOW DATABASES"}, login)
        assert status == expected["auth_ok_http_status"]
        if status == 200:
            (shown,) = server.influx("SHOW DATABASES", login)
            assert [name for (name,) in shown["series"][0]["values"]] == expected["show_databases_as_user"]
        with pytest.raises(StatementRefused, match="authorization failed"):
            server.influx("SHOW DATABASES", login._replace(password=login.password + "x"))


def test_a_server_shows_an_exported_snapshot(start_server: Callable[..., InfluxServer]) -> None:
    cluster = SimulatedCluster()
    cluster.add_nodes(3)
    cluster.add_database(replicas=2)
    cluster.add_group(MONDAY)
    data, _ = export_data(ClusterMetadata(cluster.snapshot, {}, {}), Dialect.V1)
    server = start_server(meta=data.SerializeToString())
    assert shown_by_server(server) == shown_from_data(data) == shown_from_snapshot(cluster.snapshot)
