"""Each way to change the default policy says that reads miss the old one, and prints a way back that works."""

import re

import pytest

from etcdmeta import MetaStore
from tests.agent.http_client import ask, http_agent  # noqa: F401 - a fixture
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.test_printed_commands import paste

pytestmark = mostly_in_process

CREATE = "CREATE RETENTION POLICY fresh ON d DURATION 1w REPLICATION 1 DEFAULT"
ALTER = "ALTER RETENTION POLICY week ON d DEFAULT"
DROP = "DROP RETENTION POLICY autogen ON d"
NOTICE = "reads that name no policy no longer find the points in 'autogen', which was the default and has 1 shard group"


def fill(store, database="d"):
    store.add_node("a:1")
    store.create_database(database)
    store.create_policy(database, "week", duration="7d", replicas=1)
    store.create_shard_group(database, "autogen", 10**18)


@pytest.fixture
def store(etcd_cli, etcd_cluster, etcd_prefix):
    etcd_cli("cluster", "init")
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=60) as store:
        yield store


@pytest.mark.parametrize(
    "change",
    [
        lambda store: store.create_policy("d", "fresh", duration="7d", replicas=1, default=True).notices,
        lambda store: store.alter_policy("d", "week", new_name="other", duration="8d", default=True).notices,
        lambda store: store.set_default_policy("d", "week").notices,
        lambda store: store.query(CREATE)[0].warnings,
        lambda store: store.query(ALTER)[0].warnings,
    ],
    ids=["create", "alter", "set", "CREATE", "ALTER"],
)
@pytest.mark.parametrize("has_groups", [True, False])
def test_the_library_has_a_notice_only_if_the_old_default_has_groups(meta_store, change, has_groups):
    fill(meta_store)
    if not has_groups:
        meta_store.delete_shard_group(1)
    assert [notice.partition(";")[0] for notice in change(meta_store)] == [NOTICE] * has_groups


def test_a_default_that_stays_has_no_notice(meta_store):
    fill(meta_store)
    assert meta_store.create_policy("d", "fresh", duration="7d", replicas=1).notices == ()
    assert meta_store.set_default_policy("d", "autogen").notices == ()
    assert meta_store.alter_policy("d", "autogen", new_name="other", default=True).notices == ()


@pytest.mark.parametrize(
    "words",
    [
        ("rp", "create", "d.fresh", "--duration", "7d", "--replicas", "1", "--default"),
        ("rp", "alter", "d.week", "--default"),
        ("rp", "set-default", "d.week"),
        ("query", CREATE),
    ],
    ids=lambda words: " ".join(words[:2])[:14],
)
def test_commands_and_their_dry_runs_print_it(etcd_cli, store, words):
    fill(store)
    assert NOTICE in " ".join(etcd_cli(*words, "--dry-run").out.split())
    assert NOTICE in etcd_cli(*words).messages


def test_the_way_back_works_when_pasted(etcd_cli, store):
    database = "-ann's $HOME.db"
    fill(store, database)
    [notice] = store.set_default_policy(database, "week").notices
    assert paste(etcd_cli, re.search("`(.*)`", notice)[1]).code == 0
    assert store.read_consistent().policy(database).name == "autogen"


def test_dropping_the_default_names_a_successor(etcd_cli, store):
    fill(store)
    printed = etcd_cli("query", DROP, "--yes").messages
    assert "reads and writes that name no policy fail" in printed
    assert paste(etcd_cli, re.search("`(etcdmeta rp .*?)`", printed)[1]).code == 0
    assert store.read_consistent().policy("d").name == "week"


@on_real_etcd
def test_the_response_over_http_has_it(http_agent):  # noqa: F811 - the fixture
    store, port = http_agent()
    fill(store)
    [message] = ask(port, q=CREATE).results[0]["messages"]
    assert (message["level"], message["text"].partition(";")[0]) == ("warning", NOTICE)
