"""For each alert, series on which it fires, and similar ones on which it must never fire."""

import json
import re

import pytest
import yaml

from etcdmeta.report import compaction
from tests.alerts.generator import KINDS, update_rules
from tests.alerts.promtool import ALERTS, RULES, RULES_FILE, evaluate, expect, parse, promtool

DASHBOARD = json.loads(RULES_FILE.with_name("grafana-dashboard.json").read_text())
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
ALERT_RULES = {
    rule["alert"]: rule for rule in yaml.load(RULES, yaml.CSafeLoader)["groups"][0]["rules"] if "alert" in rule
}
PAGE = (RULES_FILE.parents[1] / "etcdmeta" / "docs" / "monitoring.md").read_text()
DAY = 86400
TROUBLE = "cluster_trouble trouble"
IN_MAINTENANCE = "node_id: 2; maintenance_end_timestamp_seconds instance=b node=2: 9999"
OTHER_IN_MAINTENANCE = IN_MAINTENANCE.replace("node=2", "node=3")
SLOW = "command_seconds_bucket outcome=done le=1: 0+{}x30; " + "; ".join(
    f"command_seconds_bucket outcome=done le={le}: 0+1000x30" for le in ("5", "+Inf")
)
LEADER = "epoch_generation instance=b epoch=1: 1000+60x30"
EXPIRY = "certificate_expiry_timestamp_seconds setting=cert"
DISK = "disk_size_bytes node=2: 10000; disk_used_bytes node=2"
GONE = "up: 1 1 0x30; node_id: 2 2 stale; up instance=b: 1"
ETCD_IS_WELL = "cache_age_seconds instance=b: 1"
NO_LEADER = "service_leads: 0; service_has_leader: 0"
REFUSING = "refused_requests_total operation=write reason={}: 0+3x12; request_seconds_count operation=write: 0+1x12"


def lasting(series, minutes, *quiet):
    """Fires if the value stays 1 for these minutes, and not if it ends just before."""
    return minutes + 1, [f"{series}: 1"], [f"{series}: 1x{minutes - 1} 0x2", *quiet]


def returning(series):
    """Fires if the series is there all the time or at every other scrape, and not for a single one."""
    return [f"{series}: 1", f"{series}: 1 stale 1 stale 1"], [f"{series}: stale stale 1 stale"]


def unless_in_maintenance(minutes, fires, *quiet):
    return minutes, [f"{fires}; {OTHER_IN_MAINTENANCE}"], [f"{fires}; {IN_MAINTENANCE}", *quiet]


