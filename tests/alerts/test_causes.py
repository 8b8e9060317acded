"""One cause gives one alert, which ends with its cause. Each case has all the series that its cause changes."""

from typing import NamedTuple

import pytest

from tests.alerts.promtool import evaluate, expect, parse

LONG, SHORT = 65, 12
"""Minutes of a cause that outlasts the wait of every rule, and of one that is over sooner."""
AFTERWARDS = 13
ALL = "instance=a,b,c"
HEALTHY = f"up {ALL}: 1; node_id: 1; node_id instance=b: 2; node_id instance=c: 3; cache_age_seconds {ALL}: 1"


class Cause(NamedTuple):
    """``series`` has the notation of `parse`, but its samples are one of these:

    - ``before→during``: two values; ``stale`` is no sample. With ``→→``, the second stays a minute beyond the cause.
    - ``+step``: a counter that grows during the cause.
    """

    series: str
    alerts: tuple[str, ...]
    minutes: int = SHORT
    ends_within: int = 1
    is_alone: bool = False
    """No other alert is even pending."""


def samples(values, minutes):
    if values.startswith("+"):
        return f"0x2 {values[1:]}{values}x{minutes - 1} {int(values) * minutes}x{AFTERWARDS}"
    if "→" not in values:
        return values
    before, *late, during = values.split("→")
    return " ".join([before] * 3 + [during] * (minutes + len(late)) + [before] * AFTERWARDS)


def without_etcd(agents):
    return (
        f"cache_age_seconds {agents}: 1→99; problem reason=UNAVAILABLE {agents}: stale→1; "
        f"reconnects_total {agents}: +60; service_leads service=ledger {agents}: 1→→0"
    )


def node_down(node):
    return f"nodes_down cause=agent: 0→1; nodes liveness=down: 0→1; node_down node={node}: stale→1"


DEAD_AGENT = "up instance=c: 1→0; node_id instance=c: 3→stale; cache_age_seconds instance=c: 1→stale"
FIREWALL = DEAD_AGENT.replace("instance=c", "instance=b").replace("3→", "2→")
WAITING_FOR_A_NODE = (
    "service_waiting service=repair: 0→6; service_waiting service=stuck: 0→1; blocked_hand_overs: 0→1; "
    "plans state=blocked: 0→1; unexplained_blocked_plans: 0; troubled_shards trouble=too-few-copies: 0"
)
DEAD_NODE = f"{DEAD_AGENT}; {node_down(3)}"
NO_LEASES = (
    f"live {ALL}: 1→→0; nodes_down cause=agent: 0→→3; node_down node=1: stale→→1; shards health=unavailable: 0→→6; "
    f"service_leads service=ledger: 1→→0; service_failures_total service=ledger: +6; lease_losses_total {ALL}: +1; "
    f"commands_total outcome=unknown {ALL}: +1"
)
NO_PROGRESS = "troubled_shards trouble=stalled-copy: 0→1; service_waiting service=stuck: 0→1"

