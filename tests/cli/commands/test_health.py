"""``etcdmeta health``: the rules of the verdict, and the command on a real etcd."""

from __future__ import annotations

import re
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.cache.state import FollowerState
from etcdmeta.consensus.etcd.client import EtcdStrategy
from etcdmeta.errors import ClusterDestroyed, EtcdMetaError, InvalidInput, Unavailable
from etcdmeta.model.byte_sizes import parse_size
from etcdmeta.model.entities import Liveness, Node
from etcdmeta.model.outages import no_leader, timed_out
from etcdmeta.model.times import format_time
from etcdmeta.records import keys
from etcdmeta.report.cluster_health import ClusterHealth, NodeCounts, count_nodes
from etcdmeta.report.etcd_troubles import find_cache_trouble, find_etcd_troubles, join_troubles
from etcdmeta.report.etcd_warnings import find_known_defects
from etcdmeta.report.shard_status import ShardFilter, describe_cache_problem, evaluate_shards
from etcdmeta.report.verdicts import judge, list_reasons, list_steps, tolerate
from etcdmeta.store import Freshness, MemberStatus
from etcdmeta.testing.plugin import ClusterFactory
from tests.cli.conftest import Cli
from tests.report.snapshots import NOW, SNAPSHOT_INFO, ClusterBuilder
from tests.store.worlds import wait_until


@dataclass(frozen=True)
class Member(MemberStatus):
    """The status of a member, or of an agent."""

    endpoint: str
    version: str = "3.6.18"
    member_id: int = 1
    is_leader: bool = False
    leader: int = 7
    revision: int = 100_000
    db_size: int = 1 << 20
    alarms: tuple[str, ...] = ()


def cache(state: FollowerState = FollowerState.LIVE, age: float = 0.1, problem: Exception | None = None) -> Freshness:
    return Freshness(state, age, 10, 100, "a:1", 7, problem)  # type: ignore[arg-type]


def answers(*members: Member, unreachable: str = "") -> dict[str, MemberStatus | EtcdMetaError]:
    """``unreachable``: endpoints of one character each."""
    found: dict[str, MemberStatus | EtcdMetaError] = {member.endpoint: member for member in members}
    return found | {name: Unavailable("connection refused") for name in unreachable}


CURRENT = cache()
ONE = answers(Member("a"))
CASES = [
    (answers(Member("a"), Member("b"), Member("c")), CURRENT, "ok", ""),
    (answers(Member("a"), Member("b"), unreachable="c"), CURRENT, "degraded", "c: connection refused"),
    (answers(unreachable="ab"), CURRENT, "unavailable", "no endpoint answers: a: connection refused; b"),
    (answers(Member("a", leader=0), unreachable="b"), CURRENT, "unavailable", "etcd has no majority"),
    ({"a": no_leader("a"), "b": Unavailable("refused")}, CURRENT, "unavailable", "etcd has no majority"),
    ({"a": no_leader("a"), "b": Member("b", version="", leader=0)}, CURRENT, "degraded", "a has no leader"),
    (answers(Member("a", version="", leader=0, alarms=("NOSPACE",))), CURRENT, "unavailable", "etcd is full"),
    (answers(Member("a", leader=0), Member("b")), CURRENT, "degraded", "a has no leader"),
    (answers(Member("a", leader=1), Member("b", leader=2)), CURRENT, "degraded", "disagree"),
    (answers(Member("a", alarms=("NOSPACE",)), Member("b")), CURRENT, "unavailable", "etcd is full, and accepts no"),
    (answers(Member("a", alarms=("CORRUPT",)), Member("b")), CURRENT, "unavailable", "(alarm CORRUPT)"),
    (answers(Member("a"), Member("b", revision=90_000)), CURRENT, "degraded", "b is 10000 revisions behind"),
    (answers(Member("a"), Member("b", revision=99_000)), CURRENT, "ok", ""),
    (ONE, cache(FollowerState.STALE, 3.0, Unavailable("gone")), "unknown", "not current: gone"),
    (ONE, cache(FollowerState.STALE, 31.0), "unknown", "not current: cache stale"),
    (
        ONE,
        cache(FollowerState.STALE, 3.0, ClusterDestroyed("the cluster record is gone")),
        "unavailable",
        "the cluster record is gone",
    ),
    (ONE, cache(FollowerState.STALE, 3.0, no_leader("a")), "unavailable", "etcd has no majority"),
]
AGENTS = (Member("a", leader=1, version="0.1.0", db_size=0), Member("b", leader=1))
AGENT_CASES = [
    (answers(*AGENTS), "ok", ""),
    (answers(*AGENTS, unreachable="c"), "degraded", "c: connection refused"),
    (answers(Member("a", leader=0), Member("b", leader=0)), "unknown", "no agent is connected to etcd"),
    (answers(Member("a", alarms=("etcd was restored",), relayed_alarms=())), "degraded", "a: etcd was restored"),
    (answers(Member("a", relayed_alarms=("NOSPACE",))), "unavailable", "etcd is full"),
]
NODE_CASES = [
    ([True, None], "ok", ""),
    ([None], "ok", ""),
    ([True, False, None], "degraded", "node down: n2"),
    ([None, False], "degraded", "node down: n2"),
    ([False, False], "unavailable", "all nodes are down: n1, n2"),
    ([True, *[False] * 7], "degraded", "node down: n2, n3, n4, n5, n6 and 2 more"),
]


