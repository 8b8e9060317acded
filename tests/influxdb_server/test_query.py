"""An agent answers as a real InfluxDB does, and forwards to it what is about data."""

from __future__ import annotations

import gzip
import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.commands.query import ONLY_STORED_NOTICE
from etcdmeta.commands.subscription import NOT_FORWARDED_NOTICE
from tests.agent.http_client import Answer, StartAgent, ask, http_agent
from tests.influxdb_server.server import HOST, TIMEOUT, InfluxServer
from tests.sizes import soak

__all__ = ["http_agent"]

pytestmark = pytest.mark.xdist_group("influxdb-server")

StartServer = Callable[..., InfluxServer]
LINES = (Path(__file__).parent / "queries.txt").read_text().splitlines()
QUERIES = [line.replace("⏎", "\n") for line in LINES if line and not line.startswith("#")]
ADMIN = "CREATE USER admin WITH PASSWORD 'pw' WITH ALL PRIVILEGES"
LOGIN = {"u": "admin", "p": "pw"}
"""A server without authentication ignores it."""
USERS = """CREATE DATABASE d; CREATE DATABASE e; CREATE USER nobody WITH PASSWORD 'pw';
    CREATE USER reader WITH PASSWORD 'pw'; GRANT READ ON d TO reader;
    CREATE USER writer WITH PASSWORD 'pw'; GRANT WRITE ON d TO writer"""


def add_our_warning(query: str, answer: Answer) -> Answer:
    """InfluxDB runs the continuous queries and subscriptions that it accepts. etcdmeta must say that it does not.

    It also warns if a database loses its default policy.
    """
    notices = {
        "CREATE CONTINUOUS": ONLY_STORED_NOTICE,
        "CREATE SUBSCRIPTION": NOT_FORWARDED_NOTICE,
        "DROP RETENTION POLICY AUTOGEN ON E": "database 'e' has no default policy any more, so reads and writes that "
        "name no policy fail; `etcdmeta rp create --help` shows how to create one",
    }
    notice = next((text for words, text in notices.items() if words in query.upper()), None)
    if notice is None:
        return answer
    messages = f'"messages":[{{"level":"warning","text":"{notice}"}}'
    text = answer.text.replace('"messages":[', f"{messages},")
    return answer._replace(text=text.replace('{"statement_id":0}', f'{{"statement_id":0,{messages}]}}'))


def assert_same_answers(server: InfluxServer, port: int, requests: list[dict[str, Any]]) -> None:
    differences = []
    for request in requests:
        answers = (add_our_warning(request["q"], ask(server.http_port, **request)), ask(port, **request))
        theirs, ours = ((answer.status, answer.headers["Content-Type"], answer.text) for answer in answers)
        if ours != theirs:
            differences.append(f"{request}\n  InfluxDB: {theirs}\n  etcdmeta: {ours}")
    if differences:
        pytest.fail("\n".join(differences))


@pytest.mark.long
@pytest.mark.parametrize("method", [soak("POST"), "GET"])
def test_statements(start_server: StartServer, http_agent: StartAgent, method: str) -> None:
    """With GET, each change has a warning that contains the statement's canonical form."""
    queries = [query for query in QUERIES if method == "POST" or "CREATE CONTINUOUS" not in query.upper()]
    requests = [{"request": f"{method} /query", "q": q, **LOGIN} for q in queries]
    assert_same_answers(start_server(), http_agent()[1], [{"q": ADMIN}, *requests])


@pytest.mark.long
def test_formats_and_shards(start_server: StartServer, http_agent: StartAgent) -> None:
    server, (store, port) = start_server(), http_agent()
    store.add_node("one:8088")
    assert_same_answers(server, port, [{"q": f"{ADMIN}; CREATE DATABASE d WITH DURATION 5200w; CREATE DATABASE e"}])
    for time in (1_700_000_000 * 10**9, 1_600_000_000 * 10**9):
        server.write("d", "autogen", f"m v=1 {time}")
        store.create_shard_group("d", "autogen", time)
    # A single InfluxDB has no owners.
    theirs = ask(server.http_port, q="SHOW SHARDS").text
    assert ask(port, q="SHOW SHARDS", **LOGIN).text == theirs.replace('""]', '"1"]')
    shows = "SHOW SHARD GROUPS; CREATE DATABASE e; SHOW USERS; SHOW DATABASES; SHOW CONTINUOUS QUERIES"
    options: list[dict[str, Any]] = [
        {"epoch": "ms"},
        {"pretty": "true"},
        {"chunked": "true", "chunk_size": 1},
        {"headers": {"Accept": "application/csv"}},
        {"headers": {"Accept": "text/csv"}, "chunked": "true"},
    ]
    requests = [{"q": q, "db": "d", **LOGIN, **option} for option in options for q in (shows, "x", "")]
    assert_same_answers(server, port, [*requests, {"q": "DROP SHARD 1; DROP SHARD 1; SHOW SHARD GROUPS", **LOGIN}])


