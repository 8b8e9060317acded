"""``watch`` and ``history``."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.deletion import BeginDeletion, FinishDeletion
from etcdmeta.embedded import Cluster
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.store import MetaStore
from tests.cli.conftest import Cli, idle_steps, validate
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.processes import Process

pytestmark = mostly_in_process

NOON = 1_795_435_200 * 10**9


@pytest.fixture
def cluster_environ(etcd_cluster: Cluster, etcd_prefix: str) -> dict[str, str]:
    return {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints), "ETCDMETA_CLUSTER": etcd_prefix}


@pytest.fixture
def store(etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[MetaStore]:
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, actor="tester@here") as opened:
        yield opened


def change_everything(store: MetaStore) -> None:
    """Make one change of every kind. The last one creates a database named ``end``."""
    for host in ("a:8088", "b:8088"):
        store.add_node(host)
    store.create_database("metrics", duration="30d", replicas=1)
    shard, _ = store.create_shard_group("metrics", "autogen", NOON).shards
    (owner,) = shard.owners
    other = 3 - owner.node_id
    store.begin_copy(shard.id, owner.node_id, other)
    store.finish_copy(shard.id, other, store.snapshot().shard(shard.id).last_attempt)
    store.fail_owner(shard.id, owner.node_id, "disk full")
    store.alter_policy("metrics", "autogen", duration="60d", replicas=2)
    store.create_user("ann", "a very secret one")
    store.set_password("ann", "another secret one")
    store.grant("ann", "metrics", "read")
    store.create_continuous_query("metrics", "cq", "SELECT mean(x) INTO y FROM z GROUP BY time(1m)")
    store.create_subscription("metrics", "autogen", "sub", "ALL", ["udp://h:9090"])
    store.truncate_shard_groups(NOON + 10**9, force=True)
    store.drop_database("metrics")
    store.create_database("end")


SENTENCES = [
    "database metrics created",
    "shard group 1 created: shards 1 on n",
    " added, copying from n",
    " copying → active",
    " active → failed (disk full)",
    "policy metrics.autogen: replicas 1 → 2, duration 30d → 60d",
    "user ann created",
    "continuous query metrics cq created",
    "subscription metrics.autogen sub created",
    "truncated at 2026-11-23T12:00:01Z",
    "database metrics removed",
    "database end created",
]


@on_real_etcd
def test_watch_prints_changes_in_order(etcd_cli: Cli, store: MetaStore) -> None:
    store.init_cluster()
    with idle_steps(lambda session: change_everything(session.store())):
        watching = etcd_cli("watch", "--timeout", "30m")
    assert (watching.code, "watching" in watching.err) == (0, True)
    position = 0
    for sentence in SENTENCES:
        position = watching.out.index(sentence, position) + len(sentence)
    assert "secret one" not in watching.out


@pytest.mark.parametrize("moment", ["start", "idle"])
def test_watch_misses_nothing_while_it_is_not_reading(
    etcd_cli: Cli, store: MetaStore, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    """The difference between two snapshots would not show a database that came and went."""
    store.add_node("a:8088")
    note = CliSession.note

    def change(session: CliSession) -> None:
        session.store().create_database("brief")
        session.store().drop_database("brief")

    def note_and_change(session: CliSession, text: str, level: str = "info") -> None:
        note(session, text, level)
        if text.startswith("watching"):
            change(session)

    if moment == "start":
        monkeypatch.setattr(CliSession, "note", note_and_change)
    with idle_steps(*([change] if moment == "idle" else [])):
        result = etcd_cli("watch", "--kind", "database", "--timeout", "30m")
    messages = [line.split(maxsplit=2)[-1] for line in result.lines]
    assert (result.code, messages) == (0, ["database brief created", "database brief removed"])


@pytest.mark.long
@on_real_etcd
def test_watch_prints_storage_problems(cluster_environ: dict[str, str], etcd_cluster: Cluster, tmp_path: Path) -> None:
    place = {"endpoints": etcd_cluster.endpoints, "cluster": cluster_environ["ETCDMETA_CLUSTER"]}
    with (
        Agent(AgentConfig(tmp_path, "db-1:8088", "127.0.0.1:0", ttl=3600, **place)) as agent,
        Process("watch", env=cluster_environ) as watching,
    ):
        assert watching.process.stderr is not None
        watching.process.stderr.readline()
        agent.report_storage_problem(StorageProblemKind.FULL, "no space left")
        watching.read_until(r"disk full \(no space left\)\n")
        agent.clear_storage_problem(StorageProblemKind.FULL)
        watching.read_until('"disk full" has ended\n')


def test_watch_as_json(etcd_cli: Cli, store: MetaStore) -> None:
    store.init_cluster()
    with idle_steps(lambda session: change_everything(session.store())):
        watching = etcd_cli("watch", "--kind", "database", "-o", "json", "--timeout", "30m")
    assert watching.code == 0
    documents = [json.loads(line) for line in watching.out.splitlines()]
    for document in documents:
        validate(document)
    items = [item for document in documents for item in document["items"]]
    assert [(item["action"], item["name"]) for item in items] == [
        ("created", "metrics"),
        ("removed", "metrics"),
        ("created", "end"),
    ]
    assert {item["kind"] for item in items} == {"database"}
    assert items[0]["generation"] < items[1]["generation"] < items[2]["generation"]


@pytest.mark.parametrize("kind", ["plan", "import", "cluster"])
def test_watch_accepts_all_kinds_of_records(etcd_cli: Cli, kind: str) -> None:
    assert etcd_cli("watch", "--kind", kind, "--timeout", "1ms").code in (0, 5)


def test_watch_usage_errors(etcd_cli: Cli) -> None:
    assert etcd_cli("watch", "--kind", "weather").code == 2
    assert etcd_cli("watch", "-o", "csv").code == 2


@on_real_etcd
def test_history(etcd_cli: Cli, store: MetaStore) -> None:
    change_everything(store)
    result = etcd_cli("history", "-o", "json")
    assert result.items[0]["command"] == "create database"
    assert result.items[0]["actor"] == "tester@here"
    assert [item["generation"] for item in result.items] == list(range(len(result.items), 0, -1))
    assert "secret one" not in result.out
    assert [item["summary"] for item in etcd_cli("history", "-n", "2", "-o", "json").items] == [
        item["summary"] for item in result.items[:2]
    ]
    (one,) = etcd_cli("history", "--operation", result.items[3]["operationId"], "-o", "json").items
    assert one == result.items[3]
    assert etcd_cli("history", "--actor", "nobody", "-o", "json").items == []
    assert len(etcd_cli("history", "--actor", "tester@here", "-o", "json", "-n", "500").items) == len(result.items)
    assert etcd_cli("history", "--since", "now+1h", "-o", "json").items == []
    assert len(etcd_cli("history", "--since", "now-1h", "-o", "name", "-n", "500").lines) == len(result.items)
    table = etcd_cli("history").lines
    assert table[0].split() == ["GENERATION", "TIME", "ACTOR", "WHAT"]
    assert "tester@here" in table[1]


def test_the_history_fits_80_columns_with_an_agent_and_a_user(
    etcd_cluster: Cluster, etcd_prefix: str, etcd_cli: Cli
) -> None:
    actor = "administrator@bastion-1.example.com via db-1.example.com:8188, operator as etcdmeta-production-agent"
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, actor=actor) as store:
        store.init_cluster()
        store.create_database("metrics")
    screen = etcd_cli("history", terminal=True, env={"COLUMNS": "80", "NO_COLOR": "1", "PAGER": ""})
    assert max(map(len, screen.lines)) <= 80
    assert set(actor.split()) <= set(screen.out.split())


def test_the_history_of_a_database_or_policy_has_its_deletions(etcd_cli: Cli, store: MetaStore) -> None:
    def find_deletions(*subject: str) -> list[str]:
        items = etcd_cli("history", *subject, "-o", "json").items
        return [item["summary"] for item in items if item["command"].endswith("deletion")]

    store.init_cluster()
    store.create_database("metrics")
    store.execute(BeginDeletion(database="metrics", policy="long", series=1, values=1, shards=1))
    store.execute(FinishDeletion(database="metrics", policy="", series=3, values=8640, shards=2))
    from_all = "deleted 8,640 values from metrics: 3 series, 2 shards"
    from_one = "deleting 1 value from metrics.long: 1 series, 1 shard"
    assert find_deletions("--db", "metrics") == [from_all, from_one]
    assert find_deletions("--rp", "metrics.long") == [from_all, from_one]
    assert find_deletions("--rp", "metrics.autogen") == [from_all]
    assert find_deletions("--db", "other") == []
    assert find_deletions("--plan", "1") == []
    screen = etcd_cli("history", "-n", "1", terminal=True, env={"COLUMNS": "80", "NO_COLOR": "1", "PAGER": ""})
    assert max(map(len, screen.lines)) <= 80
    assert {"tester@here", *from_all.split()} <= set(screen.out.split())