# Alert: minutes, cases that fire, cases that must not. `parse` explains their notation.
CASES = {
    "NoMetrics": (
        5,
        ["up: 1 0x5; node_id: 1 stale"],
        ["up: 1 0 1x4; node_id: 1 stale 1x4", "up: 0; up instance=b: 1; node_id instance=b: 1", "up: 0"],
    ),
    "StaleData": unless_in_maintenance(
        5, f"cache_age_seconds: 0+60x5; {ETCD_IS_WELL}", f"cache_age_seconds: 0 70 0x5; {ETCD_IS_WELL}"
    ),
    "NotServing": unless_in_maintenance(5, "state state=cold: 1", "state state=syncing: 1 0x5; state state=live: 1"),
    "ThroughPeer": unless_in_maintenance(16, "source source=agent: 1", "source source=etcd: 1"),
    "Problem": (
        6,
        ["problem reason=UNAUTHENTICATED: 1", f"problem reason=SCHEMA_TOO_NEW: 1; {IN_MAINTENANCE}"],
        ["problem reason=UNAUTHENTICATED: 1 1 stale", "problem reason=UNAVAILABLE: 1"],
    ),
    "AllNodesDown": (
        2,
        [f"{TROUBLE}=all-nodes-down: 1"],
        [f"{TROUBLE}=all-nodes-down: 1 stale", f"{TROUBLE}=node-down: 1"],
    ),
    "OtherTrouble": (
        6,
        [f"{TROUBLE}=old-release: 1"],
        [
            f"{TROUBLE}=old-release: 1x4 stale",
            f"{TROUBLE}=old-release: 1; problem reason=SCHEMA_TOO_NEW instance=b: 1",
            f"{TROUBLE}=node-down: 1; {TROUBLE}=shards-degraded: 1; {TROUBLE}=upgrade: 1",
        ],
    ),
    "NodeDown": (
        3,
        ["nodes_down cause=agent: 1"],
        [
            "nodes_down cause=agent: 0; nodes_down cause=maintenance: 1; nodes liveness=down: 1",
            "node_id: 1; nodes liveness=down: 1",  # the agent's data is old
        ],
    ),
    "NotLive": unless_in_maintenance(3, "live: 0", "live: 0 1x3"),
    "Flapping": unless_in_maintenance(
        10,
        "lease_losses_total: 0+1x10",
        "lease_losses_total: 7x4 8x5",
        f"lease_losses_total: 0+1x4 4x6; {IN_MAINTENANCE}x5 stale",
    ),
    "Reconnecting": unless_in_maintenance(20, "reconnects_total: 0+10x20", "reconnects_total: 0+1x20"),
    "Relisting": (10, ["relists_total: 0+1x10"], ["relists_total: 9x4 10x5"]),
    "Quarantine": (1, ["quarantined_records: 1"], ["quarantined_records: 0"]),
    "CommandsUnknown": (
        3,
        [
            "commands_total outcome=unknown: 0 0 1 1",
            "commands_total outcome=defect: 1; start_time_seconds: 0",
        ],
        ["commands_total outcome=unknown: 1; start_time_seconds: -1000", "commands_total outcome=refused: 0+9x3"],
    ),
    "CommandsSlow": (15, [SLOW.format(900)], [SLOW.format(999)]),
    "GenerationsDiffer": unless_in_maintenance(
        12,
        f"{LEADER}; epoch_generation epoch=1: 1000",
        f"{LEADER}; epoch_generation epoch=1: 941+60x30",  # scraped 59 s earlier
        f"{LEADER}; epoch_generation epoch=2: 5",
        f"{LEADER}; epoch_generation epoch=1 job=test: 5",
    ),
    "EpochsDiffer": unless_in_maintenance(
        6, f"{LEADER}; epoch_generation epoch=2: 5", f"{LEADER}; epoch_generation epoch=2: 5 5 stale"
    ),
    "ServiceNotRun": (
        6,
        [
            NO_LEADER,
            f"{NO_LEADER}; {ETCD_IS_WELL}; service_has_leader instance=c: 1; cache_age_seconds instance=c: 99",
        ],
        [
            "service_leads: 0; service_leads instance=b: 1",
            "service_leads: 0; service_has_leader: 1",  # Prometheus does not read the leader
        ],
    ),
    "ServiceFails": (10, ["service_failing: 5+6x10"], ["service_failing: 4", "service_failures_total: 0+6x10"]),
    "ServiceWaits": lasting("service_waiting", 60),
    "JobNotRun": (
        6,
        ["job_has_leader name=x: 0; job_has_leader name=y: 1"],
        ["job_has_leader: 0; job_has_leader instance=b: 1", "job_has_leader: 0; held: 1"],
    ),
    "JobFails": (
        6,
        ["job_failing: 5", "job_failing: 5 5 0 5 0 5 5", "job_unended_runs: 2"],
        ["job_failing: 4", "job_failing: 5; read_only: 1", "job_unended_runs: 1", "job_failing: 5; job_paused: 1"],
    ),
    "JobOverdue": lasting("job_overdue", 15),
    "AgentDown": (
        15,
        [
            f"{GONE}; maintenance_end_timestamp_seconds instance=b node=3: 9999",
            f"{GONE}; maintenance_end_timestamp_seconds instance=b node=2: 600x9 stale",
            "up: 0; up instance=b: 1; node_id instance=b: 1",
        ],
        [f"{GONE}; maintenance_end_timestamp_seconds instance=b node=2: 9999", "up job=web: 0; node_id: 1"],
    ),
    "DatabaseDown": lasting("nodes_down cause=database", 1, "nodes_down cause=maintenance: 1"),
    "StorageHangs": (4, *returning("storage_hangs node=2")),
    "StorageFails": (4, *returning("node_impaired node=2 cause=fails")),
    "DiskUnwritable": (4, *returning("node_impaired node=2 cause=unwritable")),
    "NodeUnreachable": (
        4,
        ["node_impaired node=2 cause=unreachable: 1", "node_impaired node=2 cause=unreachable: 1 stale 1 stale 1"],
        [
            "node_impaired node=2 cause=unreachable: stale stale 1 stale",
            "node_impaired node=2 cause=unreachable: 1; maintenance_end_timestamp_seconds node=2: 9999",
        ],
    ),
    "NodeBusy": (
        12,
        ["busy_answers_total: 0+5x12", REFUSING.format("busy")],
        ["busy_answers_total: 0 50 99x10", REFUSING.format("invalid")],
    ),
    "RequestsFail": (
        4,
        ["node_problem node=1 kind=writes-fail: 2", "node_problem node=1 kind=reads-fail: 2 stale 2 stale 2"],
        ["node_problem node=1 kind=writes-fail: stale stale 2 stale", "node_problem node=1 kind=unreachable: 1"],
    ),
    "NodeProblem": (
        7,
        [
            "node_problem node=1 kind=no-services: 1",
            "node_problem node=1 kind=unreachable: 1; node_problem node=2 kind=writes-fail: 2",
            "node_problem node=1 kind=work-fails: 1; node_problem node=1 kind=writes-fail: 2",
        ],
        [
            "node_problem node=1 kind=work-fails: 1 1 stale",
            "node_problem node=1 kind=unreachable: 1; node_problem node=1 kind=writes-fail: 2",
        ],
    ),
    "ClockWrong": (4, *returning("clock_offset_seconds node=2")),
    "DiskFull": (4, *returning("disk_full node=2")),
    "DiskNearlyFull": (
        10,
        [
            "disk_watermarks node=2: 2; disk_full node=3: 1",
            "disk_watermarks node=2: 2 1 2 1 2 1 2 1 2 1 2",
        ],
        [
            "disk_watermarks node=2: 1",
            "disk_watermarks node=2: 2 1x9",
            "disk_watermarks node=2: 2; disk_full node=2: 1",
        ],
    ),
    "DiskFilling": (
        72,
        ["disk_watermarks node=2: 1; disk_watermarks node=3: 2", f"{DISK}: 6000+6x72"],
        [
            "disk_watermarks node=2: 1x4 stale",
            "disk_watermarks node=2: 1; disk_full node=2: 1",
            f"{DISK}: 9001+6x72; disk_watermarks node=2: 2",
            f"{DISK}: 6000+4x72",  # it has room for 15 hours
            f"{DISK}: 1000+20x72",  # a new node that gets its shards
            f"{DISK}: _x30 6000+20x42",  # too few samples
        ],
    ),
    "ShardsUnavailable": lasting("shards health=unavailable", 1, "shards health=degraded: 9"),
    "ShardsUnwritable": lasting("troubled_shards trouble=shards-unwritable", 2),
    "ShardsDegraded": lasting("troubled_shards trouble=too-few-copies", 30),
    "TooFewNodes": lasting("troubled_shards trouble=too-few-nodes", 30),
    "CopyFailed": lasting("troubled_shards trouble=failed-copy", 30),
    "CopyStalled": lasting("troubled_shards trouble=stalled-copy", 15),
    "CatchUpSlow": lasting("troubled_shards trouble=catching-up", 30),
    "CopyDamaged": lasting("troubled_shards trouble=damaged-copy", 15),
    "RowsRepaired": (
        5,
        ["repaired_rows_total node=1: 7 7 9x3"],
        ["repaired_rows_total node=1: 7; repaired_rows_total node=2: 90 90 stale"],  # a node was removed
    ),
    "CopiesDiffer": lasting("verification_problems cause=withheld-rows", 15, "verification_problems cause=other: 1"),
    "HandOverBlocked": lasting("blocked_hand_overs", 60, "blocked_hand_overs: 1; nodes_down cause=agent: 1"),
    "PlanBlocked": (
        11,
        ["unexplained_blocked_plans: 1"],
        ["unexplained_blocked_plans: 1x9 0x2", "plans state=blocked: 1"],
    ),
    "RetentionOverdue": lasting("overdue_groups", 60, "overdue_groups: 9; held: 1"),
    "ClusterRestored": (
        1,
        ["problem reason=CLUSTER_RESTORED: 1", "problem reason=CLUSTER_DESTROYED: 1"],
        ["problem reason=UNAVAILABLE: 1"],
    ),
    "FilesUnreported": (2, [f"{TROUBLE}=files-unreported: 1"], [f"{TROUBLE}=files-unreported: 1 stale"]),
    "UnlistedFiles": (2, [f"{TROUBLE}=unlisted-files: 1"], [f"{TROUBLE}=unlisted-files: 1 stale"]),
    "ClusterHeld": lasting("held", 15),
    "FilesKept": lasting("kept_files", 60),
    "ReadOnly": lasting("read_only", 30),
    "CertificateExpires": (1, [f"{EXPIRY}: {20 * DAY}", f"{EXPIRY}: 3600"], [f"{EXPIRY}: {22 * DAY}", f"{EXPIRY}: -5"]),
    "CertificateExpiresNow": (1, [f"{EXPIRY}: -5"], [f"{EXPIRY}: 3600"]),
    "EtcdUnavailable": (3, ["cache_age_seconds: 0+60x3"], ["cache_age_seconds: 99; cache_age_seconds instance=b: 1"]),
    "EtcdMemberDown": (
        3,
        ["etcd_member_up endpoint=e1 instance=a,b: 0; etcd_member_up endpoint=e2 instance=a,b: 1"],
        [
            "etcd_member_up endpoint=e1: 0; etcd_member_up endpoint=e1 instance=b: 1",
            "etcd_member_up endpoint=e1: 0 0 1 1",
        ],
    ),
    "EtcdNotCompacted": (
        61,
        [
            f"etcd_kept_revisions: {compaction.FIRST_COMPACTION_BY + 1}; etcd_oldest_revision: 1",
            f"etcd_kept_revisions: {compaction.MAX_REVISIONS + 1}; etcd_oldest_revision: 7",
        ],
        [
            f"etcd_kept_revisions: {compaction.FIRST_COMPACTION_BY}; etcd_oldest_revision: 1",
            f"etcd_kept_revisions: {compaction.MAX_REVISIONS}; etcd_oldest_revision: 7",
        ],
    ),
    "EtcdNearlyFull": (
        11,
        ["etcd_size_bytes: 1800000000", "etcd_size_bytes: 81; etcd_quota_bytes: 100"],
        ["etcd_size_bytes: 1700000000", "etcd_size_bytes: 1800000000; etcd_quota_bytes: 8000000000"],
    ),
    "EtcdAlarm": (1, ["etcd_alarms: 1"], ["etcd_alarms: 0"]),
}


