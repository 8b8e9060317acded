"""The status of shards: health, heat, reasons, summary and sorting."""

from __future__ import annotations

import pytest

from etcdmeta.model.durations import HOUR, Duration
from etcdmeta.model.entities import CopyProgress, Node, RetentionPolicy, Shard, ShardGroup, ShardOwner
from etcdmeta.model.health import (
    Health,
    Heat,
    NodeAvailability,
    ShardStatus,
    ShardStatusBuilder,
    format_seconds,
    heat_of,
    summarise_health,
    worst_first,
)
from etcdmeta.model.states import NodeState, OwnerStatus

NOW = 1_000 * HOUR
SECOND = 10**9


class FixedReports:
    """The liveness of some nodes, and the progress of one copy. Other nodes never reported their liveness."""

    def __init__(self, live: dict[int, bool], progress: CopyProgress | None = None) -> None:
        self._live = live
        self._progress = progress

    def is_live(self, node_id: int) -> bool | None:
        return self._live.get(node_id)

    def progress(self, shard_id: int, node_id: int) -> CopyProgress | None:
        found = self._progress
        return found if found is not None and (found.shard_id, found.node_id) == (shard_id, node_id) else None


def policy(replicas: int = 2, duration: int = 0) -> RetentionPolicy:
    return RetentionPolicy(
        id=1, database_id=1, name="p", replicas=replicas, duration=Duration(duration), group_duration=Duration(HOUR)
    )


def group(*owners: ShardOwner, start: int = NOW, group_id: int = 1, **fields: int) -> ShardGroup:
    shard = Shard(id=group_id * 10, owners=owners)
    return ShardGroup(id=group_id, database_id=1, policy_id=1, start=start, end=start + HOUR, shards=(shard,), **fields)


def parse_owners(text: str) -> tuple[ShardOwner, ...]:
    """Parse owners such as ``1  2:copying<1  3:failed!disk full``: node, status, source, reason."""
    owners = []
    for word in text.split("  ") if text else ():
        head, _, reason = word.partition("!")
        head, _, source = head.partition("<")
        node, _, status = head.partition(":")
        known = OwnerStatus(status or "active") if (status or "active") in set(OwnerStatus) else status
        owners.append(
            ShardOwner(node_id=int(node), status=known, source=int(source) if source else None, reason=reason)
        )
    return tuple(owners)


def shard_status(
    owners: str, *, replicas: int = 2, live: dict[int, bool] | None = None, zones: str = "     ", **more: object
) -> ShardStatus:
    """``zones``: a letter for the zone of each node, or a space."""
    nodes = {
        n: Node(id=n, host=f"h{n}:1", labels={} if zone == " " else {"zone": zone}) for n, zone in enumerate(zones, 1)
    }
    nodes[2] = nodes[2].model_copy(update={"down_since": more.pop("down_since", 0)})
    nodes[5] = Node(id=5, host="h5:1", labels={}, state=NodeState.REMOVED)
    builder = ShardStatusBuilder(FixedReports(live or {}, more.pop("progress", None)), nodes, NOW, **more)  # type: ignore[arg-type]
    (status,) = builder.build("db", policy(replicas), group(*parse_owners(owners)))
    return status


CASES = [
    # owners (two spaces between), liveness, ready, health, reason
    ("1  2", {}, 2, "ok", ""),
    ("1  2", {1: True, 2: True}, 2, "ok", ""),
    ("1  2", {1: True, 2: False}, 1, "degraded", "n2: down"),
    ("1  2", {1: False, 2: False}, 0, "unavailable", "n1: down · n2: down"),
    ("1  2", {1: False}, 1, "degraded", "n1: down"),
    ("1  2:leaving", {}, 2, "ok", "n2 is leaving"),
    ("1", {}, 1, "degraded", "the policy wants 2 owners"),
    ("", {}, 0, "unavailable", "no owners"),
    ("1  2:copying<1", {}, 1, "degraded", "n2 copies from n1"),
    ("1  2:copying<5", {}, 1, "degraded", "n2 copies from n5, which is gone"),
    (
        "1:failed!disk full  2:copying<1",
        {1: False},
        0,
        "unavailable",
        "n1: failed (disk full) · n2 copies from n1, which is down",
    ),
    ("1  2  3:copying<1", {}, 2, "ok", "n3 copies from n1"),
    ("1  2:failed", {}, 1, "degraded", "n2: failed"),
    ("1  2  3", {}, 3, "surplus", "the policy wants 2 owners"),
    ("1  2  3:leaving", {}, 3, "ok", "n3 is leaving"),
    ("1  2  5", {}, 2, "orphan", "n5: node gone"),
    ("1  2  9", {}, 2, "orphan", "n9: node gone"),
    ("1  5", {}, 1, "degraded", "n5: node gone"),
    ("1  2  3  5", {}, 3, "orphan", "n5: node gone"),
    ("1  2:parked", {}, 1, "degraded", "n2: status 'parked' is unknown to this version"),
    ("1:parked", {}, 0, "unavailable", "n1: status 'parked' is unknown to this version · the policy wants 2 owners"),
]


