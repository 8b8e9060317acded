"""The client fetches the metadata of a real server, and reports one that does not answer."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest

from etcdmeta.errors import Unavailable
from etcdmeta.influxdb import SourceKind, SourceUnreadable, decode, detect_source
from etcdmeta.influxdb.client import fetch_metastore_backup
from tests.influxdb_server.server import HOST, InfluxServer

pytestmark = pytest.mark.xdist_group("influxdb-server")

TIMEOUT = 60.0


def test_the_metadata_is_fetched(start_server: Callable[..., InfluxServer]) -> None:
    server = start_server()
    source = detect_source(fetch_metastore_backup(server.backup_address, timeout=TIMEOUT))
    assert source.kind is SourceKind.LEGACY_BACKUP
    empty = decode(source.data)
    assert not empty.Databases
    server.query('CREATE DATABASE "метрики"')
    changed = decode(detect_source(fetch_metastore_backup(server.backup_address, timeout=TIMEOUT)).data)
    assert [database.Name.decode() for database in changed.Databases] == ["метрики"]
    assert changed.Index > empty.Index


def test_the_http_port_is_recognised(start_server: Callable[..., InfluxServer]) -> None:
    server = start_server()
    with pytest.raises(SourceUnreadable, match="answers with HTTP") as caught:
        fetch_metastore_backup(f"{HOST}:{server.http_port}", timeout=TIMEOUT)
    assert "8088" in str(caught.value.remedy)


def test_a_frozen_and_a_stopped_server_are_reported(start_server: Callable[..., InfluxServer]) -> None:
    server = start_server()
    os.kill(server.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, server.pid, os.WSTOPPED | os.WNOWAIT)  # its threads may continue for a moment
    try:
        with pytest.raises(Unavailable, match=r"did not answer within 0\.3 s"):
            fetch_metastore_backup(server.backup_address, timeout=0.3)
    finally:
        os.kill(server.pid, signal.SIGCONT)
    fetch_metastore_backup(server.backup_address, timeout=TIMEOUT)
    server.stop()
    with pytest.raises(Unavailable, match="Connection refused"):
        fetch_metastore_backup(server.backup_address, timeout=TIMEOUT)
