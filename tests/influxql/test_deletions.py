"""Which points a statement deletes. ``tests/influxdb_server/test_deletions.py`` compares that with InfluxDB."""

import operator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.errors import InvalidInput, MessageTooLarge
from etcdmeta.influxql.deletions import DeletionScope, find_scope
from etcdmeta.influxql.parser import parse_query
from etcdmeta.influxql.scanner import MAX_NESTING
from etcdmeta.model.times import MAX_TIME, MIN_TIME

HOUR = 3600 * 10**9
NOW = 1_767_614_400 * 10**9
"""2026-01-05T12:00:00Z"""
COMPARISONS = {"=": operator.eq, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def scope_of(text, **parameters):
    (statement,) = parse_query(text, "d", parameters)
    return find_scope(statement, NOW)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('drop measurement "a.b"', DeletionScope(["a.b"])),
        ("DROP SERIES FROM m, n, m WHERE a = 'x' AND a = 'x'", DeletionScope(["m", "n"], {"a": {"x"}})),
        (
            "DELETE WHERE ('x' = a AND (b::tag = '')) AND time < now()",
            DeletionScope(None, {"a": {"x"}, "b": {""}}, end=NOW),
        ),
        (f"DELETE WHERE {'(' * MAX_NESTING}a = 'x'{')' * MAX_NESTING}", DeletionScope(tags={"a": {"x"}})),
        ("DELETE WHERE a = 'x' OR ('y' = a OR (a::tag = ''))", DeletionScope(tags={"a": {"x", "y", ""}})),
        (
            "DELETE WHERE b = 'z' AND (a = 'x' OR a = 'y') AND time < now()",
            DeletionScope(tags={"a": {"x", "y"}, "b": {"z"}}, end=NOW),
        ),
        ("DELETE WHERE (a = 'x' OR a = 'y') AND (a = 'y' OR a = 'z')", DeletionScope(tags={"a": {"y"}})),
        (
            "DROP SERIES WHERE " + " OR ".join(f"a = '{number}'" for number in range(2000)),
            DeletionScope(tags={"a": set(map(str, range(2000)))}),
        ),
    ],
    ids=["measurement", "repetitions", "parentheses", "deepest", "or", "or with and", "or twice", "many values"],
)
def test_scope(text, expected):
    assert scope_of(text) == expected


@pytest.mark.parametrize(
    "time",
    [
        *("now() - 1h", "(NOW() - 2h) + 60m", "1767610800s", "1767610800000000000", "'2026-01-05' + 11h"),
        *("'2026-01-05T11:00:00Z'", "'2026-01-05T12:30:00+01:30'", "'2026-01-05 10:59:59.999999999' + 1ns"),
    ],
)
def test_spellings_of_a_time(time):
    assert scope_of(f"DELETE WHERE time >= {time}") == DeletionScope(start=NOW - HOUR)


TIMES = st.sampled_from([-(2**63), MIN_TIME, -1, 0, 1, MAX_TIME - 1, MAX_TIME, 2**63 - 1])


@given(st.lists(st.tuples(st.sampled_from(list(COMPARISONS)), st.permutations([0, 1]), TIMES), min_size=1, max_size=3))
def test_range_has_exactly_the_times_that_meet_all_bounds(bounds):
    def substitute(time):
        return [((time, bound)[left], sign, (time, bound)[right]) for sign, (left, right), bound in bounds]

    scope = scope_of("DELETE WHERE " + " AND ".join("{} {} {}".format(*each) for each in substitute("time")))
    for time in (MIN_TIME, MIN_TIME + 1, -2, -1, 0, 1, 2, MAX_TIME - 2, MAX_TIME - 1):
        is_asked = all(COMPARISONS[sign](left, right) for left, sign, right in substitute(time))
        assert (scope.start <= time < scope.end) == is_asked


@pytest.mark.parametrize(
    "condition", ["a = 'x' AND a = 'y' AND a = 'x'", "(a = 'x' OR a = 'y') AND a = 'z'", "time > 1 AND time < 2"]
)
def test_contradiction_selects_nothing(condition):
    assert scope_of(f"DELETE FROM m WHERE {condition}").is_empty


@given(st.text("a'\"\\\n;-/* $é", min_size=1))
def test_parameters_arrive_unchanged(text):
    scope = scope_of("DELETE FROM $name WHERE $name = $value", name={"identifier": text}, value=text)
    assert scope == DeletionScope([text], {text: {text}})