@pytest.mark.parametrize(("owners", "live", "ready", "health", "reason"), CASES)
def test_health_and_reason(owners: str, live: dict[int, bool], ready: int, health: str, reason: str) -> None:
    status = shard_status(owners, live=live)
    assert (status.ready, str(status.health), status.reason) == (ready, health, reason)


@pytest.mark.parametrize(
    ("owners", "zones", "shared"),
    [
        ("1  2", "aabb ", "a"),
        ("1  3", "aabb ", ""),
        ("1  2", "aaaaa", ""),  # there is no other zone
        ("1  2  3", "aabbb", ""),  # there are more owners than zones
        ("1  2  3", "aaabb", "a"),
        ("1  2:leaving", "aabb ", ""),
    ],
)
def test_owners_in_the_same_zone(owners: str, zones: str, shared: str) -> None:
    status = shard_status(owners, replicas=len(owners.split("  ")), zones=zones)
    assert status.shared_zone == shared
    assert ("several owners are in zone a" in status.reason) == bool(shared)
    assert status.health is Health.OK or "leaving" in owners


def test_ready_matches_serving_owners() -> None:
    for owners, live, ready, _, _ in CASES:
        if "5" not in owners and "9" not in owners:  # removed nodes never serve
            assert len(Shard(id=1, owners=parse_owners(owners)).serving_owners(FixedReports(live))) == ready


def test_stale_snapshot_shows_last_known_health() -> None:
    assert shard_status("1  2", stale=True).health is Health.UNKNOWN
    assert shard_status("1  2", stale=True).reason == "last known ok"
    assert shard_status("1", stale=True).reason == "last known degraded: the policy wants 2 owners"


def test_reason_says_how_long_a_node_is_down() -> None:
    assert shard_status("1  2", live={2: False}, down_since=NOW - 360 * SECOND).reason == "n2: down for 6 min"


def copying(attempt: int, updated: int) -> CopyProgress:
    return CopyProgress(
        database_id=1, policy_id=1, shard_id=10, node_id=2, attempt=attempt, updated=updated,
        bytes_done=43, bytes_total=100, bytes_per_second=19,
    )  # fmt: skip


def test_progress_of_an_earlier_attempt_is_ignored() -> None:
    fresh = shard_status("1  2:copying<1", progress=copying(0, NOW)).owners[1]
    assert (fresh.progress.fraction, fresh.progress.seconds_left) == (0.43, 3)
    assert shard_status("1  2:copying<1", progress=copying(7, NOW)).owners[1].progress is None


def test_stalled_copy() -> None:
    assert shard_status("1  2:copying<1", progress=copying(0, NOW - 59 * SECOND)).reason == "n2 copies from n1"
    long = shard_status("1  2:copying<1", progress=copying(0, NOW - 600 * SECOND))
    assert long.reason == "n2 copies from n1, no progress for 10 min"


def test_stalled_copy_without_any_report() -> None:
    nodes = {n: Node(id=n, host=f"h{n}:1", labels={}) for n in (1, 2)}
    for seconds, reason in ((59, "n2 copies from n1"), (600, "n2 copies from n1, no progress for 10 min")):
        copies = ShardOwner(node_id=2, status=OwnerStatus.COPYING, source=1, since=NOW - seconds * SECOND)
        (status,) = ShardStatusBuilder(FixedReports({}), nodes, NOW).build(
            "db", policy(), group(ShardOwner(node_id=1), copies)
        )
        assert status.reason == reason