def test_each_alert_has_both_kinds_of_cases_and_is_documented():
    assert {f"Etcdmeta{name}" for name, (_, fires, quiet) in CASES.items() if fires and quiet} == ALERTS
    assert set(re.findall(r"`(Etcdmeta\w+)`", PAGE)) == ALERTS


def test_each_alert_has_the_severity_and_the_wording_of_its_trouble():
    assert update_rules(RULES) == RULES, "run scripts/gen-alerts"
    for name in ALERTS - {"EtcdmetaOtherTrouble"}:
        rule = ALERT_RULES[name]
        assert set(rule) <= {"alert", "expr", "for", "labels", "annotations"}
        kind = KINDS[rule["labels"]["trouble"]]
        assert rule["labels"]["severity"] == kind.severity, name
        assert re.fullmatch(".+".join(map(re.escape, kind.wording.split("{}"))), rule["annotations"]["summary"]), name


def test_the_manual_has_the_severities():
    expected = {name: rule["labels"]["severity"] for name, rule in ALERT_RULES.items() if "labels" in rule}
    others = re.search('trouble=~"(.*?)"', ALERT_RULES["EtcdmetaOtherTrouble"]["expr"])[1].split("|")
    expected |= {name: KINDS[name].severity for name in others}
    documented = {}
    for heading, usual in (("Critical alerts", "critical"), ("Warnings", "warning"), ("Other troubles", "warning")):
        section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        for name, text in re.findall(r"^\| `(?!trouble`)(\S+)`(.*)", section, re.MULTILINE):
            documented[name] = "".join(re.findall(r"\(severity (\w+)\)", text)) or usual
    assert documented == expected


