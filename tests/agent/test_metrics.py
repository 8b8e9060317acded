"""The agent's metrics, and the alert rules and the dashboard that use them."""

from __future__ import annotations

import json
import platform
import re
from collections.abc import Iterator
from pathlib import Path
from unittest import mock
from unittest.mock import Mock

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from etcdmeta import errors
from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.agent.metrics import AgentMetrics, outcome_label
from etcdmeta.agent.status import AgentInfo
from etcdmeta.commands.damage import CountStart
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.consensus.local import LocalStrategy
from etcdmeta.dataplane.traffic.load_meter import LoadMeter
from etcdmeta.errors import DatabaseNotFound, EtcdMetaError
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.metrics import NodeMetrics
from etcdmeta.services.base import ServiceNote
from etcdmeta.services.runner import ServiceStatus
from etcdmeta.store import MetaStore

SCRIPTS = Path(__file__).parents[2] / "scripts"
SECONDS = 20.0


@pytest.fixture
def measured_store() -> Iterator[tuple[MetaStore, AgentMetrics]]:
    services = (
        ServiceStatus(
            "retention", leads=True, passes=7, pass_ended=1795392000 * 10**9, notes=(ServiceNote("look", 213),)
        ),
        ServiceStatus("plans", failures=2, failures_in_a_row=1),
        ServiceStatus("ledger", leader="db-2:8188"),
        ServiceStatus("means", is_job=True, leads=True, passes=3, failures_in_a_row=5, is_overdue=True),
    )
    runner = mock.Mock()
    runner.status.return_value = services
    info = AgentInfo(version="1.2.3", services=runner, bytes_sent=4711, streams=3)
    metrics = AgentMetrics(info)
    with MetaStore(LocalStrategy(), timeout=SECONDS) as store:
        store.wait_live()
        metrics.observe(store)
        info.store = store
        store.init_cluster()
        node = store.add_node("db-1:8088").id
        info.heartbeat = Heartbeat(store, node, host="db-1:8088", version="1.2.3")
        yield store, metrics