def test_deleted_group_requires_no_owners() -> None:
    (status,) = ShardStatusBuilder(FixedReports({}), {}, NOW).build("db", policy(), group(deleted_at=NOW))
    assert (status.health, status.heat, status.wanted) == (Health.OK, Heat.DELETED, 0)


@pytest.mark.parametrize(
    ("start", "fields", "duration", "heat"),
    [
        (NOW, {}, 0, "hot"),
        (NOW - HOUR + 1, {}, 0, "hot"),
        (NOW - HOUR, {}, 0, "cold"),
        (NOW + 1, {}, 0, "warm"),
        (NOW, {"truncated_at": NOW}, 0, "cold"),
        (NOW, {"truncated_at": NOW + 1}, 0, "hot"),
        (NOW + 1, {"truncated_at": NOW + 1}, 0, "cold"),
        (NOW - 9 * HOUR, {}, 10 * HOUR, "cold"),
        (NOW - 10 * HOUR, {}, 10 * HOUR, "expiring"),
        (NOW - 99 * HOUR, {}, 10 * HOUR, "expiring"),
        (NOW - 99 * HOUR, {}, 0, "cold"),
        (NOW, {"deleted_at": NOW}, 0, "deleted"),
    ],
)
def test_heat(start: int, fields: dict[str, int], duration: int, heat: str) -> None:
    assert heat_of(group(start=start, **fields), policy(duration=duration), NOW) == heat


def test_expires() -> None:
    from etcdmeta.model.times import MAX_TIME

    (forever,) = ShardStatusBuilder(FixedReports({}), {}, NOW).build("db", policy(duration=0), group())
    (short,) = ShardStatusBuilder(FixedReports({}), {}, NOW).build("db", policy(duration=5 * HOUR), group())
    (long,) = ShardStatusBuilder(FixedReports({}), {}, NOW).build("db", policy(duration=2**63 - 1), group())
    assert (forever.expires, short.expires, long.expires) == (None, NOW + 6 * HOUR, MAX_TIME)


def shard_statuses(*owners: str, stale: bool = False) -> list[ShardStatus]:
    builder = ShardStatusBuilder(
        FixedReports({}), {n: Node(id=n, host=f"h{n}:1", labels={}) for n in range(1, 5)}, NOW, stale=stale
    )
    groups = [group(*parse_owners(text), start=NOW - n * HOUR, group_id=n + 1) for n, text in enumerate(owners)]
    return [status for each in groups for status in builder.build("db", policy(), each)]


@pytest.mark.parametrize(
    ("owners", "verdict"),
    [
        ((), "ok"),
        (("1  2",), "ok"),
        (("1  2", "1  2  3"), "surplus"),
        (("1  2  3", "1  2  9"), "orphan"),
        (("1  2  9", "1"), "degraded"),
        (("1", "", "1  2"), "unavailable"),
    ],
)
def test_verdict_is_the_worst_health(owners: tuple[str, ...], verdict: str) -> None:
    summary = summarise_health(shard_statuses(*owners), {})
    assert str(summary.verdict) == verdict
    assert sum(summary.by_health.values()) == summary.shards == len(owners)


def test_verdict_of_a_stale_snapshot_is_unknown() -> None:
    assert summarise_health([], {}, stale=True).verdict is Health.UNKNOWN
    assert summarise_health(shard_statuses("1  2", stale=True), {}, stale=True).verdict is Health.UNKNOWN


def test_summary_counts_nodes_and_copies() -> None:
    status = shard_status("1  2:copying<1", progress=copying(0, NOW))
    availability = {
        1: NodeAvailability.LIVE,
        2: NodeAvailability.DOWN,
        3: NodeAvailability.UNREPORTED,
        5: NodeAvailability.GONE,
    }
    summary = summarise_health([status], availability)
    assert (summary.nodes, summary.down, summary.unreported) == (3, (2,), (3,))
    assert (summary.copying, summary.copies) == (1, (0.43, 19, 3))


def test_worst_first_then_newest() -> None:
    rows = worst_first(shard_statuses("1  2", "1", "1  2", ""))
    assert [str(row.health) for row in rows] == ["unavailable", "degraded", "ok", "ok"]
    assert rows[2].start > rows[3].start


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(-1, "0 s"), (0.4, "0 s"), (89, "89 s"), (360, "6 min"), (2 * 3600, "2 h"), (72 * 3600, "3 days")],
)
def test_format_seconds(seconds: float, text: str) -> None:
    assert format_seconds(seconds) == text