def troubles_of_etcd(found: ClusterHealth, *, any_version=True):
    problem = describe_cache_problem(found.cache)
    of_cache = [find_cache_trouble(problem, found.cache.problem)] if problem else []
    return join_troubles(find_etcd_troubles(found, any_version=any_version), of_cache)


def find_member_warnings(members, *, are_agents=False, quota=2 << 30, any_version=False):
    found = ClusterHealth(members, CURRENT, are_agents=are_agents)
    return [trouble.words for trouble in find_etcd_troubles(found, quota, any_version=any_version)]


def check_verdict(troubles, verdict: str, reason: str) -> None:
    actual, reasons = judge(troubles), list_reasons(troubles)
    assert str(actual) == verdict
    assert reason in "; ".join(reasons)
    assert bool(reasons) == (verdict != "ok")
    assert tolerate(troubles) == troubles


@pytest.mark.parametrize(("members", "freshness", "verdict", "reason"), CASES)
def test_judge_members_and_cache(members: Any, freshness: Freshness, verdict: str, reason: str) -> None:
    check_verdict(troubles_of_etcd(ClusterHealth(members, freshness)), verdict, reason)


@pytest.mark.parametrize(("members", "verdict", "reason"), AGENT_CASES)
def test_judge_agents(members: Any, verdict: str, reason: str) -> None:
    check_verdict(troubles_of_etcd(ClusterHealth(members, CURRENT, are_agents=True)), verdict, reason)


@pytest.mark.parametrize(("nodes", "verdict", "reason"), NODE_CASES)
def test_judge_nodes(nodes, verdict: str, reason: str) -> None:
    cluster = ClusterBuilder()
    for node_id, live in enumerate(nodes, start=1):
        cluster.node(node_id, live=live)
    check_verdict(evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW).findings, verdict, reason)


@pytest.mark.parametrize(
    ("version", "count"),
    [
        ("3.4.23", 1),
        ("3.5.1", 8),
        ("3.5.3", 7),
        ("3.5.12", 6),
        ("3.5.16", 5),
        ("3.5.17", 4),
        ("3.5.18", 3),
        ("3.5.28", 2),
        ("3.5.33", 1),
        ("3.5.37", 0),
        ("3.6.0", 2),
        ("3.6.17", 1),
        ("3.6.18", 0),
        ("3.7.0", 2),
        ("3.7.4", 1),
        ("3.7.5", 0),
        ("4.0.0", 0),
        ("3.6.0-rc.1", 2),
        ("unknown", 0),
    ],
)
def test_known_defects_of_etcd_releases(version: str, count: int) -> None:
    assert len(find_known_defects(version)) == count


@pytest.mark.parametrize(
    ("version", "verdict", "count"),
    [
        ("3.4.1", "degraded", 1),
        ("3.5.27", "degraded", 1),
        ("3.5.28", "ok", 1),
        ("3.6.17", "ok", 1),
        ("3.7.5", "ok", 0),
    ],
)
def test_a_release_of_etcd_counts_if_it_can_give_wrong_data(version, verdict, count) -> None:
    troubles = find_etcd_troubles(ClusterHealth(answers(Member("a", version=version)), CURRENT))
    assert (judge(troubles), len(troubles)) == (verdict, count)


def test_warnings() -> None:
    assert find_member_warnings(answers(Member("a"), Member("b"))) == []
    (warning,) = find_member_warnings(answers(Member("a"), Member("b", version="3.5.37")))
    assert "different versions: 3.5.37, 3.6.18" in warning
    large = answers(Member("a", db_size=1843 << 20))
    assert "1843 MiB; etcd stops accepting writes at 2048 MiB (etcd's default" in find_member_warnings(large)[0]
    assert find_member_warnings(large, quota=8 << 30) == []
    assert find_etcd_troubles(ClusterHealth(large, CURRENT)) == [], "the page cannot be told the quota"
    larger = answers(Member("a", db_size=6554 << 20))
    assert "6554 MiB; etcd stops accepting writes at 8192 MiB" in find_member_warnings(larger, quota=8 << 30)[0]
    old = answers(Member("a", version="3.5.7"))
    assert "back in time" in find_member_warnings(old)[0]
    assert find_member_warnings(old)[0].endswith("; run 3.5.37, 3.6.18, 3.7.5 or newer")
    assert find_member_warnings(old, any_version=True) == []


