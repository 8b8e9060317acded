"""The filters of `shard status`."""

from __future__ import annotations

import pytest

from etcdmeta.errors import (
    DatabaseNotFound,
    EtcdMetaError,
    GroupNotFound,
    InvalidInput,
    NodeNotFound,
    PolicyNotFound,
    ShardNotFound,
)
from etcdmeta.model.health import Health
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from tests.report.snapshots import NOW, SNAPSHOT_INFO, WEEK, ClusterBuilder, at, contract_example, owner

METRICS = ("metrics", "autogen")


def example() -> ClusterBuilder:
    cluster = contract_example()
    cluster.group(60, METRICS, "2026-08-03", {70: [owner(1, "parked"), owner(2)]}, deleted_at=NOW)
    cluster.group(61, METRICS, "2026-08-10", {71: [owner(1)], 72: [owner(2, "parked")]}, truncated_at=at("2026-08-12"))
    return cluster


SNAPSHOT = example().snapshot()
ALL = {17, 18, 21, 50, 71, 72, *range(32, 40)}


def select(**criteria: object) -> set[int]:
    view = evaluate_shards(SNAPSHOT, SNAPSHOT_INFO, ShardFilter(**criteria), now=NOW)  # type: ignore[arg-type]
    return {status.shard_id for status in view.statuses}


@pytest.mark.parametrize(
    ("criteria", "selected"),
    [
        ({}, ALL),
        ({"deleted": True}, ALL | {70}),
        ({"databases": ("logs",)}, {21}),
        ({"databases": ("logs", "metrics")}, ALL),
        ({"policies": ("week",)}, {21}),
        ({"policies": ("metrics.autogen",)}, ALL - {21}),
        ({"policies": ("week", "autogen")}, ALL),
        ({"databases": ("logs",), "policies": ("metrics.autogen",)}, set()),
        ({"groups": (61,)}, {71, 72}),
        ({"groups": (60,)}, {70}),
        ({"shards": (71, 18)}, {71, 18}),
        ({"shards": (70,)}, {70}),
        ({"groups": (61,), "shards": (71,)}, {71}),
        ({"groups": (61,), "shards": (18,)}, set()),
        ({"shards": (18,), "databases": ("logs",)}, set()),
        ({"nodes": ("3",)}, {21}),
        ({"nodes": ("h3:8088", "n4")}, {21, 50}),
        ({"states": ("copying",)}, {18}),
        ({"states": ("failed", "leaving")}, {21, 50}),
        ({"states": ("parked",)}, {72}),
        ({"states": ("down",)}, {21}),
        ({"healths": (Health.UNAVAILABLE,)}, {21, 72}),
        ({"healths": (Health.DEGRADED, Health.UNAVAILABLE)}, {18, 21, 71, 72}),
        ({"copying": True}, {18}),
        ({"at": (at("2026-11-24"),)}, {18}),
        ({"at": (at("2026-11-24"), at("2026-11-17"))}, {18, 17}),
        ({"at": (at("2026-08-11"),)}, {71, 72}),
        ({"at": (at("2026-08-13"),)}, set()),
        ({"since": at("2026-11-23")}, {18, 50}),
        ({"since": at("2026-11-23") - 1}, {17, 18, 50}),
        ({"until": at("2026-08-10")}, {71, 72}),
        ({"since": at("2026-11-23"), "until": at("2026-11-30") - 1}, {18}),
        ({"databases": ("metrics",), "nodes": ("2",), "since": NOW - 2 * WEEK}, {17, 18, 32}),
    ],
    ids=str,
)
def test_selected_shards(criteria: dict[str, object], selected: set[int]) -> None:
    assert select(**criteria) == selected


@pytest.mark.parametrize(
    ("criteria", "error"),
    [
        ({"databases": ("nope",)}, DatabaseNotFound),
        ({"databases": ("metrics", "nope")}, DatabaseNotFound),
        ({"policies": ("nope",)}, PolicyNotFound),
        ({"policies": ("nope.autogen",)}, DatabaseNotFound),
        ({"databases": ("logs",), "policies": ("autogen",)}, PolicyNotFound),
        ({"groups": (999,)}, GroupNotFound),
        ({"shards": (18, 999)}, ShardNotFound),
        ({"nodes": ("9",)}, NodeNotFound),
        ({"nodes": ("h9:8088",)}, NodeNotFound),
        ({"states": ("activ",)}, InvalidInput),
    ],
    ids=str,
)
def test_unknown_names_are_errors(criteria: dict[str, object], error: type[EtcdMetaError]) -> None:
    with pytest.raises(error):
        select(**criteria)


def test_the_verdict_is_that_of_the_selected_shards() -> None:
    view = evaluate_shards(SNAPSHOT, SNAPSHOT_INFO, ShardFilter(shards=(17,)), now=NOW)
    assert view.summary.verdict is Health.OK
    assert view.filtered


def test_an_undecodable_record_is_a_warning() -> None:
    cluster = contract_example()
    cluster.raw(b"state/node/000000000000000f", b"\xff\xff")
    (warning,) = evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW).warnings
    assert "state/node/000000000000000f" in warning