CAUSES = {
    "etcd pauses": Cause(
        f"cache_age_seconds {ALL}: 1→25; problem reason=UNAVAILABLE {ALL}: stale→1; live {ALL}: 1→0; "
        f"reconnects_total {ALL}: +30; commands_total outcome=unknown {ALL}: +2; service_leads service=ledger: 1→0; "
        "service_failures_total service=ledger: +8",
        (),
        minutes=1,
    ),
    "a pause of etcd shows at only one agent": Cause(
        "cache_age_seconds: 1→25; commands_total outcome=unknown: +2", (), minutes=1
    ),
    "etcd keeps pausing": Cause(
        f"cache_age_seconds {ALL}: 1→25; reconnects_total: +9", ("Reconnecting",), 15, ends_within=3
    ),
    "a member of etcd is dead": Cause(
        f"etcd_member_up endpoint=e1 {ALL}: 1→0; etcd_member_up endpoint=e2 {ALL}: 1",
        ("EtcdMemberDown",),
        is_alone=True,
    ),
    "etcd has no majority": Cause(
        f"{without_etcd(ALL)}; {NO_LEASES}; relists_total {ALL}: +1; etcd_member_up endpoint=e1 {ALL}: 1→→0",
        ("EtcdUnavailable",),
        is_alone=True,
    ),
    "agents start without etcd": Cause(
        f"{without_etcd(ALL)}; state state=cold {ALL}: 0→1", ("EtcdUnavailable",), is_alone=True
    ),
    "etcd is full": Cause(
        f"etcd_alarms {ALL}: 0→1; {NO_LEASES}; {NO_PROGRESS}; etcd_size_bytes: 0→2200000000; overdue_groups: 0→1; "
        "etcd_kept_revisions: 9→2000000; troubled_shards trouble=catching-up: 0→1",
        ("EtcdAlarm",),
        LONG,
        is_alone=True,
    ),
    "etcd is full, and a shard is lost": Cause(
        "etcd_alarms: 0→1; shards health=unavailable: 0→1", ("EtcdAlarm", "ShardsUnavailable")
    ),
    "etcd was restored": Cause(
        f"problem reason=CLUSTER_RESTORED {ALL}: stale→1; {NO_LEASES}; relists_total {ALL}: +1",
        ("ClusterRestored",),
        is_alone=True,
    ),
    "etcd was emptied": Cause(
        f"problem reason=CLUSTER_DESTROYED {ALL}: stale→1; cache_age_seconds {ALL}: 1→99; {NO_LEASES}",
        ("ClusterRestored",),
        is_alone=True,
    ),
    "the cluster is held": Cause(
        "held: 0→1; kept_files: 0→4; overdue_groups: 0→1; service_waiting service=retention: 0→1; "
        "service_waiting service=plans: 0→1; repaired_rows_total node=1: +9",
        ("ClusterHeld",),
        LONG,
    ),
    "a node is dead": Cause(f"{DEAD_NODE}; {WAITING_FOR_A_NODE}", ("NodeDown",), LONG, is_alone=True),
    "a node was dead before Prometheus saw it": Cause(f"up instance=d: stale→0; {node_down(4)}", ("NodeDown",)),
    "a node is dead, and another is behind a firewall": Cause(f"{DEAD_NODE}; {FIREWALL}", ("NodeDown", "AgentDown")),
    "a node that is no target is dead, and another is behind a firewall": Cause(
        f"{node_down(4)}; {FIREWALL}", ("NodeDown", "AgentDown")
    ),
    "a node is dead, and retention waits": Cause(
        f"{DEAD_NODE}; service_waiting service=retention: 0→1; overdue_groups: 0→1", ("NodeDown", "ServiceWaits"), LONG
    ),
    "a node is dead, and a shard lacks a copy elsewhere": Cause(
        f"{DEAD_NODE}; troubled_shards trouble=too-few-copies: 0→1", ("NodeDown", "ShardsDegraded"), 32
    ),
    "all databases are down": Cause(
        "nodes_down cause=database: 0→3; database_down node=1: stale→1; "
        "cluster_trouble trouble=all-nodes-down: stale→1",
        ("AllNodesDown",),
        is_alone=True,
    ),
    "all nodes are dead, and an agent without a node runs": Cause(
        f"{DEAD_NODE}; cluster_trouble trouble=all-nodes-down: stale→1", ("AllNodesDown",), is_alone=True
    ),
    "the cluster has moved to another etcd": Cause(
        "read_only: 0→1; cluster_trouble trouble=other-etcd: stale→1", ("OtherTrouble",), LONG
    ),
    "a max size is not kept": Cause("cluster_trouble trouble=retention: stale→1", ("RetentionOverdue",), LONG),
    "retention by size has stopped": Cause(
        "cluster_trouble trouble=retention: stale→1; service_waiting service=retention: 0→1", ("ServiceWaits",), LONG
    ),
    "a node keeps restarting": Cause("cluster_trouble trouble=flapping: stale→1", ("Flapping",), ends_within=2),
    "a database is down": Cause(
        f"nodes_down cause=database: 0→1; nodes liveness=down: 0→1; {WAITING_FOR_A_NODE}", ("DatabaseDown",), LONG
    ),
    "storage hangs": Cause(
        "storage_hangs node=1: stale→1; busy_answers_total: +9; service_waiting service=stuck: 0→1; "
        "blocked_hand_overs: 0→1",
        ("StorageHangs",),
        LONG,
        ends_within=2,
    ),
    "a disk is full": Cause(
        "disk_full node=1: stale→1; disk_watermarks node=1: stale→2; service_waiting service=stuck: 0→1; "
        "blocked_hand_overs: 0→1",
        ("DiskFull",),
        LONG,
        ends_within=2,
    ),
    "a disk refuses writes": Cause(
        "node_impaired node=1 cause=unwritable: stale→1; service_waiting service=stuck: 0→1; blocked_hand_overs: 0→1",
        ("DiskUnwritable",),
        LONG,
        ends_within=2,
    ),
    "a storage fails every write": Cause(
        "node_impaired node=1 cause=fails: stale→1; service_waiting service=stuck: 0→1; blocked_hand_overs: 0→1",
        ("StorageFails",),
        LONG,
        ends_within=2,
    ),
    "a node is unreachable": Cause(
        "node_impaired node=1 cause=unreachable: stale→1; node_problem node=2 kind=unreachable: stale→1; "
        "node_problem node=3 kind=unreachable: stale→1; service_waiting service=stuck: 0→1; blocked_hand_overs: 0→1",
        ("NodeUnreachable",),
        LONG,
        ends_within=2,
    ),
    "a copy is stalled": Cause(NO_PROGRESS, ("CopyStalled",), LONG),
    "a node's agent is cut off": Cause(
        f"{without_etcd('instance=c')}; live instance=c: 1→0; {node_down(3)}; source source=agent instance=c: 0→1",
        ("NodeDown",),
        17,
    ),
    "an agent without a node is cut off": Cause(
        f"{without_etcd('instance=c')}; node_id instance=c: 0; epoch_generation epoch=1: 0→9; "
        "epoch_generation epoch=1 instance=c: 0",
        ("StaleData",),
    ),
    "an agent starts without a connection": Cause(
        f"{without_etcd('instance=c')}; state state=cold instance=c: 0→1; live instance=c: 1→0", ("NotServing",)
    ),
    "an agent is too old": Cause(
        "problem reason=SCHEMA_TOO_NEW instance=c: stale→1; cache_age_seconds instance=c: 1→99", ("Problem",)
    ),
    "a firewall hides all agents": Cause(f"up {ALL}: 1→0; cache_age_seconds {ALL}: 1→stale", ("NoMetrics",)),
    "retention fails": Cause(
        "service_failing service=retention: 0→9; service_failures_total service=retention: +6; overdue_groups: 0→1",
        ("ServiceFails",),
        LONG,
    ),
    "a record is unreadable": Cause(f"quarantined_records {ALL}: 0→1", ("Quarantine",)),
    "a clock is behind": Cause(
        f"clock_offset_seconds node=2 {ALL}: stale→-86400", ("ClockWrong",), LONG, ends_within=2, is_alone=True
    ),
    "a node flaps": Cause(
        "lease_losses_total: +1; cluster_trouble trouble=flapping: stale→→1", ("Flapping",), ends_within=5
    ),
    "an agent keeps reconnecting": Cause("reconnects_total: +9", ("Reconnecting",), 15, ends_within=3),
    "an agent keeps relisting": Cause("relists_total: +1", ("Relisting",), ends_within=5),
    "outcomes are unknown": Cause("commands_total outcome=unknown: +1", ("CommandsUnknown",), ends_within=5),
    "commands meet a defect while etcd is full": Cause(
        "commands_total outcome=defect: +1; etcd_alarms: 0→1", ("CommandsUnknown", "EtcdAlarm"), ends_within=5
    ),
    "rows are repaired": Cause("repaired_rows_total node=1: +1", ("RowsRepaired",), ends_within=5),
}


@pytest.mark.long
def test_each_cause_gives_its_alerts_once_and_they_end_with_it():
    series, expectations = {}, []
    for name, cause in CAUSES.items():
        job, end = name.replace(" ", "-").replace("'", "") + ":", 3 + cause.minutes
        parts = (part.split(": ") for part in f"{HEALTHY}; {cause.series}".split("; "))
        case = "; ".join(f"{head}: {samples(values, cause.minutes)}" for head, values in parts)
        series |= parse(case, end + AFTERWARDS, job)
        alerts = [f"Etcdmeta{alert}" for alert in cause.alerts]
        state = "firing|pending" if cause.is_alone else "firing"
        expectations.append(expect(job, end + AFTERWARDS - 1, alerts, ".*", state=state))
        firing = f'count(ALERTS{{job="{job}prod", alertstate="firing"}}) or vector(0)'
        for minute, count in ((end - 1, len(alerts)), (end + cause.ends_within, 0)):
            count_is = [{"labels": "{}", "value": count}]
            expectations.append({"expr": firing, "eval_time": f"{minute}m", "exp_samples": count_is})
    evaluate(series, expectations)