def test_reported_quota_and_size_in_use() -> None:
    assert find_member_warnings(answers(Member("a", db_size=3 << 30, quota=8 << 30))) == []
    full = Member("a", db_size=2000 << 20, db_size_in_use=1990 << 20, quota=2 << 30)
    assert find_member_warnings(answers(full), quota=8 << 30)[0].endswith("stops accepting writes at 2048 MiB")
    fragmented = Member("a", db_size=2000 << 20, db_size_in_use=90 << 20)
    assert "only 90 MiB are in use, and `etcdctl defrag`" in find_member_warnings(answers(fragmented))[0]


def test_downgrade_is_reported_once() -> None:
    (warning,) = find_member_warnings(answers(Member("a", downgrade_to="3.5.0"), Member("b", downgrade_to="3.5.0")))
    assert "a downgrade of etcd to 3.5.0 is in progress" in warning


def test_agent_versions_are_not_checked_for_etcd_defects() -> None:
    (warning,) = find_member_warnings(answers(*AGENTS), are_agents=True)
    assert warning == "agents of different versions: 0.1.0, 3.6.18"


@pytest.mark.parametrize(
    ("text", "size"),
    [("1B", 1), ("8GiB", 8 << 30), ("2 gib", 2 << 30), ("512MiB", 512 << 20), ("1TiB", 1 << 40), ("1.5 GiB", 3 << 29)],
)
def test_parse_size(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "0", "-1", "8G", "1.5", "1.5B", "0.0001KiB", "x", "9" * 30])
def test_parse_size_rejects(text: str) -> None:
    with pytest.raises(InvalidInput, match="is not a valid size"):
        parse_size(text)


def test_count_nodes() -> None:
    """A node that is being removed is left out, and one that is still starting is not down."""
    now = time.time_ns()
    builder = ClusterBuilder()
    builder.node(1)
    builder.node(2, live=False)
    builder.node(3, live=None)
    builder.node(4, live=False, state="removing")
    builder.put(keys.node(5), Node(id=5, host="h5:8088", labels={}, reports_liveness=True, joined_at=now))
    builder.node(6)
    interruptions = tuple(now - n * 10**9 for n in range(3))
    builder.put(keys.liveness(6), Liveness(node_id=6, instance=1, since=now, interruptions=interruptions))
    assert count_nodes(builder.snapshot(), now) == NodeCounts(total=5, live=2, down=[2], flapping=[6])
    builder.put(keys.liveness(5), Liveness(node_id=5, instance=1, since=now, database_problem="connection refused"))
    assert count_nodes(builder.snapshot(), now).databases_down == (5,)


