"""``etcdmeta check`` always prints one valid status line, whatever happens."""

from __future__ import annotations

import math
import re
from dataclasses import replace

import pytest

from etcdmeta.cache.state import FollowerState
from etcdmeta.cli.commands import check
from etcdmeta.embedded import Cluster
from etcdmeta.errors import EtcdMetaError, PermissionDenied, Unavailable
from etcdmeta.report.cluster_health import ClusterHealth, NodeCounts
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble, tolerate
from etcdmeta.store import Freshness
from tests.cli.commands.test_health import Member, answers, troubles_of_etcd
from tests.cli.conftest import Cli, CliResult

# Performance data of Nagios plugins: label=value[unit];[warn];[crit];[min];[max], separated by spaces.
VALUE = r"[a-z_]+=(U|-?[0-9.]+(s|B|c)?)(;[0-9.:~@]*){0,4}"
LINE = re.compile(rf"ETCDMETA (OK|WARNING|CRITICAL|UNKNOWN) - [^|\n]+( \| {VALUE}( {VALUE})*)?\n")


def parse_status_line(result: CliResult) -> tuple[str, dict[str, str]]:
    """Return the status word and the values by label. Fails if the output is not exactly one valid line."""
    assert LINE.fullmatch(result.out), result.out
    word = result.out.split()[1]
    assert check.STATUS_WORDS[result.code] == word
    _, _, values = result.out.partition(" | ")
    return word, dict(value.split(";")[0].split("=") for value in values.split())


FOUND = ClusterHealth(
    members=answers(Member("a:1", leader=1, db_size=5000, is_leader=True)) | {"b:1": Unavailable("away")},
    cache=Freshness(FollowerState.LIVE, 0.1234, 12, 34, "a:1", 7, None),
    nodes=NodeCounts(total=4, live=2, down=[2], flapping=[4]),
    quarantined=1,
)
EMPTY_CACHE = Freshness(FollowerState.COLD, math.inf, 0, 0, None, None, None)
HEALTHY = replace(FOUND, members=answers(Member("a:1", is_leader=True)), nodes=NodeCounts(3, 2), quarantined=0)


FACTS = "1 of 1 members answer, a:1 is the leader, cache live, 0.1 s behind, 2 of 2 nodes live"
BLOCKED = Trouble.of(TroubleKind.PLAN, "plan 3 is blocked", steps=pytest.fail)  # `check` works out no steps.
PAUSED = Trouble.of(TroubleKind.JOB_PAUSED, "means", "is paused")
FLAPPING = Trouble.of(TroubleKind.FLAPPING, "n2")


@pytest.mark.parametrize(
    ("troubles", "code", "text"),
    [
        ([], 0, FACTS),
        ([PAUSED], 0, f"{FACTS}; the job means is paused"),
        ([PAUSED, BLOCKED], 1, "plan 3 is blocked; the job means is paused"),
        (tolerate([BLOCKED, FLAPPING]), 1, "flapping: n2; not counted: plan 3 is blocked"),
        (troubles_of_etcd(replace(HEALTHY, members={"b:1": Unavailable("away")})), 2, "no endpoint answers: b:1: away"),
        (troubles_of_etcd(replace(HEALTHY, cache=EMPTY_CACHE)), 3, "not current: cache cold"),
    ],
)
def test_exit_code_and_text(troubles, code: int, text: str) -> None:
    assert check.describe_health(HEALTHY, troubles) == (code, text)


def test_performance_data() -> None:
    assert check.format_performance_data(FOUND, quota=10_000) == [
        "members=1;2:;;0;2",
        "db_size=5000B;8000;;0;10000",
        "age=0.123s;;30;0",
        "generation=12c",
        "revision=34c",
        "quarantined=1;0;;0",
        "nodes=4;;;0",
        "nodes_live=2;;;0",
        "nodes_down=1;0;;0",
        "nodes_flapping=1;0;;0",
    ]


def test_sizes_are_those_of_the_member_nearest_to_its_quota() -> None:
    members = answers(Member("a", db_size=5000), Member("b", db_size=900, db_size_in_use=300, quota=1000))
    values = check.format_performance_data(replace(FOUND, members=members), quota=10_000)
    assert values[1:3] == ["db_size=900B;800;;0;1000", "db_size_in_use=300B;;;0;1000"]