@pytest.mark.long
def test_privileges(start_server: StartServer, http_agent: StartAgent) -> None:
    server, (store, port) = start_server(auth=True), http_agent()
    server.query(ADMIN)
    store.query(ADMIN)
    queries = """SHOW DATABASES; SHOW RETENTION POLICIES; SHOW RETENTION POLICIES ON e; SHOW CONTINUOUS QUERIES;
        SHOW USERS; SHOW GRANTS FOR reader; SHOW SHARDS; SHOW SHARD GROUPS; SHOW SUBSCRIPTIONS; SHOW STATS FOR 'x';
        SHOW DIAGNOSTICS; CREATE DATABASE x; DROP DATABASE d; CREATE RETENTION POLICY p ON d DURATION 1d REPLICATION 1;
        ALTER RETENTION POLICY p ON d DEFAULT; DROP RETENTION POLICY p ON d; DROP RETENTION POLICY p ON e;
        CREATE CONTINUOUS QUERY q ON d BEGIN SELECT v INTO t FROM m END; DROP CONTINUOUS QUERY q ON d;
        CREATE CONTINUOUS QUERY r ON d BEGIN SELECT v INTO e..t FROM m END; DROP SHARD 1;
        CREATE USER x WITH PASSWORD 'y'; SET PASSWORD FOR reader = 'y'; DROP USER admin; GRANT ALL TO reader;
        GRANT READ ON e TO reader; REVOKE ALL FROM admin; REVOKE READ ON d FROM reader;
        CREATE SUBSCRIPTION s ON d.p DESTINATIONS ALL 'udp://h:1'; DROP SUBSCRIPTION s ON d.p;
        SELECT v FROM e..m; SHOW MEASUREMENTS ON e; DROP MEASUREMENT m; KILL QUERY 1"""
    logins: list[dict[str, Any]] = [{}, {"u": "admin"}, {"u": "admin", "p": "x"}, {"u": "x", "p": "pw"}]
    logins += [{"headers": {"Authorization": f"Basic {text}"}} for text in ("YWRtaW46cHc=", "OnB3", "!")]
    requests = [
        {"q": USERS, "u": "admin", "p": "pw"},
        *(
            {"q": q, "db": "d", "u": user, "p": "pw"}
            for user in ("nobody", "reader", "writer")
            for q in queries.split(";")
            if (user, q.strip()) != ("reader", "SHOW CONTINUOUS QUERIES")  # 1.6 does not filter them
        ),
        *({"q": "SHOW USERS", **login} for login in logins),
        *(
            {"q": f"{head} FROM m WHERE h='a'", "db": "d", "u": "reader", "p": "pw"}
            for head in ("DELETE", "DROP SERIES")
        ),
    ]
    assert_same_answers(server, port, requests)


@pytest.mark.long
def test_the_influx_shell(start_server: StartServer, http_agent: StartAgent, tmp_path: Path) -> None:
    server, (store, port) = start_server(auth=True), http_agent()
    server.query(ADMIN)
    store.query(ADMIN)
    lines = ["CREATE DATABASE d", "use d", "SHOW RETENTION POLICIES", "use no", "use d.autogen", "SHOW DATABASES"]
    lines += ["format csv", "SHOW USERS", "format column", "DROP USER no"]
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "INFLUX_USERNAME": "admin", "INFLUX_PASSWORD": "pw"}

    def run(port: int, lines: list[str]) -> tuple[int, str, str]:
        command = ["influx", "-host", HOST, "-port", str(port), "-execute", "\n".join(lines)]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        return done.returncode, done.stdout, done.stderr

    ours = run(port, lines)
    assert ours == run(server.http_port, lines)
    assert "ERR: user not found" in ours[1]
    code, printed, _ = run(port, ["CREATE CONTINUOUS QUERY q ON d BEGIN SELECT v INTO t FROM m END"])
    assert (code, printed) == (0, f"warning: {ONLY_STORED_NOTICE}.\n")


@pytest.mark.usefixtures("start_server")  # It skips the test if InfluxDB is not installed.
@pytest.mark.long
def test_an_import_logs_what_is_only_stored(
    http_agent: StartAgent, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, port = http_agent()
    lines = [
        "# DDL",
        "CREATE DATABASE d",
        "CREATE CONTINUOUS QUERY q ON d BEGIN SELECT v INTO t FROM m END",
        "CREATE SUBSCRIPTION s ON d.autogen DESTINATIONS ALL 'http://ann:hush@h:1?token=hush'",
        "# DML",
    ]
    (tmp_path / "dump").write_text("\n".join(lines) + "\n")
    command = ["influx", "-host", HOST, "-port", str(port), "-import", "-path", str(tmp_path / "dump")]
    subprocess.run(command, env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)}, timeout=TIMEOUT, check=True)
    query, subscription = (message for message in caplog.messages if "only stored" in message)
    assert "continuous query 'q' in database 'd'" in query
    assert "subscription 's'" in subscription
    assert "hush" not in caplog.text