@pytest.mark.long
def test_cluster_with_a_learner(cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    etcd = etcd_cluster_factory(1)
    assert cli("cluster", "init", "--endpoints", etcd.endpoints[0]).code == 0
    # The learner has its own loopback address, so it can use the ports that are reserved for the first member.
    urls = re.findall(r"http://[\d.:]+", etcd.etcdctl("member", "list"))
    peer, client = (url.replace("127.0.0.1", "127.0.0.2") for url in urls)
    added = etcd.etcdctl("member", "add", "new", "--learner", f"--peer-urls={peer}")
    settings = dict(re.findall(r'(ETCD_\w+)="(.*)"', added))
    flags = [f"--listen-peer-urls={peer}", f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
    flags.append("--enable-grpc-gateway=false")
    at = ("--endpoints", f"{etcd.endpoints[0]},{client}")
    with subprocess.Popen([etcd.binaries.etcd, *flags], env=settings, cwd=tmp_path) as process:
        try:
            wait_until(lambda: cli("health", *at).code == 0, "the learner has joined")
            items = cli("health", *at, "-o", "json").items
            assert [(item["leader"], item["learner"]) for item in items] == [(True, False), (False, True)]
            assert all(item["dbSizeInUse"] > 0 for item in items)
            assert " learner " in cli("health", *at).out
            assert "is a learner" in cli("check", "--any-version", *at).out
        finally:
            process.kill()


def test_healthy_cluster(etcd_cli: Cli) -> None:
    assert etcd_cli("cluster", "init").code == 0
    result = etcd_cli("health", "-o", "json")
    assert (result.code, result.json["summary"]["verdict"]) == (0, "ok")
    assert [item["leader"] for item in result.items].count(True) == 1
    assert {item["problem"] for item in result.items} == {None}
    assert result.json["summary"]["cache"]["state"] == "live"
    assert result.json["summary"]["cache"]["quarantined"] == 0
    assert result.json["summary"]["nodes"] == {
        "total": 0,
        "reporting": 0,
        "live": 0,
        "down": [],
        "flapping": [],
        "databasesDown": [],
        "databasesUnchecked": [],
        "storageProblems": [],
        "inMaintenance": [],
        "aboveHighWatermark": [],
        "clockOffsets": [],
        "busy": [],
        "problems": [],
        "unreachable": [],
        "insecure": [],
    }
    table = etcd_cli("health")
    assert table.lines[0].startswith("OK         cluster ")
    assert "1 of 1 endpoints answer" in table.lines[0]


@pytest.mark.long
def test_a_lenient_verdict_shows_three_replicas_on_two_nodes_without_counting_them(etcd_cli: Cli) -> None:
    assert etcd_cli("cluster", "init").code == 0
    for host in ("a:8088", "b:8088"):
        assert etcd_cli("node", "join", "--host", host).code == 0
    assert etcd_cli("db", "create", "metrics", "--replicas", "3").code == 0
    assert etcd_cli("group", "create", "metrics", "--at", "now").code == 0
    health, check = ("health", "--any-version"), ("check", "--any-version")
    assert (etcd_cli(*health).code, etcd_cli(*check).code) == (10, 1)
    for command in (health, (*health, "-o", "json"), check):
        result = etcd_cli(*command, "--lenient")
        assert result.code == 0
        assert "not counted: 1 shard with more replicas than there are nodes" in result.out + result.messages
    assert "etcdmeta shard status" in etcd_cli(*health, "--lenient").out


@pytest.mark.long
def test_read_only_cluster_is_reported(etcd_cli: Cli) -> None:
    """A read-only cluster looks healthy, but nothing can be repaired."""
    assert etcd_cli("cluster", "init").code == 0
    assert "read-only" not in etcd_cli("health").out + etcd_cli("shard", "status").out
    assert etcd_cli("cluster", "read-only", "on", "--yes").code == 0
    assert "the cluster is read-only" in etcd_cli("health").out
    assert "read-only" in etcd_cli("check").out
    assert "the cluster is read-only" in etcd_cli("shard", "status").out
    refused = etcd_cli("db", "create", "metrics", "--dry-run")
    assert (refused.code, "cluster read-only off" in refused.err) == (4, True)
    assert etcd_cli("cluster", "read-only", "off", "--yes", "--dry-run").code == 0


def test_unreachable_member(etcd_cli: Cli, etcd_cluster: object) -> None:
    assert etcd_cli("cluster", "init").code == 0
    endpoints = ",".join([*etcd_cluster.endpoints, "127.0.0.1:1"])  # type: ignore[attr-defined]
    result = etcd_cli("health", "--endpoints", endpoints)
    assert result.code == 10
    assert result.lines[0].startswith("DEGRADED")
    assert "127.0.0.1:1" in result.lines[1]


def test_a_slow_member_gets_the_whole_timeout(etcd_cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    status = EtcdStrategy.status

    def needs_ten_minutes(strategy: EtcdStrategy, endpoint: str, *, deadline: float) -> MemberStatus:
        if deadline - time.monotonic() < 600:
            raise timed_out(f"{endpoint} is slow", endpoint)
        return status(strategy, endpoint, deadline=deadline)

    monkeypatch.setattr(EtcdStrategy, "status", needs_ten_minutes)
    assert etcd_cli("cluster", "init").code == 0
    assert "raise --timeout" in etcd_cli("health", "--timeout", "1m").out
    for command in ("health", "check"):
        assert etcd_cli(command, "--any-version", "--timeout", "20m").code == 0


@pytest.mark.parametrize("command", [("health",), ("check",), ("agent", "status", "127.0.0.1:1")])
def test_used_up_timeout_does_not_wait(cli: Cli, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    """The server never answers. With the default timeout, the command would outlast the test."""
    for module in ("commands.health", "commands.check", "commands.agent_status", "runtime.session"):
        monkeypatch.setattr(f"etcdmeta.cli.{module}.CONNECT_SECONDS", 3600)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        result = cli(*command, "--timeout", "1ns", "--endpoints", f"127.0.0.1:{silent.getsockname()[1]}")
    assert result.code == (2 if command == ("check",) else 11)


def test_flapping_has_a_next_step_and_an_end() -> None:
    now, builder = int(time.time()) * 10**9, ClusterBuilder()
    builder.node(2)
    interruptions = tuple(now - seconds * 10**9 for seconds in (90, 60, 30, 0))
    builder.put(keys.liveness(2), Liveness(node_id=2, instance=1, since=now, interruptions=interruptions))
    why, step = list_steps(evaluate_shards(builder.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=now).findings)
    assert f"clears at {format_time(now + 540 * 10**9)}" in why.remark
    assert step.command == "etcdmeta node show 2"
