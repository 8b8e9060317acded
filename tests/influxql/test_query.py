"""The parser and `MetaStore.query`, where a comparison with InfluxDB (``tests/influxdb_server``) cannot decide."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta import MetaStore
from etcdmeta.errors import InvalidQuery, PermissionDenied, UserNotFound
from etcdmeta.influxql.parser import parse_query
from tests.influxdb_server.test_query import QUERIES


def test_a_parameter_of_another_type_gets_an_example() -> None:
    query = "CREATE DATABASE $d WITH DURATION $t"
    typed = {"d": {"identifier": "name"}, "t": {"duration": "1d"}}
    assert parse_query(query, "", typed)
    for name, example in ("t", '{"t": {"duration": "1d"}}'), ("d", '{"d": {"identifier": "name"}}'):
        with pytest.raises(InvalidQuery) as caught:
            parse_query(query, "", typed | {name: "1d"})
        assert caught.value.message.endswith(example)


@pytest.mark.parametrize(
    "text",
    [
        "CREATE USER u WITH PASSWORD hunter2",
        "CREATE USER u 'hunter2'",
        "CREATE USER u WITH PASSWORD 'a';hunter2'",
        "SET PASSWORD 'hunter2'",
        "SET PASSWORD FOR u = 'hunter2",
        "SET PASSWORD FOR u = $hunter2",
        "CREATE SUBSCRIPTION s ON d.p DESTINATIONS 'http://u:hunter2@h:1'",
        "SELECT " + "(" * 5000,
        "DROP SHARD " + "9" * 5000,
        "SHOW USERS -- \0",
    ],
    ids=lambda text: ascii(text[:50]),
)
def test_errors_are_typed_and_show_no_password(text: str) -> None:
    with pytest.raises(InvalidQuery) as caught:
        parse_query(text)
    assert "hunter2" not in str(caught.value)


@given(st.sampled_from(QUERIES), st.integers(0, 300), st.integers(0, 3), st.text("'\"\\/*-.,;:()$ \n1a", max_size=3))
def test_damaged_queries_raise_only_invalid_query(query: str, position: int, length: int, inserted: str) -> None:
    position %= len(query)
    with suppress(InvalidQuery):
        parse_query(query[:position] + inserted + query[position + length :])


@given(st.text("'\"\\/*-;\n\rn ") | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.booleans())
def test_a_parameter_cannot_change_a_statement(value: object) -> None:
    try:
        (statement,) = parse_query("SELECT v FROM m WHERE v = 1 - $x", "d", {"x": value})
    except InvalidQuery:
        assert "\r" in str(value)
    else:
        assert parse_query(statement.text, "d") == [statement]


def test_the_first_error_stops_a_query(meta_store: MetaStore) -> None:
    with pytest.raises(UserNotFound, match="in statement 2: DROP USER u"):
        meta_store.query("CREATE DATABASE $a; DROP USER u; CREATE DATABASE b", parameters={"a": {"identifier": 'a"'}})
    assert meta_store.query("SHOW DATABASES")[0].rows == [{"name": 'a"'}]


def test_drop_shard_moves_no_series_to_another_shard(meta_store: MetaStore) -> None:
    for number in range(4):
        meta_store.add_node(f"n{number}:8088")
    meta_store.query("CREATE DATABASE d WITH REPLICATION 2")
    first, second = meta_store.create_shard_group("d", "autogen", 10**18).shards
    dropped, again, shown = meta_store.query(f"DROP SHARD {first.id}; DROP SHARD {first.id}; SHOW SHARDS")
    assert (dropped.changed, again.changed) == (True, False)
    assert "shard repair" in dropped.warnings[0]
    assert [row["owners"] for row in shown.rows] == ["", ",".join(str(owner.node_id) for owner in second.owners)]
    assert meta_store.query(f"DROP SHARD {second.id}; SHOW SHARD GROUPS")[1].rows == []


def test_servers_stats_and_diagnostics(meta_store: MetaStore) -> None:
    meta_store.add_node("one:8088")
    meta_store.create_database("d")
    servers, stats, diagnostics = meta_store.query("show servers; SHOW STATS FOR 'database'; SHOW DIAGNOSTICS")
    assert servers.rows == [{"id": 1, "cluster_addr": "one:8088", "state": "joined", "live": None}]
    assert (stats.series[0].tags, stats.rows[0]["numRetentionPolicies"]) == ({"database": "d"}, 1)
    assert [series.name for series in diagnostics.series] == ["build", "cluster", "network", "system"]


@pytest.mark.parametrize(
    "text", ["DROP CONTINUOUS QUERY q ON e", "CREATE CONTINUOUS QUERY q ON d BEGIN SELECT v INTO t FROM e..m END"]
)
def test_continuous_queries_give_no_access_to_other_databases(meta_store: MetaStore, text: str) -> None:
    meta_store.query("CREATE DATABASE d; CREATE USER u WITH PASSWORD 'p'; GRANT ALL ON d TO u")
    snapshot = meta_store.snapshot()
    with pytest.raises(PermissionDenied, match=r" on e$"):
        parse_query(text, "d")[0].authorize(snapshot.user("u"), snapshot)


@pytest.mark.parametrize(
    ("parameter", "text"),
    [
        ({"duration": "24h"}, "1d"),
        ({"duration": 10**9}, "1s"),
        ({"duration": "86400"}, None),
        ({"ident": "verbose"}, '"verbose"'),
        ({"string": "it's"}, r"'it\'s'"),
        ({"int": 3}, "3"),
        ({"float": 3}, "3.000"),
        ({"number": 0.5}, "0.500"),
        ({"regex": "a/b"}, r"/a\/b/"),
        *((bad, None) for bad in ({}, {"int": "1"}, {"int": True}, {"int": 1, "float": 1}, {"duration": "1d; x"})),
    ],
)
def test_typed_parameters(parameter, text):
    if text is None:
        with pytest.raises(InvalidQuery):
            parse_query("SELECT $x FROM m", "d", {"x": parameter})
    else:
        assert parse_query("SELECT $x FROM m", "d", {"x": parameter})[0].text == f"SELECT {text} FROM m"


@given(st.text("\\/*-;\n a").filter(lambda pattern: not pattern.startswith("*")))
def test_a_regex_cannot_change_a_statement(pattern):
    (statement,) = parse_query("SELECT v FROM $x WHERE h =~ $x", "d", {"x": {"regex": pattern}})
    assert parse_query(statement.text, "d") == [statement]


@pytest.mark.parametrize(
    ("text", "databases"),
    [
        ("EXPLAIN VERBOSE SELECT v FROM e..m", ["e"]),
        ("EXPLAIN ANALYZE VERBOSE SELECT v FROM m", ["d"]),
        ("SHOW TAG KEYS WITH KEY =~ /h/", ["d"]),
        ("SHOW MEASUREMENTS ON e.p", ["e"]),
        ("SHOW MEASUREMENTS ON e.*", ["e"]),
        ("SHOW MEASUREMENTS ON *.*", None),
    ],
)
def test_data_statements_of_1_11(text, databases):
    (statement,) = parse_query(text, "d")
    assert (statement.text, statement.privileges and [name for _, name in statement.privileges]) == (text, databases)


@pytest.mark.parametrize("limit", ["PAST LIMIT", "FUTURE LIMIT"])
def test_write_limits_are_refused_by_name(limit):
    create = "CREATE RETENTION POLICY p ON d DURATION 1d REPLICATION 1"
    for start in ("CREATE DATABASE d WITH", create, f"{create} DEFAULT", "ALTER RETENTION POLICY p ON d"):
        with pytest.raises(InvalidQuery, match=limit):
            parse_query(f"{start} {limit.lower()} 1h")


@pytest.mark.parametrize(
    ("form", "level"), [("SELECT {} FROM m", "("), ("SELECT {} FROM m", "f("), ("SELECT v FROM {}", "(SELECT v FROM ")]
)
def test_nesting_limit(form: str, level: str) -> None:
    deepest, too_deep = (form.format(level * depth + "v" + ")" * depth) for depth in (100, 101))
    assert len(parse_query(f"{deepest}; {deepest}", "d")) == 2
    with pytest.raises(InvalidQuery, match="the limit is 100"):
        parse_query(too_deep, "d")