def test_databases_that_only_one_side_has(start_server: StartServer, http_agent: StartAgent) -> None:
    server = start_server()
    store, port = http_agent(data_url=f"http://{HOST}:{server.http_port}")
    requests = [{"request": "POST /write", "body": b"m v=1", "db": "d"}, {"q": "SELECT v FROM m", "db": "d"}]
    theirs = [ask(server.http_port, **request)[:2] for request in requests]
    server.query("CREATE DATABASE d")
    assert [ask(port, **request)[:2] for request in requests] == theirs
    store.create_database("e")
    for request in requests:
        for headers in ({}, {"Accept-Encoding": "gzip"}):
            answer = ask(port, **request | {"db": "e"}, headers=headers)
            assert (answer.status, "stock influxd" in answer.text) == (503, True)


def test_data_is_forwarded(start_server: StartServer, http_agent: StartAgent) -> None:
    """This InfluxDB has no authentication, so only the agent protects it."""
    server = start_server()
    store, port = http_agent(data_url=f"http://{HOST}:{server.http_port}")
    store.query(f"{ADMIN}; {USERS}")
    server.query("CREATE DATABASE d; CREATE DATABASE e")
    reader, writer = ({"u": user, "p": "pw", "db": "d"} for user in ("reader", "writer"))
    points = {"body": gzip.compress(b"m,h=a v=0.0004 1\nm,h=b v=4 2"), "headers": {"Content-Encoding": "gzip"}}
    assert ask(port, "POST /write", **points, **reader).status == 403
    assert ask(port, "POST /write", **points, precision="s", x="1;db=e", **writer).status == 204
    assert ask(port, "POST /write", body=b"bad", **writer).status == 400
    assert "would ignore dry_run" in ask(port, q="DELETE FROM m", dry_run="true", **writer).text
    assert "would ignore min_copies" in ask(port, "POST /write", body=b"m v=1", min_copies="2", **writer).text
    assert len(ask(port, q="SELECT v FROM m", **reader).results[0]["series"][0]["values"]) == 2
    queries = """SHOW measurements; SHOW MEASUREMENTS WITH MEASUREMENT =~ /(?i)M/ LIMIT 100; SHOW TAG KEYS FROM "m";
        SHOW TAG VALUES FROM "m" WITH KEY = "h"; SHOW TAG VALUES ON d WITH KEY IN (h, i) WHERE h != 'a';
        SHOW FIELD KEYS FROM "autogen"."m"; SHOW SERIES; SHOW SERIES EXACT CARDINALITY ON d;
        SELECT 8 / -v, -v, 1 - -2 + v FROM m WHERE v < 0.00045 OR h = $h; EXPLAIN SELECT v FROM m;
        SELECT mean("v") FROM "m" WHERE ("h"::tag =~ /^a$/) AND time >= 0ms and time <= 3000ms
        GROUP BY time(1s), "h"::tag fill(null) ORDER BY time ASC"""
    parameters = {"request": "GET /query", "epoch": "ms", "params": json.dumps({"h": "x' OR h='b"}), **reader}
    assert_same_answers(server, port, [{"q": q, **parameters} for q in queries.split(";")])
    for query in (
        "SELECT v FROM (SELECT v FROM e..m)",
        "SELECT v INTO t FROM m",
        "DELETE FROM m",
        "SHOW SERIES FROM e..m",
    ):
        assert ask(port, q=query, **reader).status == 403
    server.write("e", "autogen", "m,secret=secret secret=1\nsecret,h=secret v=1")
    for subject in (
        "SERIES",
        "MEASUREMENTS",
        "TAG KEYS",
        "FIELD KEYS",
        "SERIES EXACT CARDINALITY",
        "TAG KEY CARDINALITY",
        "FIELD KEY CARDINALITY",
    ):
        for sources in ("", "FROM /./"):
            assert "secret" not in ask(port, q=f"SHOW {subject} ON d {sources}", **reader | {"db": "e"}).text, subject
    assert "separately" in ask(port, q="SHOW SERIES; SHOW DATABASES", **reader).text
    assert ask(port, q="DELETE FROM m WHERE h = 'a'; DROP SERIES FROM m", **writer).results[1] == {"statement_id": 1}
    server.stop()
    answer = ask(port, q="SHOW SERIES", **reader)
    assert (answer.status, "--data-url" in answer.text, "pw" in answer.text) == (503, True, False)
