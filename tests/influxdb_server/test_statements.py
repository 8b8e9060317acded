"""The metadata that random statements create on a real server is read correctly."""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import permutations

import bcrypt
import pytest

from etcdmeta.influxdb import Dialect, Rule, export_data, read_metadata
from etcdmeta.influxdb.queries import rename_database
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from tests.influxdb_server.server import InfluxServer, Login, StatementRefused, quote_identifier
from tests.influxdb_server.shown_metadata import (
    shown_by_server,
    shown_from_data,
    shown_from_snapshot,
    without_dangling_grants,
)
from tests.influxdb_server.statements import NOW, TEXTS, RandomStatements
from tests.influxdb_server.stored_data import fetch_data, to_comparable
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("influxdb-server")

ADMIN = Login("the admin", "with 'quotes'")


def test_points_at_the_limits_of_time(start_server: Callable[..., InfluxServer]) -> None:
    """The first shard group of each policy starts before the earliest time that fits into 64 bits."""
    server = start_server()
    server.query('CREATE DATABASE "d"')
    for name, duration in (("hours", "1h"), ("years", "5200w")):
        server.query(f'CREATE RETENTION POLICY "{name}" ON "d" DURATION INF REPLICATION 1 SHARD DURATION {duration}')
    for policy in ("autogen", "hours", "years"):
        server.write("d", policy, f"m v=1 {MIN_TIME}\nm v=1 0\nm v=1 {MAX_TIME}")
    metadata, problems = read_metadata(fetch_data(server).SerializeToString(), now=NOW)
    assert not problems.has_refused
    assert problems.counts[Rule.TIME_OVERFLOW] == 3
    for policy in metadata.snapshot.database("d").policies():
        first, _, last = policy.groups()
        assert (first.start, last.end) == (MIN_TIME, MAX_TIME)
    exported, _ = export_data(metadata, Dialect.V1)
    other = start_server(meta=exported.SerializeToString())
    assert to_comparable(fetch_data(other)) == to_comparable(exported)


def test_queries_of_a_renamed_database(start_server: Callable[..., InfluxServer]) -> None:
    """The server reads a renamed query as if it had been created for the new database."""
    server = start_server()
    names = ["telegraf", 'quo"ted name', "select"]
    for name in names:
        server.query(f"CREATE DATABASE {quote_identifier(name)}")
        for number, text in enumerate(TEXTS):
            source = f'{quote_identifier(name)}."autogen"'
            statement = f"BEGIN {text.format(into=source, from_=source)} END"
            server.query(f'CREATE CONTINUOUS QUERY "q{number}" ON {quote_identifier(name)} {statement}')
    stored = {
        database.Name.decode(): [query.Query.decode() for query in database.ContinuousQueries]
        for database in fetch_data(server).Databases
    }
    for old, new in permutations(names, 2):
        server.query(f"DROP DATABASE {quote_identifier(new)}; CREATE DATABASE {quote_identifier(new)}")
        for statement in stored[old]:
            server.query(rename_database(statement, old, new) or "")
        (database,) = (found for found in fetch_data(server).Databases if found.Name.decode() == new)
        assert [query.Query.decode() for query in database.ContinuousQueries] == stored[new]


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("count", [60, soak(200)])
def test_the_result_of_random_statements_is_read(
    start_server: Callable[..., InfluxServer], seed: int, count: int
) -> None:
    """``count``: the statements that the server accepts. It refuses about half as many others."""
    server = start_server()
    statements = RandomStatements(server, random.Random(seed))
    statements.run(count)
    server.query(f"CREATE USER \"{ADMIN.user}\" WITH PASSWORD 'with \\'quotes\\'' WITH ALL PRIVILEGES")
    print(statements.accepted, f"and {len(statements.refused)} refused")

    shown = shown_by_server(server)
    data = fetch_data(server)
    assert shown_from_data(data) == shown
    metadata, problems = read_metadata(data.SerializeToString(), now=NOW)
    assert shown_from_snapshot(metadata.snapshot) == without_dangling_grants(shown)
    assert problems.counts.keys() <= {
        Rule.SHARD_WITHOUT_OWNERS,
        Rule.NAMELESS,  # 1.6 creates queries and subscriptions without a name
        Rule.DANGLING_DEFAULT,  # after the default policy was dropped
        Rule.OVERLAPPING_GROUPS,  # after ALTER … SHARD DURATION, because 1.6 does not check a new group for overlaps
    }
    for user in data.Users:
        name = user.Name.decode()
        password = ADMIN.password if name == ADMIN.user else statements.users[name]
        assert bcrypt.checkpw(password.encode()[:72], user.Hash)

    exported, _ = export_data(metadata, Dialect.V1)
    other = start_server(meta=exported.SerializeToString(), auth=True)
    assert shown_by_server(other, ADMIN) == without_dangling_grants(shown)
    assert to_comparable(fetch_data(other)) == to_comparable(exported)
    for name in statements.users:
        other.query("SHOW DATABASES", statements.login(name))
        with pytest.raises(StatementRefused) as refused:
            other.query("SHOW DATABASES", Login(name, "another"))
        assert refused.value.status == 401