REFUSED_CONDITIONS = {
    "joined by AND": [
        *("a = 'x' OR b = 'y'", "a = 'x' OR a != 'y'", "a = 'x' OR true", "a = 'x' OR time < 1", "a = 'x' OR a = 1"),
        *("time < 1 OR time > now()", "a = 'x' OR A = 'y'", "a != 'x'", "a =~ /x/", "a !~ /x/", "a > 'x'"),
        *("v = 1", "v = 1.5", "v = true", "true", "a", "a = 'x' AND b", "a = 'x' = 'y'", "v::field = 'x'"),
        *("v::string = ''", "\"\"::tag = ''", "time != 1", "time > 1.5", "time > now(1)", "time > later()"),
        *("time > -now()", "time > now() - 1h * 2"),
    ],
    "between host and hots": ["host = 'x' OR host = 'y' OR hots = 'z'"],
    "binds more tightly": ["a = 'x' OR a = 'y' AND time < now()", "a = 'x' AND b = 'x' OR a = 'y'"],
    "single quotes": ['host = "a"', "a = a", "1 = 1", "'a' = 'a'", "(a = 'x') = 'x'", 'time > "2026-01-05"'],
    "v::tag = ''": ["v = ''", "'' = v", "v = 'x' OR v = ''"],
    "after FROM": ["_name = 'm'", "_name::tag = ''"],
    "takes it for the time": ["time::tag = ''", "Time = '2026-01-05'"],
    "only a duration": ["time > 2026-01-05", "a = 'x' + 'y'", "time - 1h > 0", "time > now() - now()"],
    "like seconds": ["time > 1767614400", "time < 1767614400"],
    "count from 1970": [
        *("time > 1767614400000", "time > 1767614400000000 AND time < now()", "time > 1h", "time > 730d"),
        *("time > -1h", "time >= -7d AND time < now()", "-1h < time", "time > (-1h)", "time > 1h - 2h"),
        *("time > -5200w", "time > -3600", "time > -3600000000000", "time > '1970-01-21'"),
    ],
    "customer = '17'": ["customer = 17"],
    "AND time < now": ["_time > -1h", "_time > now() - 1h"],
    "1677": ["time > 9223372036854775808", "time < now() + 15000w", "time < '3000-01-01'"],
    "write it like '2026": ["time > '2026'", "time > ''", "time < 'now'", "time > '2026-02-30'"],
}


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        *((f"DELETE FROM m WHERE {each}", advice) for advice, some in REFUSED_CONDITIONS.items() for each in some),
        *((text, "expected FROM, WHERE") for text in ("DELETE", "DROP SERIES", "DELETE ON e FROM m")),
        *((f"DELETE FROM m {rest}", "expected ;") for rest in ("LIMIT 0", "SLIMIT 1", "tz('CET')", "a = 'x'")),
        *((f"DELETE FROM {source}", "all policies") for source in ("p.m", "d..m", "m, d.p.n", "p./m/")),
        *((f"DROP SERIES FROM {source}", "only names") for source in ("/m/", "m, /n/", "(SELECT v FROM m)")),
        ('DROP MEASUREMENT ""', "not empty"),
        ("DROP MEASUREMENT m WHERE a = 'x'", "expected ;"),
        ("DROP SERIES FROM m WHERE time < 1", "use DELETE"),
    ],
)
def test_refusal(text, advice):
    with pytest.raises(InvalidInput, match=advice):
        scope_of(text)


@pytest.mark.parametrize(
    ("condition", "start"),
    [
        ("time > 0", 1),
        ("time > -1", 0),
        ("time >= '1969-12-31T23:00:00Z'", -HOUR),
        ("time >= -1000000000000000000", -(10**18)),
        ("time >= -1h AND time < '1980-01-01'", -HOUR),
        ("time >= -1h AND time >= now() - 1h", NOW - HOUR),
        ("time >= 631152000s", 631_152_000 * 10**9),
    ],
)
def test_an_early_start_that_is_meant(condition, start):
    assert scope_of(f"DELETE WHERE {condition}").start == start


@pytest.mark.parametrize(
    "text",
    [
        "DELETE FROM m -- old hostsWHERE h = 'a'",
        "/* Ann's */ DROP SERIES FROM m -- Bob's hostsWHERE h = 'a'",
        "DELETE FROM /it's/ -- Bob's hostsWHERE h = 'a'",
        "-- ticket 17delete from m where h = 'a'",
    ],
)
def test_a_comment_in_joined_lines_of_a_deletion_is_refused(text):
    parse_query(text, "d")
    with pytest.raises(InvalidInput, match="q@FILE"):
        parse_query(text, "d", may_be_joined=True)


@pytest.mark.parametrize("text", ["SHOW USERS -- then DELETE FROM m", "-- a note", "DELETE /* a */ WHERE h = '--'"])
def test_other_comments_in_joined_lines_are_ignored(text):
    assert parse_query(text, "d", may_be_joined=True) == parse_query(text, "d")


def test_the_rest_of_a_long_query_is_not_read():
    assert len(parse_query("DELETE FROM m, n", "d", max_tokens=6)) == 1
    with pytest.raises(MessageTooLarge, match="split it"):
        parse_query("DELETE FROM m, n, o, p, $missing", "d", max_tokens=6)


def test_a_store_says_where_to_delete(meta_store):
    with pytest.raises(InvalidInput, match=r"POST it to a database node.*/query\?db=NAME"):
        meta_store.query("DROP MEASUREMENT m", database="d")