@pytest.mark.long
def test_alerts_fire_when_they_should_and_only_then():
    """Each case is a job of its own, so this also shows that clusters do not affect each other's alerts."""
    series, expectations = {}, []
    for name, (minutes, fires, quiet) in CASES.items():
        for number, case in enumerate((*fires, *quiet)):
            job, alert = f"{name}-{number}-", f"Etcdmeta{name}"
            series |= parse(case, minutes, job)
            expectations.append(expect(job, minutes, [alert] * (case in fires), alert))
    evaluate(series, expectations)


@pytest.mark.long
def test_a_disk_has_one_alert_however_many_agents_report_it():
    cases = {
        "low-": "disk_watermarks node=2: 1; disk_watermarks node=2 instance=b: 1",
        "low-and-fast-": f"disk_watermarks node=2: 1; disk_watermarks node=2 instance=b: 1; {DISK}: 8501+5x72",
        "high-": f"disk_watermarks node=2: 2; disk_watermarks node=2 instance=b: 2; {DISK}: 9001+5x72",
        "one-agent-lags-": "disk_watermarks node=2: 2; disk_watermarks node=2 instance=b: 1",
        "full-": "disk_watermarks node=2: 2; disk_full node=2: 1; disk_full node=2 instance=b: 1",
    }
    series, expectations = {}, []
    for job, case in cases.items():
        series |= parse(case, 72, job)
        alerts = f'count(ALERTS{{job="{job}prod", alertname=~"EtcdmetaDisk.*"}})'
        expectations.append({"expr": alerts, "eval_time": "72m", "exp_samples": [{"labels": "{}", "value": 1}]})
    evaluate(series, expectations)


