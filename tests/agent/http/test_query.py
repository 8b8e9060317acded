"""``/query`` with InfluxDB's clients, and who may use it. ``tests/influxdb_server`` compares it with a real server."""

from __future__ import annotations

import json
import logging
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web
from influxdb import InfluxDBClient

from etcdmeta import errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.http import passwords
from etcdmeta.agent.http import server as http_server
from etcdmeta.agent.http.query_forms import MAX_STATEMENTS
from etcdmeta.agent.membership import NodeMembership
from etcdmeta.errors import ConfigurationInvalid
from tests.agent import certs
from tests.agent.client import SECONDS
from tests.agent.http_client import StartAgent, ask, http_agent

__all__ = ["http_agent"]

ADMIN = "CREATE USER admin WITH PASSWORD 'hunter2' WITH ALL PRIVILEGES"
LOGIN: dict[str, Any] = {"q": "SHOW USERS", "u": "admin", "p": "hunter2"}
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


@pytest.mark.long
def test_all_metadata_methods_of_the_python_client(http_agent: StartAgent) -> None:
    store, port = http_agent()
    store.query(ADMIN)
    with InfluxDBClient("127.0.0.1", port, "admin", "hunter2", "d", timeout=SECONDS) as client:
        assert client.ping().startswith("1.6.7+etcdmeta")
        client.create_database("d")
        assert client.get_list_database() == [{"name": "d"}]
        client.create_retention_policy("p", "1d", 1, default=True)
        client.alter_retention_policy("p", duration="2d", replication=2, shard_duration="2h")
        client.drop_retention_policy("autogen")
        assert client.get_list_retention_policies() == [
            {"name": "p", "duration": "48h0m0s", "shardGroupDuration": "2h0m0s", "replicaN": 2, "default": True}
        ]
        client.create_continuous_query("q", "SELECT max(v) INTO t FROM m GROUP BY time(1m)", resample_opts="EVERY 9s")
        assert client.get_list_continuous_queries()[0]["d"][0]["name"] == "q"
        client.drop_continuous_query("q")
        assert client.get_list_continuous_queries() == [{"d": []}]
        client.create_user("ann", "old")
        client.set_user_password("ann", "it's \\new")
        assert store.verify_password("ann", "it's \\new")
        client.grant_admin_privileges("ann")
        assert client.get_list_users()[1] == {"user": "ann", "admin": True}
        client.revoke_admin_privileges("ann")
        client.grant_privilege("all", "d", "ann")
        client.revoke_privilege("write", "d", "ann")
        assert client.get_list_privileges("ann") == [{"database": "d", "privilege": "READ"}]
        client.drop_user("ann")
        client.drop_database("d")
        assert (client.get_list_database(), len(client.get_list_users())) == ([], 1)
    assert store.history(limit=1)[0].actor.startswith("admin@127.0.0.1 via ")


def test_requests_of_telegraf_grafana_and_curl(http_agent: StartAgent) -> None:
    _, port = http_agent()
    assert ask(port, headers=FORM, body=b"q=CREATE+DATABASE+%22telegraf%22").results == [{"statement_id": 0}]
    assert ask(port, "HEAD /ping").status == 204
    assert ask(port, "GET /query", q='SHOW RETENTION POLICIES on "telegraf"', epoch="ms").results[0]["series"]
    written = ask(port, "POST /write", db="telegraf", body=b"m v=1")
    assert (written.status, "--data-url" in written.text) == (501, True)
    failed, skipped = ask(port, q="SHOW measurements; DROP DATABASE telegraf").results
    assert "--data-url" in failed["error"]
    assert skipped == {"statement_id": 1, "error": "not executed"}
    file = b'--b\r\nContent-Disposition: form-data; name="q"; filename="q"\r\n\r\nSHOW DATABASES\r\n--b--\r\n'
    assert "telegraf" in ask(port, headers={"Content-Type": "multipart/form-data; boundary=b"}, body=file).text
    assert ask(port, q="SHOW USERS;" * (MAX_STATEMENTS + 1)).status == 400
    assert ask(port, q="SHOW USERS", params="[").status == 400
    large = ask(port, headers=FORM, body=b"q=SHOW USERS".ljust(2**20 + 1))
    assert (large.status, "1,048,576 bytes" in json.loads(large.text)["error"]) == (413, True)


