"""``--at-generation``, the filters of ``history``, and ``group truncate --undo``."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import typer

from etcdmeta.cli.runtime.app import make_root_command
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore
from tests.cli.commands.test_history_and_watch import NOON, change_everything
from tests.cli.conftest import Cli, validate
from tests.cli.processes import Process

SUPPORTED = {
    ("node", "list"): (),
    ("node", "show"): ("1",),
    ("db", "list"): (),
    ("db", "show"): ("metrics",),
    ("rp", "list"): ("metrics",),
    ("group", "list"): (),
    ("group", "show"): ("1",),
    ("shard", "status"): (),
    ("shard", "show"): ("1",),
    ("shard", "map"): (),
    ("cq", "list"): ("metrics",),
    ("record", "list"): (),
    ("record", "show"): ("limit",),
    ("sub", "list"): ("metrics",),
    ("user", "list"): (),
    ("user", "grants"): (),
    ("plan", "list"): (),
    ("plan", "show"): None,
}
"""Commands that support ``--at-generation``, with their arguments; None: there is nothing to show in this test."""


def list_commands() -> list[tuple[str, ...]]:
    app = make_root_command()
    with app.make_context("etcdmeta", [], resilient_parsing=True) as ctx:
        return [
            (group, name) if name else (group,)
            for group in app.list_commands(ctx)
            for name in getattr(app.get_command(ctx, group), "commands", {"": None})
        ]


@pytest.fixture
def store(etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[MetaStore]:
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, actor="tester@here") as opened:
        yield opened


def test_lists_and_screens_show_the_past(etcd_cli: Cli, store: MetaStore, etcd_cluster: Cluster) -> None:
    store.init_cluster()
    store.set_record("limit", 1)
    change_everything(store)
    store.delete_record("limit")
    generation = next(entry for entry in store.history() if entry.command == "truncate shard groups").generation
    assert generation is not None
    commands = {words: given for words, given in SUPPORTED.items() if given is not None}
    for words, given in commands.items():
        result = etcd_cli(*words, *given, "--at-generation", str(generation), "-o", "json")
        assert result.code in (0, 10, 11), (words, result)
        assert result.json["generation"] == generation, words
        assert result.json["asOf"] is not None
        assert words[0] == "plan" or result.items, words
        assert f"showing the past: generation {generation} (" in result.err
    past = etcd_cli("--at-generation", str(generation), "shard", "status")
    assert f"generation {generation}" in past.out
    assert "past snapshot" in past.out
    assert past.code in (10, 11)
    assert "Next:" not in past.out, "no advice for the past"
    assert "Next:" in etcd_cli("shard", "status").out
    assert "metrics" not in etcd_cli("db", "list").out
    etcd_cluster.compact(store.read_consistent().revision)
    newest = store.snapshot().generation
    for words in (("db", "list"), ("shard", "status"), ("plan", "list")):
        result = etcd_cli(*words, "--at-generation", str(generation))
        assert result.code == 4, (words, result)
        assert f"back to generation {newest}" in result.err
    assert etcd_cli("db", "list", "--at-generation", str(newest)).code == 0


@pytest.mark.long
def test_other_commands_do_not_support_at_generation(cli: Cli) -> None:
    app = make_root_command()
    with app.make_context("etcdmeta", [], resilient_parsing=True) as ctx:
        for words in (words for words in list_commands() if words not in SUPPORTED):
            command = app.get_command(ctx, words[0])
            for word in words[1:]:
                command = command.commands[word]  # type: ignore[attr-defined]
            session = CliSession({})
            session.flags["at_generation"] = 1
            context = command.context_class(command, info_name=" ".join(("etcdmeta", *words)), obj=session)
            with pytest.raises(typer.exceptions.TyperException, match="does not support --at-generation"):
                command.invoke(context)


def test_at_generation_usage_errors(cli: Cli) -> None:
    result = cli("--at-generation", "3", "db", "create", "metrics")
    assert result.code == 2
    assert "db create does not support --at-generation" in result.err
    assert cli("shard", "status", "--watch", "--at-generation", "3").code == 2
    assert cli("db", "list", "--at-generation", "0").code == 2


def test_future_generation(etcd_cli: Cli, store: MetaStore) -> None:
    store.init_cluster()
    result = etcd_cli("db", "list", "--at-generation", "7")
    assert result.code == 2
    assert "no generation 7 yet" in result.err


@pytest.mark.long
def test_history_filters(etcd_cli: Cli, store: MetaStore) -> None:
    change_everything(store)
    store.create_database("other")
    store.create_shard_group("other", "autogen", 0)

    def operations(*options: str) -> list[str]:
        return [item["command"] for item in etcd_cli("history", *options, "-o", "json").items]

    assert operations("--db", "other") == ["create shard group", "create database"]
    assert operations("--rp", "other.autogen") == ["create shard group", "create database"]
    assert operations("--db", "metrics") == ["drop database", "create database"]
    assert operations("--group", "2") == ["create shard group"]
    shard = str(next(store.snapshot().groups()).shards[0].id)
    assert operations("--shard", shard) == ["create shard group"]
    assert operations("--node", "a:8088") == operations("--node", "1") == ["finish copy", "begin copy", "add node"]
    assert set(operations("--name", "ann")) >= {"create user"}
    assert operations("--plan", "9") == []
    assert operations("--command", "drop") == ["drop database"]
    assert operations("--until", "now-1h") == []
    assert etcd_cli("history", "--shard", "999").code == 3
    assert etcd_cli("history", "--follow", "-o", "csv").code == 2


@pytest.mark.long
def test_follow_history(etcd_cluster: Cluster, etcd_prefix: str, store: MetaStore) -> None:
    store.init_cluster()
    store.create_database("first")
    environ = {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints), "ETCDMETA_CLUSTER": etcd_prefix}
    with Process("history", "--follow", "-n", "1", "-o", "jsonl", env=environ) as following:
        following.read_until("'first'.*\n")
        change_everything(store)
        following.read_until("'end'.*\n")
        assert following.end() == 130
    items = [json.loads(line) for line in following.out.splitlines()]
    operations = store.history(limit=len(items))
    assert [item["operationId"] for item in items] == [entry.operation_id for entry in operations]
    assert [item["generation"] for item in items] == [entry.generation for entry in operations]
    document = {"apiVersion": "etcdmeta/v1", "kind": "HistoryList", "clusterId": None, "generation": 1, "revision": 1}
    validate({**document, "asOf": None, "ageSeconds": None, "summary": {}, "items": items, "warnings": []})


@pytest.mark.long
def test_history_names_who_removed_the_last_owner_after_compaction(
    etcd_cli: Cli, store: MetaStore, etcd_cluster: Cluster
) -> None:
    store.add_node("a:8088")
    store.create_database("metrics", duration="INF")
    (shard,) = store.create_shard_group("metrics", "autogen", NOON).shards
    store.remove_owner(shard.id, 1, force=True, allow_last=True, reason="the disk is gone")
    etcd_cluster.compact(store.read_consistent().revision)
    summary = store.history(commands=("remove owner",))[0].summary
    assert "the disk is gone" in summary
    result = etcd_cli("shard", "explain", str(shard.id), "-o", "json")
    gap = result.items[0]["gap"]
    assert f"by tester@here: {summary} (for all changes: `etcdmeta history --shard {shard.id}`)" in gap
    assert summary in " ".join(etcd_cli("shard", "explain", str(shard.id)).out.split())
    assert summary in etcd_cli("history", "--shard", str(shard.id)).out


def test_undo_truncation(etcd_cli: Cli, store: MetaStore) -> None:
    store.add_node("a:8088")
    store.create_database("metrics", duration="30d")
    group = store.create_shard_group("metrics", "autogen", NOON)
    store.truncate_shard_groups(NOON + 10**9, force=True)
    assert etcd_cli("group", "truncate", "--undo").code == 2
    assert etcd_cli("group", "truncate", "metrics").code == 2
    assert etcd_cli("group", "truncate", "metrics", "--undo", "--dry-run").code == 0
    result = etcd_cli("group", "truncate", "--undo", "--group", str(group.id), "--yes", "-o", "json")
    assert result.code == 0, result
    assert result.items[0]["truncatedAt"] is None
    store.truncate_shard_groups(NOON + 10**9, force=True)
    later = store.create_shard_group("metrics", "autogen", NOON + 10**10)
    result = etcd_cli("group", "truncate", "metrics", "--undo", "--yes")
    assert result.code == 4
    assert f"shard group {later.id} covers" in result.err