@pytest.mark.long
def test_a_cluster_that_was_never_read_has_one_alert():
    own = 'prometheus_sd_discovered_targets{job="prometheus", name="scrape", config="%s"}'
    healthy = parse("up: 1; node_id: 1", 5, "etcdmeta-") | {own % "etcdmeta-prod": "1x5"}
    static_targets = parse("up job=test instance=a,b: 0", 5, "etcdmeta-")
    no_target = {own % "etcdmeta-test": "0x5", own % "web": "0x5"}
    for series, labels in [
        (healthy | static_targets, ['{job="etcdmeta-test"}']),
        (healthy | no_target, ['{job="etcdmeta-test"}']),
        (no_target, ['{job="etcdmeta-test"}']),
        (parse("up job=web: 1", 5, ""), ["{}"]),  # Prometheus does not read its own metrics
        (parse("up: 1; node_id: 1", 5, ""), []),  # the job has another name
    ]:
        samples = [{"labels": job, "value": 1} for job in labels]
        alerts = {"expr": "count by (job) (ALERTS)", "eval_time": "5m", "exp_samples": samples}
        firing = alerts | {"expr": 'count by (job) (ALERTS{alertname="EtcdmetaNoMetrics", alertstate="firing"})'}
        evaluate(series, [alerts, firing])


