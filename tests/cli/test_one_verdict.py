"""Each trouble is provoked, and has the same severity and the same words on every screen that shows it.

A screen may leave a trouble out, but not judge it. A new `TroubleKind` needs a row in `ROWS`.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import NamedTuple

import pytest
import yaml

from etcdmeta import MetaStore, admin
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import ClockReport, DiskUsage, NodeLoad, NodeProblem, OtherEtcdReport, StorageProblem
from etcdmeta.report.trouble_kinds import TroubleKind
from tests.alerts.promtool import RULES
from tests.cli import provocations as do
from tests.cli.provocations import TIMEOUT, Scene, reporting
from tests.page.viewers import request
from tests.store.worlds import wait_until

CRITICAL, UNKNOWN, WARNING, INFO = "critical", "unknown", "warning", "info"
STATUS, HEALTH, PAGE, METRICS = "shard status", "health", "page", "metrics"
"""What holds for `health` also holds for `check` and `admin.health`."""
GAUGE = "etcdmeta_cluster_trouble"


class Verdict(NamedTuple):
    """What the screens say if this is the worst severity that they show."""

    name: str
    code: int
    word_of_check: str
    code_of_check: int


VERDICTS = {
    CRITICAL: Verdict("unavailable", 11, "CRITICAL", 2),
    UNKNOWN: Verdict("unknown", 12, "UNKNOWN", 3),
    WARNING: Verdict("degraded", 10, "WARNING", 1),
    INFO: Verdict("ok", 0, "OK", 0),
}


@dataclass(frozen=True)
class Row:
    """One way to provoke a trouble.

    - ``words``: a part of its text. ``beside``: the other troubles that have the same cause.
    - ``not_on``: the screens that leave it out. ``refused_by``: those that have no verdict, and end with an error.
    - ``counts_leniently``: even with ``--lenient``. ``has_way_out``: its text says what to do, so it needs no step.
    - ``varies``: the text has a cause, which each process describes from what it has seen itself.
    - ``in_metrics``: all that an agent exports instead, because it asks no member while it is cut off from etcd.
    """

    kind: str
    severity: str
    provoke: Callable[[Scene], None] | None
    words: str = ""
    beside: Collection[str] = ()
    not_on: Collection[str] = ()
    refused_by: Collection[str] = ()
    counts_leniently: bool = False
    has_way_out: bool = False
    varies: bool = False
    in_metrics: str = ""


ONLY_HEALTH = (STATUS, PAGE, METRICS)
ALWAYS = {"counts_leniently": True}
FULL_DISK = StorageProblem(kind="full")
WRITES_FAIL = NodeProblem(kind="writes-fail", detail="no answer", fails_clients=True)

# fmt: off
MAIN_ROWS = [
    Row("no-cluster", CRITICAL, do.mistype_cluster, "no cluster named", refused_by=[STATUS, PAGE], **ALWAYS),
    Row("all-nodes-down", CRITICAL, do.stop_only_node, "all nodes are down: n1", **ALWAYS),
    Row("shards-unavailable", CRITICAL, do.kill_both_owners, "1 shard unavailable", ["node-down"], **ALWAYS),
    Row("shards-unwritable", CRITICAL, do.kill_two_of_three, "1 shard can be read but not written", ["node-down"]),
    Row("node-problem", WARNING, do.run_no_services, "no agent runs these services"),
    Row("node-problem", WARNING, do.break_retention, "keeps failing on n1: the service retention"),
    Row("node-problem", WARNING, do.refuse_retention, "keeps failing on n1: the service retention"),
    Row("job-fails", WARNING, do.let_job_fail, "export has failed 40 times in a row", not_on=[STATUS, METRICS]),
    Row("retention", WARNING, do.exceed_max_size_twice, "deletes nothing above twice the max size", has_way_out=True),
    Row("certificate-expires", WARNING, do.use_certificate_of_one_day, "certificate expires: tls-cert of n1"),
    Row("shard-size", WARNING, do.backfill, "1 shard (2) of up to 700 MiB", has_way_out=True),
    Row("unchecked", UNKNOWN, do.hide_runs_of_jobs, "not checked: the runs of jobs", not_on=[STATUS, METRICS]),
    Row("shards-in-maintenance", WARNING, do.stop_owner_for_maintenance, "by maintenance", not_on=[HEALTH]),
    Row("insecure", INFO, reporting(3, insecure=True), "--insecure waives TLS and tokens on n3"),
]
FURTHER_ROWS = [
    Row("metadata-lost", CRITICAL, do.restore_etcd, "etcd was restored from a backup", varies=True, **ALWAYS),
    Row("no-endpoint", CRITICAL, do.kill_etcd, "no endpoint answers: 127.0.0.1", varies=True,
        in_metrics="not-current", **ALWAYS),
    Row("no-majority", CRITICAL, do.lose_majority, "etcd has no majority", ["endpoint-down"],
        in_metrics="no-majority", **ALWAYS),
    Row("endpoint-down", WARNING, do.kill_one_member, "endpoint down: ", not_on=[STATUS], varies=True, **ALWAYS),
    Row("member-out-of-step", WARNING, do.let_member_lag, "6000 revisions behind", not_on=[STATUS], **ALWAYS),
    Row("etcd-alarm", CRITICAL, do.fill_up_etcd, "etcd is full", **ALWAYS),
    Row("cache-fails", CRITICAL, do.damage_cluster_record, "state/cluster", refused_by=[STATUS], **ALWAYS),
    Row("not-current", UNKNOWN, do.cut_agent_off, "not current: ", ["member-out-of-step"], varies=True,
        in_metrics="not-current", **ALWAYS),
    Row("unreadable-records", CRITICAL, do.damage_record, "1 record cannot be decoded", **ALWAYS),
    Row("etcd-space", WARNING, do.let_etcd_grow, "stops accepting writes at 100 MiB", not_on=[STATUS]),
    Row("etcd-space", WARNING, do.never_compact, "never compacted", not_on=[STATUS, METRICS], has_way_out=True),
    Row("etcd-defects", WARNING, do.run_old_etcd, "etcd 3.5.27 at", not_on=ONLY_HEALTH, has_way_out=True),
    Row("etcd-vulnerable", INFO, do.run_vulnerable_etcd, "known vulnerabilities", not_on=ONLY_HEALTH),

    Row("node-down", WARNING, do.kill_idle_node, "node down: n3", **ALWAYS),
    Row("database-down", WARNING, reporting(3, database_problem="no answer"), "database down: n3", **ALWAYS),
    Row("unreachable", WARNING, do.isolate_node, "unreachable: n3", ["node-problem"]),
    Row("storage", WARNING, reporting(3, storage_problems=(FULL_DISK,)), "disk full: n3"),
    Row("disk-nearly-full", WARNING, reporting(3, disk=DiskUsage(used_bytes=93, free_bytes=7)), "n3 (93 %)"),
    Row("flapping", WARNING, do.restart_often, "flapping: n3", **ALWAYS),
    Row("busy", WARNING, reporting(3, load=NodeLoad(refused_fraction=0.4)), "n3 refuses 40 % of writes"),
    Row("clock", WARNING, reporting(3, clock_report=ClockReport(offset=HOUR)), "clock of n3", has_way_out=True),
    Row("certificate-expired", CRITICAL, reporting(3, certificate_end=1, certificate_setting="cert"), "cert of n3"),
    Row("other-etcd", WARNING, reporting(3, other_etcd=OtherEtcdReport()), "on two etcds", has_way_out=True),
    Row("old-release", WARNING, reporting(3, version="0.6.0"), "n3 (etcdmeta 0.6.0)", **ALWAYS),
    Row("held", WARNING, do.accept_restore, "held after a restore", ["files-kept"], **ALWAYS),
    Row("files-unreported", CRITICAL, do.await_report, "files of n3 are reported", ["shards-unavailable"], **ALWAYS),
    Row("unlisted-files", CRITICAL, do.keep_unlisted_files, "files on n3", ["files-kept"], **ALWAYS),
    Row("requests-fail", CRITICAL, reporting(3, problems=(WRITES_FAIL,)), "writes keep failing on n3"),

    Row("no-answer", WARNING, do.give_no_answer, "no answer to writes: n2", ["catching-up"]),
    Row("no-room", WARNING, do.lack_room_for_copy, "copies wait for disk space: n2", ["stalled-copy"]),
    Row("failed-copy", WARNING, do.fail_copy, "1 shard with a failed copy"),
    Row("stalled-copy", WARNING, do.stall_copy, "makes no progress"),
    Row("too-few-nodes", WARNING, do.lack_nodes, "more replicas than there are nodes"),
    Row("too-few-copies", WARNING, do.raise_replicas, "1 shard with too few copies"),
    Row("damaged-copy", WARNING, do.damage_copy, "1 shard with a damaged copy"),
    Row("catching-up", WARNING, do.miss_writes, "1 shard catching up"),
    Row("shards-degraded", WARNING, do.kill_one_owner, "1 shard degraded", ["node-down"]),
    Row("shards-orphan", WARNING, do.keep_removed_owner, "an owner that was removed"),
    Row("shards-surplus", WARNING, do.lower_replicas, "1 shard with too many copies"),
    Row("copies-differ", WARNING, do.withhold_rows, "the copies of 1 shard differ"),
    Row("plan", WARNING, do.block_plan, "plan 1 is blocked"),

    Row("read-only", WARNING, do.set_read_only, "the cluster is read-only", has_way_out=True),
    Row("retention", WARNING, do.shorten_duration, "not deleted 12 expired shard groups", has_way_out=True),
    Row("retention", WARNING, do.keep_expired_group, "1 shard group that expired over 2 h ago"),
    Row("moves-stuck", WARNING, do.move_to_missing_nodes, "no joined node", ["node-selector"], has_way_out=True),
    Row("never-run", WARNING, do.keep_query_on_reference_nodes, "no node runs 1 continuous query"),
    Row("files-kept", WARNING, do.block_hand_over, "cannot be handed over", has_way_out=True),

    Row("job-paused", INFO, do.pause_job, "the job export has been paused", not_on=[STATUS, METRICS]),
    Row("moves-wait", INFO, do.move_old_shards, "has not started a plan yet"),
    Row("node-selector", INFO, do.select_missing_nodes, "no joined node matches disk=fast"),
    Row("upgrade", INFO, do.leave_upgrade_unfinished, "the upgrade is not finished"),
    Row("no-database-check", INFO, reporting(3, database_unchecked=True), "whether a database runs on n3"),
]
# fmt: on
ROWS_OF_PROMETHEUS = [
    Row("no-metrics", CRITICAL, None),
    Row("agent-without-data", CRITICAL, None),
    Row("agent-problem", WARNING, None),
    Row("disk-filling", WARNING, None),
    Row("agent-note", INFO, None),
]
ROWS = [*MAIN_ROWS, *FURTHER_ROWS, *ROWS_OF_PROMETHEUS]
ROW_OF = {row.kind: row for row in ROWS}
WITHOUT_ALERT = {"etcd-defects", "unchecked"}  # No agent exports them.
# The alert of a related trouble fires for these.
WITHOUT_ALERT |= {"no-majority", "no-answer", "no-room", "shards-degraded", "shards-in-maintenance", "moves-stuck"}


@pytest.fixture
def scene(
    cli, etcd_cluster, etcd_prefix, etcd_cluster_factory, tmp_path, monkeypatch, needed_services
) -> Iterator[Scene]:
    monkeypatch.setattr("etcdmeta.model.health.JOINING_TIMEOUT", 0)  # so that a new node can be down
    monkeypatch.setattr("etcdmeta.page.server.MEMBERS_SECONDS", 0.5)
    monkeypatch.setattr("etcdmeta.agent.etcd_usage.SCRAPE_WAIT_SECONDS", TIMEOUT)
    monkeypatch.setattr("etcdmeta.agent.etcd_usage.STATUS_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr("etcdmeta.cli.runtime.known_agents._FAILOVER_SECONDS", 0.1)  # There is no better agent.
    with ExitStack() as stack:
        yield Scene(etcd_cluster, etcd_prefix, tmp_path, monkeypatch, etcd_cluster_factory, stack, cli)


class Screens:
    """Checks what each screen shows. ``row``: None for a healthy cluster."""

    def __init__(self, scene: Scene, row: Row | None) -> None:
        self._scene = scene
        self._row = row
        self._rows = [row, *(ROW_OF[kind] for kind in row.beside)] if row else []
        self._options = ["--any-version"] if scene.any_version else []
        self._texts: dict[str, str] = {}
        """By kind, as the first screen has shown them."""

    def check_all(self) -> None:
        commands = (self._check_health, self._check_lenient, self._check_check, self._check_admin, self._check_status)
        for check in commands:
            self._repeat(check) if self._scene.is_cut_off else check()
        self._repeat(self._check_page)
        self._repeat(self._check_metrics)

    def _repeat(self, check: Callable[[], None]) -> None:
        """An agent learns of a change a moment later, and a short timeout can end before a member has answered."""
        deadline, timeout = time.monotonic() + TIMEOUT, self._scene.timeout

        def passes() -> bool:
            try:
                check()
            except AssertionError:
                if time.monotonic() > deadline:
                    raise
                self._scene.timeout = min(2 * self._scene.timeout, 8.0)
                return False
            return True

        wait_until(passes, check.__name__, 2 * TIMEOUT, max_pause=0.2)
        self._scene.timeout = timeout

    def _check_health(self) -> None:
        self._check_command(HEALTH, *self._options)

    def _check_status(self) -> None:
        if self._is_refused(STATUS):
            refusal = self._scene.run("shard", "status")
            assert (refusal.code in (3, 4), refusal.out, self._row.words in refusal.messages) == (True, "", True)
        else:
            self._check_command(STATUS)

    def _check_command(self, screen: str, *options: str) -> None:
        verdict = self._judge(self._shown_on(screen))
        as_json = self._scene.run(*screen.split(), *options, "-o", "json")
        assert as_json.out, as_json.err
        self._check_summary(screen, as_json.json["summary"])
        shown = self._scene.run(*screen.split(), *options, terminal=True)
        assert (as_json.code, shown.code) == (verdict.code, verdict.code), shown.out + shown.err
        assert shown.out.split()[0] == verdict.name.upper()
        if self._row is None or self._needs_step(screen):
            assert ("Next:" in shown.out) == bool(self._row), shown.out

    def _check_lenient(self) -> None:
        """It shows the same, but counts less."""
        verdict = self._judge(row for row in self._shown_on(HEALTH) if row.counts_leniently)
        lenient = self._scene.run("health", "--lenient", *self._options, "-o", "json")
        self._check_troubles(HEALTH, lenient.json["summary"]["troubles"])
        assert (lenient.json["summary"]["verdict"], lenient.code) == (verdict.name, verdict.code)

    def _check_check(self) -> None:
        verdict, line = self._judge(self._shown_on(HEALTH)), self._scene.run("check", *self._options)
        assert (line.out.split()[1], line.code) == (verdict.word_of_check, verdict.code_of_check), line.out
        for row in self._rows:
            assert (self._quote(row) in line.out) == (HEALTH not in row.not_on), line.out

    def _check_admin(self) -> None:
        scene, shown = self._scene, self._shown_on(HEALTH)
        with MetaStore.open(scene.endpoints, cluster=scene.cluster, wait=False, sync=False) as store:
            report = admin.health(store, timeout=scene.timeout, any_version=scene.any_version)
        assert report.verdict == self._judge(shown).name, report
        for texts, is_info in ((report.reasons, False), (report.warnings, True)):
            rows = [row for row in shown if (row.severity == INFO) == is_info]
            assert len(texts) == len(rows), report
            assert all(self._quote(row) in "\n".join(texts) for row in rows), report

    def _check_page(self) -> None:
        document = self._read_page("summary")
        assert ("error" in document) == self._is_refused(PAGE), document
        if not self._is_refused(PAGE):
            self._check_summary(PAGE, document["summary"])
            if self._row is None or self._needs_step(PAGE):
                assert bool(document["summary"]["advice"]) == bool(self._row), document

    def _check_metrics(self) -> None:
        with closing(request(self._scene.monitor, "/metrics")) as response:
            lines = [line for line in response.read().decode().splitlines() if line.startswith(GAUGE + "{")]
        samples = [f'{GAUGE}{{severity="{row.severity}",trouble="{row.kind}"}} 1.0' for row in self._shown_on(METRICS)]
        assert sorted(lines) == sorted(samples)

    def _read_page(self, name: str) -> dict:
        with closing(request(self._scene.monitor, f"/api/v1/{name}")) as response:
            return json.load(response)

    def _check_summary(self, screen: str, summary: dict) -> None:
        self._check_troubles(screen, summary["troubles"])
        assert summary["verdict"] == self._judge(self._shown_on(screen)).name, screen

    def _check_troubles(self, screen: str, troubles: list[dict[str, str]]) -> None:
        expected = sorted((row.kind, row.severity) for row in self._shown_on(screen))
        assert sorted((each["kind"], each["severity"]) for each in troubles) == expected, (screen, troubles)
        for trouble in troubles:
            assert screen != PAGE or not re.search("`etcdmeta (?!--|help)", trouble["text"]), "names no cluster"
            kind, text = trouble["kind"], re.sub(r"`etcdmeta( --\S+ \S+)+", "`etcdmeta", trouble["text"])
            assert kind != self._row.kind or self._row.words in text, screen
            if not any(row.varies for row in self._rows):
                assert text == self._texts.setdefault(kind, text), screen

    def _quote(self, row: Row) -> str:
        """What a screen without JSON must have of a trouble. It adds its connection flags to a command."""
        return self._texts.get(row.kind, row.words if row is self._row else "").partition("`etcdmeta")[0]

    def _shown_on(self, screen: str) -> list[Row]:
        if screen == METRICS and self._row and self._row.in_metrics:
            return [ROW_OF[self._row.in_metrics]]
        return [row for row in self._rows if screen not in row.not_on]

    def _is_refused(self, screen: str) -> bool:
        return self._row is not None and screen in self._row.refused_by

    def _needs_step(self, screen: str) -> bool:
        return any(row.severity != INFO and not row.has_way_out for row in self._shown_on(screen))

    @staticmethod
    def _judge(rows) -> Verdict:
        severities = {INFO, *(row.severity for row in rows)}
        return next(verdict for severity, verdict in VERDICTS.items() if severity in severities)


def _make_case(row: Row, *marks):
    is_named = row.provoke.__name__ in vars(do)
    return pytest.param(row, marks=marks, id=f"{row.kind}-{row.provoke.__name__}" if is_named else row.kind)


@pytest.mark.parametrize(
    "row", [*map(_make_case, MAIN_ROWS), *(_make_case(row, pytest.mark.long) for row in FURTHER_ROWS)]
)
def test_all_screens_agree(scene: Scene, row: Row) -> None:
    row.provoke(scene)
    Screens(scene, row).check_all()


def test_a_healthy_cluster_shows_nothing_to_do(scene: Scene) -> None:
    scene.create()
    Screens(scene, None).check_all()


def test_each_kind_has_a_row_with_its_severity() -> None:
    assert {(row.kind, row.severity) for row in ROWS} == {(str(kind), kind.severity) for kind in TroubleKind}


def test_the_alerts_have_the_same_severities() -> None:
    """`tests/alerts` shows that they fire. A rule without labels takes those of the gauge."""
    alerted = set()
    for rule in (rule for group in yaml.load(RULES, yaml.CSafeLoader)["groups"] for rule in group["rules"]):
        if "alert" in rule and "labels" in rule:
            kind = rule["labels"]["trouble"]
            assert rule["labels"]["severity"] == ROW_OF[kind].severity, rule["alert"]
            alerted.add(kind)
        elif "alert" in rule:
            alerted.update(re.search(GAUGE + r'{trouble=~"(.*?)"', rule["expr"])[1].split("|"))
    assert alerted >= {row.kind for row in ROWS_OF_PROMETHEUS}
    assert {row.kind for row in ROWS if row.severity != INFO} - alerted == WITHOUT_ALERT