def test_without_etcd_nothing_is_counted() -> None:
    def unknown(cache: Freshness) -> set[str]:
        values = check.format_performance_data(replace(FOUND, cache=cache), quota=1)
        assert all(re.fullmatch(VALUE, value) for value in values)
        return {value.partition("=")[0] for value in values if "=U" in value}

    counts = {"quarantined", "nodes", "nodes_live", "nodes_down", "nodes_flapping"}
    assert unknown(replace(FOUND.cache, state=FollowerState.STALE)) == counts
    assert unknown(EMPTY_CACHE) == counts | {"age", "generation", "revision"}


def test_unknown_cache_age() -> None:
    assert "age=U;;30;0" in check.format_performance_data(replace(FOUND, cache=EMPTY_CACHE), quota=1)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Unavailable("two\nlines | and a bar", remedy="\x1b[2J"), 2),
        (PermissionDenied("no"), 3),
        (RuntimeError("a defect"), 3),
        (Unavailable("x" * 10_000), 2),
    ],
    ids=["unavailable", "denied", "defect", "long"],
)
def test_error_is_a_status_line(error: Exception, code: int, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr(check, "collect_health", fail)
    result = cli("check")
    parse_status_line(result)
    assert result.code == code
    assert "\x1b" not in result.out
    assert len(result.out) < 2200
    if isinstance(error, EtcdMetaError):
        assert result.err == ""


@pytest.mark.parametrize(
    "arguments",
    [("--bogus",), ("--quota", "much"), ("extra",), ("--config", "/nonexistent"), ("--timeout", "soon"), ("--quota",)],
    ids=" ".join,
)
def test_invalid_command_line_is_unknown_not_critical(arguments: tuple[str, ...], cli: Cli) -> None:
    result = cli("check", *arguments)
    assert parse_status_line(result)[0] == "UNKNOWN"
    assert result.code == 3


def test_healthy_cluster(etcd_cli: Cli) -> None:
    result = etcd_cli("check", "--any-version", "-o", "json")
    assert parse_status_line(result)[0] == "CRITICAL"
    assert "there is no cluster named" in result.out
    for words in (("health",), ("shard", "status"), ("db", "create", "x")):
        lost = etcd_cli(*words)
        assert "help recovery" in lost.out + lost.messages, "etcd may have lost it while no agent ran"
    assert etcd_cli("cluster", "init").code == 0
    result = etcd_cli("check", "--any-version", "-o", "json")
    word, values = parse_status_line(result)
    assert (word, values["members"], values["quarantined"]) == ("OK", "1", "0")
    assert int(values["db_size"].removesuffix("B")) > 0
    assert values["generation"] == "1c"
    assert " is the leader, cache live, " in result.out


@pytest.mark.long
def test_warnings_about_release_and_quota(etcd_cli: Cli, etcd_cluster: Cluster) -> None:
    assert etcd_cli("cluster", "init").code == 0
    result = etcd_cli("check")
    assert (parse_status_line(result)[0], "permissions can leak" in result.out) == ("OK", True)
    assert "permissions can leak" not in etcd_cli("check", "--any-version").out
    result = etcd_cli("check", "--any-version", "--quota", "1B")
    if etcd_cluster.binaries.version >= (3, 6):  # It reports its own quota, and the option does not count.
        assert parse_status_line(result)[0] == "OK"
    else:
        assert parse_status_line(result)[0] == "WARNING"
        assert "stops accepting writes at 0 MiB" in result.out


def test_unreachable_members(etcd_cli: Cli, cli: Cli, etcd_cluster: Cluster) -> None:
    assert etcd_cli("cluster", "init").code == 0
    endpoints = ",".join([*etcd_cluster.endpoints, "127.0.0.1:1"])
    word, values = parse_status_line(etcd_cli("check", "--any-version", "--endpoints", endpoints))
    assert (word, values["members"]) == ("WARNING", "1")
    result = cli("check", "--endpoints", "127.0.0.1:1", "--timeout", "300ms")
    assert parse_status_line(result)[0] == "CRITICAL"
    assert "no endpoint answers" in result.out