@pytest.mark.long
def test_alerts_about_nodes_name_them():
    down = "{0}_down node=2: 1; {0}_down node=3: 1; maintenance_end_timestamp_seconds node=3: 9999"
    down += "; nodes_down cause={1}: 1"
    why = "writes, because the cluster has too much load"
    cases = [
        ("NodeDown", down.format("node", "agent"), {"node": "2"}, "node down: node 2"),
        ("NodeDown", "nodes_down cause=agent: 2", {}, "node down: 2 of them"),
        (
            "DatabaseDown",
            down.format("database", "database"),
            {"node": "2"},
            "database down: node 2",
        ),
        (
            "RequestsFail",
            "node_problem node=1 kind=writes-fail: 2",
            {"kind": "writes-fail"},
            "writes keep failing on 1 nodes",
        ),
        ("Flapping", f"{TROUBLE}=flapping: 1", {}, "flapping: a node keeps restarting"),
        (
            "OtherTrouble",
            f"{TROUBLE}=no-cluster severity=critical instance=a,b: 1",
            {"trouble": "no-cluster", "severity": "critical"},
            "the cluster has the trouble no-cluster",
        ),
        ("NotLive", "live: 0; node_id: 2", {"instance": "a"}, "a (node 2) does not hold its node's lease"),
        ("AgentDown", GONE, {"instance": "a"}, "Prometheus cannot read the metrics of a (node 2)"),
        ("NodeBusy", "busy_answers_total: 0+3x12", {"instance": "a"}, f"busy: a keeps refusing {why}"),
        (
            "NodeBusy",
            f"{REFUSING.format('busy')}; busy_answers_total: 0+3x12; node_id: 2",
            {"instance": "a"},
            f"busy: a (node 2) keeps refusing 75% of its {why}",
        ),
    ]
    series, expected = {}, {}
    for number, (name, case, labels, summary) in enumerate(cases):
        rule = ALERT_RULES[f"Etcdmeta{name}"]
        series |= parse(case, 12, f"{number}-")
        alert = {
            "exp_labels": {"job": f"{number}-prod", **rule.get("labels", {}), **labels},
            "exp_annotations": rule["annotations"] | {"summary": summary},
        }
        expected.setdefault(rule["alert"], []).append(alert)
    evaluate(
        series, [], [{"alertname": name, "eval_time": "12m", "exp_alerts": each} for name, each in expected.items()]
    )


@pytest.mark.long
def test_no_summary_shows_an_estimate_with_its_fractions():
    for rule in yaml.safe_load(RULES)["groups"][0]["rules"]:
        if "increase(" in rule["expr"] and "$value" in str(rule.get("annotations")):
            assert rule["expr"].startswith("round("), rule["alert"]


def test_each_query_of_the_dashboard_is_about_one_cluster():
    variables = {variable["name"]: variable for variable in DASHBOARD["templating"]["list"]}
    assert not variables["job"].get("multi")
    assert not variables["job"].get("includeAll")
    for query in (*QUERIES, variables["instance"]["query"]):
        selectors = re.findall(r"\b(?:etcdmeta|process)_\w+(\{[^}]*)?", query)
        assert selectors, query
        assert all('job="$job"' in labels for labels in selectors), query


def test_rules_and_panels_are_valid_and_keep_epochs_apart(tmp_path):
    queries = [query.replace("$__rate_interval", "5m") for query in QUERIES]
    assert "etcdmeta_generation" not in RULES + "".join(queries)
    rules = [{"record": f"query:n{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "panels.yml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", RULES_FILE, tmp_path / "panels.yml")