@pytest.mark.long
def test_collectors_get_503_until_the_first_node_has_created_the_cluster(
    etcd_cluster, etcd_prefix, tmp_path, monkeypatch
):
    is_joining, may_join, join = threading.Event(), threading.Event(), NodeMembership.join

    def join_late(*arguments):
        is_joining.set()
        may_join.wait(SECONDS)
        return join(*arguments)

    monkeypatch.setattr(NodeMembership, "join", join_late)
    settings = {"endpoints": tuple(etcd_cluster.endpoints), "cluster": etcd_prefix, "timeout": SECONDS}
    settings |= {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0"}
    settings |= {"data_dir": tmp_path, "host": "db-1:8088", "data_url": "http://127.0.0.1:1"}
    agent = Agent(AgentConfig(**settings))
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(agent.stop)
        stack.callback(may_join.set)
        started = pool.submit(agent.start)
        assert is_joining.wait(SECONDS)
        port = agent.metrics_port
        for answer in (
            ask(port, q="CREATE DATABASE d"),
            ask(port, q="SELECT * FROM m", db="d"),
            ask(port, "POST /write", db="d", body=b"m v=1"),
            ask(port, "POST /api/v2/write", bucket="d", body=b"m v=1"),
        ):
            assert answer.status == 503, answer.text
            assert "its first node creates it" in answer.text
            assert "recover" not in answer.text
        may_join.set()
        started.result()
        assert ask(port, q="CREATE DATABASE d").status == 200


@pytest.mark.long
def test_only_a_fault_of_the_statement_comes_with_200(http_agent: StartAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    store, port = http_agent()
    monkeypatch.setattr(store.internal, "submit", Mock(side_effect=errors.Unavailable("no etcd")))
    answer = ask(port, q="SHOW DATABASES; CREATE DATABASE d")
    assert "statement 2 has failed, after the earlier ones were executed: no etcd" in answer.text

    for kind, status in [
        (errors.Unavailable, 503),
        (errors.WaitTimedOut, 503),
        (errors.ConflictPersists, 503),
        (errors.TooManyRequests, 503),
        (errors.StoreClosed, 503),
        (errors.ClusterRestored, 503),
        (errors.DatabaseExists, 200),
        (errors.ReadOnly, 200),
    ]:
        monkeypatch.setattr(store.internal, "submit", Mock(side_effect=kind("no")))
        assert ask(port, q="CREATE DATABASE d").status == status, kind


def test_web_pages_cannot_use_a_local_agent(http_agent: StartAgent) -> None:
    store, port = http_agent()
    browser = {"User-Agent": "Mozilla/5.0"}
    for method, headers in [
        ("POST", {"Origin": "http://evil.example"}),
        ("POST", {"Origin": "null"}),
        ("POST", {"Origin": "http://127.0.0.1:1", "Sec-Fetch-Site": "same-site"}),
        ("POST", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}),
        ("GET", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}),
        ("GET", {}),
    ]:
        assert ask(port, f"{method} /query", headers=browser | headers, q="CREATE DATABASE d").status == 403, headers
    assert not store.snapshot().databases()
    assert ask(port, "GET /query", headers=browser, q="SHOW DATABASES").status == 200
    assert ask(port, headers=browser | {"Origin": f"http://127.0.0.1:{port}"}, q="CREATE DATABASE d").status == 200


def test_logins_follow_the_users(http_agent: StartAgent) -> None:
    store, port = http_agent()
    store.query(ADMIN)
    assert ask(port, q="SHOW USERS").headers["WWW-Authenticate"].startswith("Basic")
    assert ask(port, q="SHOW USERS", headers={"Authorization": "Token admin:hunter2"}).status == 200
    assert ask(port, **LOGIN | {"p": "other"}).status == 401
    store.set_password("admin", "other")
    assert ask(port, **LOGIN).status == 401
    assert ask(port, **LOGIN | {"p": "other"}).status == 200


@pytest.mark.long
def test_other_machines_need_tls(http_agent: StartAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web.BaseRequest, "remote", "192.0.2.1")
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 128)
    authority, renewed = certs.Authority(), certs.Authority()
    files = certs.write(tmp_path, authority.server(), authority.pem)
    trust = ssl.create_default_context(cadata=authority.pem.decode())
    store, port = http_agent(tls=files)
    store.query(ADMIN)
    assert "use https" in ask(port, **LOGIN).text
    with ExitStack() as stack:
        address, count = ("127.0.0.1", port), http_server.MAX_CONNECTIONS + 8
        silent = [stack.enter_context(socket.create_connection(address, SECONDS)) for _ in range(count)]
        assert ask(port, tls=trust, **LOGIN).status == 200
        assert ask(port, "GET /metrics").status == 200
        assert silent[0].recv(1) == b""
    certs.write(tmp_path, renewed.server(), authority.pem)
    assert ask(port, tls=ssl.create_default_context(cadata=renewed.pem.decode()), **LOGIN).status == 200


@pytest.mark.long
def test_guessing_passwords_blocks_nobody_else(http_agent: StartAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    store, port = http_agent()
    store.query(ADMIN)
    assert ask(port, **LOGIN).status == 200
    release, running = threading.Event(), []

    def verify_slowly(name: str, password: str) -> bool:
        running.append(name)
        return not release.wait(SECONDS)

    monkeypatch.setattr(store, "verify_password", verify_slowly)
    count = passwords.MAX_WAITING_CHECKS_PER_ADDRESS + 1
    with ThreadPoolExecutor(count) as pool, ExitStack() as stack:
        stack.callback(release.set)
        guesses = as_completed([pool.submit(ask, port, **LOGIN | {"p": f"guess {n}"}) for n in range(count)])
        assert next(guesses).result().status == 503
        assert (ask(port, "GET /metrics").status, ask(port, **LOGIN).status) == (200, 200)
        assert len(running) <= passwords.MAX_RUNNING_CHECKS
    assert {guess.result().status for guess in guesses} == {401}


def test_passwords_are_not_logged(http_agent: StartAgent, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    store, port = http_agent()
    answers = [ask(port, "GET /query", **LOGIN | {"q": query}) for query in (ADMIN, ADMIN.replace("'", '"'))]
    answers.append(ask(port, headers=FORM, body=b"q=hunter2\xff", u="admin", p="hunter2"))
    assert [answer.status for answer in answers] == [200, 400, 400]
    with socket.create_connection(("127.0.0.1", port), SECONDS) as connection:
        connection.sendall(b"GET /query?p=hunter2&q=SHOW USERS HTTP/1.1\r\n\r\n")
        assert b" 400 " in connection.recv(100)
    assert "hunter2" not in f"{caplog.text} {answers} {store.history()}"


@pytest.mark.parametrize("url", ["db:8086", "http://ann:hunter2@db:8086", "http://db?p=hunter2"])
def test_invalid_data_urls(url: str) -> None:
    with pytest.raises(ConfigurationInvalid, match="--data-url") as caught:
        AgentConfig(endpoints=("etcd:2379",), metrics_listen="127.0.0.1:1", data_url=url)
    assert "hunter2" not in str(caught.value)