def samples(metrics: AgentMetrics) -> dict[tuple[str, str], float]:
    """Returns all samples: metric name and label values → value."""
    from prometheus_client import generate_latest

    text = generate_latest(metrics.registry).decode()
    return {
        (sample.name, ",".join(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_metrics_have_the_values_of_the_agents_parts(measured_store: tuple[MetaStore, AgentMetrics]) -> None:
    store, metrics = measured_store
    before = samples(metrics)
    store.create_database("metrics")
    with pytest.raises(DatabaseNotFound):
        store.create_policy("other", "raw", duration="1d", replicas=1)
    found = samples(metrics)
    fresh = store.freshness()
    assert found["etcdmeta_generation", ""] == fresh.generation == before["etcdmeta_generation", ""] + 1
    assert found["etcdmeta_revision", ""] == fresh.revision
    assert found["etcdmeta_build_info", f"{platform.python_version()},1.2.3"] == 1
    assert [found["etcdmeta_state", state] for state in ("live", "stale")] == [1, 0]
    assert found["etcdmeta_events_total", ""] > before["etcdmeta_events_total", ""]
    assert (found["etcdmeta_records", "database"], before["etcdmeta_records", "database"]) == (1, 0)
    assert found["etcdmeta_command_seconds_count", "create database,done"] == 1
    assert found["etcdmeta_command_seconds_count", "create policy,not_found"] == 1
    assert before["etcdmeta_commands_total", "unknown"] == before["etcdmeta_commands_total", "defect"] == 0
    assert [when["etcdmeta_commands_total", "not_found"] for when in (before, found)] == [0, 1]
    assert found["etcdmeta_streams", ""] == 3
    assert found["etcdmeta_bytes_sent_total", ""] == 4711
    assert found["etcdmeta_live", ""] == 0, "the heartbeat is not started"
    assert found["etcdmeta_nodes", "unreported"] == 1


def test_metrics_of_cluster_services(measured_store: tuple[MetaStore, AgentMetrics]) -> None:
    _, metrics = measured_store
    found = samples(metrics)
    assert [found["etcdmeta_service_leads", name] for name in ("retention", "plans")] == [1, 0]
    has_leader = [found["etcdmeta_service_has_leader", name] for name in ("retention", "plans", "ledger")]
    assert has_leader == [1, 0, 1]
    assert found["etcdmeta_service_passes_total", "retention"] == 7
    assert found["etcdmeta_service_failures_total", "plans"] == 2
    assert [found["etcdmeta_service_failing", name] for name in ("retention", "plans")] == [0, 1]
    assert found["etcdmeta_service_waiting", "retention"] == 213
    assert found["etcdmeta_service_pass_ended_timestamp_seconds", "retention"] == 1795392000
    assert found["etcdmeta_service_pass_began_timestamp_seconds", "plans"] == 0
    of_job = [found[f"etcdmeta_job_{name}", "means"] for name in ("has_leader", "runs_total", "failing", "overdue")]
    assert of_job == [1, 3, 5, 1]
    assert ("etcdmeta_service_leads", "means") not in found


def test_metrics_without_a_store_and_with_a_closed_one(measured_store: tuple[MetaStore, AgentMetrics]) -> None:
    store, metrics = measured_store
    assert ("etcdmeta_generation", "") not in samples(AgentMetrics(AgentInfo()))
    store.close()
    assert ("etcdmeta_generation", "") not in samples(metrics)


def test_sizes_are_summed_for_a_bounded_number_of_databases(measured_store, monkeypatch) -> None:
    store, _ = measured_store
    first, second = store.create_database("first"), store.create_database("second")
    shards = [
        store.create_shard_group(database.name, "", at).shards[0].id
        for database, at in [(first, 0), (first, 10**18), (second, 0)]
    ]
    sizes = dict(zip([*shards, 99_999], [1, 20, 300, 4000], strict=True))
    monkeypatch.setattr(Snapshot, "copy_sizes", lambda _snapshot, _node_id: sizes)
    monkeypatch.setattr("etcdmeta.agent.metrics.MAX_LABELLED_DATABASES", 1)
    found = samples(AgentMetrics(AgentInfo(store=store, node_id=1)))
    stored = {labels: size for (name, labels), size in found.items() if name == "etcdmeta_stored_bytes"}
    assert stored == {f"{first.id},1": 21, "other,1": 4300}


def test_the_use_of_a_max_size_is_exported_and_an_unknown_one_has_no_sample(measured_store) -> None:
    store, metrics = measured_store
    store.add_node("db-9:8088")
    store.create_database("unlimited")
    label = str(
        store.create_database("limited", group_duration="1d", shards_per_group=1, max_size="500B").default_policy.id
    )
    first, _ = (store.create_shard_group("limited", "", days * 86_400 * 10**9) for days in (2, 3))

    def read():
        return {key: value for key, value in samples(metrics).items() if key[0].startswith("etcdmeta_policy_")}

    expected = {
        ("etcdmeta_policy_max_size_bytes", label): 500,
        ("etcdmeta_policy_oldest_timestamp_seconds", label): 2 * 86_400,
        ("etcdmeta_policy_unmeasured_shards", label): 2,
    }
    assert read() == expected
    node_id, epoch = first.shards[0].owners[0].node_id, store.snapshot().position.epoch
    store.execute_all(list(ReportSizes.split(node_id, epoch, [0], {first.shards[0].id: 70})))
    measured = {("etcdmeta_policy_unmeasured_shards", label): 1, ("etcdmeta_policy_used_bytes", label): 70}
    assert read() == expected | measured


def error_classes() -> Iterator[type[EtcdMetaError]]:
    found = [EtcdMetaError]
    for kind in found:
        found += kind.__subclasses__()
        yield kind


def test_there_are_few_outcome_labels() -> None:
    labels = set()
    for kind in error_classes():
        arguments = {"operation_id": "x"} if issubclass(kind, errors.OutcomeUnknown) else {}
        labels.add(outcome_label(kind("it failed", **arguments)))
    assert outcome_label(None) == "done"
    assert len(labels) <= 10, "each outcome adds a histogram for every command"
    assert {"refused", "not_found", "unknown", "unavailable", "defect"} <= labels


def names_in(expression: str) -> set[str]:
    return set(re.findall(r"(?<![\w:])(?:etcdmeta|process)_[a-z_]+", expression))


def expressions() -> Iterator[tuple[str, str]]:
    for group in yaml.safe_load((SCRIPTS / "alerts.yml").read_text())["groups"]:
        for rule in group["rules"]:
            yield rule.get("alert") or rule["record"], rule["expr"]
    for panel in json.loads((SCRIPTS / "grafana-dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            yield panel["title"], target["expr"]


def test_alert_rules_and_dashboard_use_existing_metrics(measured_store: tuple[MetaStore, AgentMetrics]) -> None:
    store, metrics = measured_store
    store.create_database("metrics")
    store.execute(CountStart(node_id=store.add_node("db-9:8088").id, starts=1))  # only such a node has repaired rows
    NodeMetrics(metrics.registry, LoadMeter(30), Mock(), lambda: store).time_storage_call(
        "merge", 0.1
    )  # as a node does
    existing = {name for name, _ in samples(metrics)}
    existing |= {family.name for family in metrics.registry.collect() if not family.samples}
    used = [(where, name) for where, expression in expressions() for name in names_in(expression)]
    assert len(used) > 30
    assert [(where, name) for where, name in used if name not in existing] == []
    own_metrics = {name for name in existing if name.startswith("etcdmeta_")}
    derived = {name for name in own_metrics if name.endswith(("_created", "_seconds_sum", "_seconds_count"))}
    unused = own_metrics - {name for _, name in used} - derived - {"etcdmeta_revision", "etcdmeta_generation"}
    assert unused == set(), "every metric should be in the dashboard or in a rule"
