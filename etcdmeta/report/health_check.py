"""Asks the endpoints and reads the local cache, for `etcdmeta health`, `etcdmeta check` and `admin.health`."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from etcdmeta.cache.continuity import IF_CLUSTER_WAS_LOST, find_emptied_cluster
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import AccessRefused, EtcdMetaError, SchemaTooNew, Unavailable
from etcdmeta.model.damaged_copies import count_damaged_copies
from etcdmeta.model.health import ShardStatusBuilder
from etcdmeta.model.other_etcd import find_move_away
from etcdmeta.model.shard_statuses import evaluate_statuses
from etcdmeta.report.cluster_health import ClusterHealth, count_nodes
from etcdmeta.report.compaction import find_compaction_warnings
from etcdmeta.report.etcd_warnings import find_member_warnings
from etcdmeta.report.hold_notices import find_file_warnings, summarise_hold
from etcdmeta.report.plan_troubles import find_plan_troubles
from etcdmeta.report.shard_troubles import count_shard_troubles, count_troubled_shards
from etcdmeta.report.troubles import find_health_troubles
from etcdmeta.report.verdicts import Trouble, escalate_unavailable_shards, tolerate

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import MetaStore


def collect_health(
    store: MetaStore,
    *,
    are_agents: bool,
    timeout: float,
    quota: int,
    any_version: bool = False,
    lenient: bool = False,
    critical_shards: bool = False,
) -> tuple[ClusterHealth, list[Trouble]]:
    """Return what the endpoints and the cache say, and the troubles in that.

    Works without a quorum, as far as possible. All endpoints are asked at the same time, while the cache loads. So each
    has the whole ``timeout``, which a slow sign-in needs.

    ``quota``: etcd's quota in bytes, for members that do not report theirs.
    ``any_version``: do not warn about etcd releases with known defects. ``lenient``: see `tolerate`.
    ``critical_shards``: see `escalate_unavailable_shards`. A lenient verdict counts unavailable shards, too.
    Raises `AccessRefused` and `SchemaTooNew`, because nothing can be judged then.
    """
    from etcdmeta.report.jobs import find_job_troubles, read_jobs
    from etcdmeta.report.record_space import find_record_warnings

    deadline = time.monotonic() + timeout
    members = store.members(timeout=timeout)
    _wait_for_cache(store, max(0.0, deadline - time.monotonic()))
    cache = store.freshness()
    if isinstance(cache.problem, (AccessRefused, SchemaTooNew)):
        raise cache.problem
    refusals = [answer for answer in members.values() if isinstance(answer, AccessRefused)]
    if refusals and len(refusals) == len(members):
        raise refusals[0]
    warnings = find_member_warnings(members, are_agents=are_agents, quota=quota, any_version=any_version)
    if cache.cluster_id is None and cache.problem is None and math.isfinite(cache.age):
        warnings.append(f"there is no cluster named {store.cluster_name!r}; {IF_CLUSTER_WAS_LOST}")
        cache = replace(cache, problem=find_emptied_cluster(store.latest()))
    found, now = ClusterHealth(members, cache, are_agents=are_agents, warnings=warnings), store.internal.clock.now()
    try:
        snapshot = store.snapshot()
    except EtcdMetaError:  # `cache.problem` has the reason
        snapshot = None
    if snapshot is not None:
        found = _add_counts(found, snapshot, now)
        if cache.state is FollowerState.LIVE:
            found = replace(found, job_troubles=list(find_job_troubles(read_jobs(store, snapshot, deadline))))
            newest = max([cache.revision, *(member.revision for member in found.answering)])
            of_history = find_compaction_warnings(store, newest, deadline)
            of_records = find_record_warnings(store, found.answering, quota, deadline)
            found = replace(found, warnings=[*found.warnings, *of_history, *of_records])
    troubles = find_health_troubles(found, snapshot, now)
    if critical_shards:
        troubles = escalate_unavailable_shards(troubles)
    return found, tolerate(troubles) if lenient else troubles


def _add_counts(found: ClusterHealth, snapshot: Snapshot, now: int) -> ClusterHealth:
    statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now))
    shards = count_troubled_shards(statuses)
    return replace(
        found,
        nodes=count_nodes(snapshot, now),
        quarantined=len(snapshot.unreadable),
        warnings=[*found.warnings, *find_snapshot_warnings(snapshot, now), *find_file_warnings(snapshot)],
        unavailable_shards=shards.unavailable,
        catching_up=shards.catching_up,
        hold=summarise_hold(snapshot),
        damaged_copies=count_damaged_copies(snapshot).total(),
        shard_troubles=count_shard_troubles(snapshot, statuses, now),
        plan_troubles=list(dict.fromkeys(trouble.headline for trouble in find_plan_troubles(snapshot, now))),
    )


def _wait_for_cache(store: MetaStore, seconds: float) -> None:
    """Wait until the cache is current. If it does not get current, its freshness has the reason."""
    try:
        store.wait_live(seconds)
    except Unavailable:
        return
    except EtcdMetaError:
        if store.freshness().problem is None:
            raise


def find_snapshot_warnings(snapshot: Snapshot, now: int) -> Iterator[str]:
    """Yield warnings if the cluster is leaving this etcd or is read-only, and if a policy's rules are not kept."""
    from etcdmeta.commands.max_size_notices import warn_of_max_sizes
    from etcdmeta.commands.shard_size_notices import warn_of_shard_sizes
    from etcdmeta.model.expiry import classify_expired
    from etcdmeta.services.retention import cap_reached_message, max_groups_per_pass

    is_read_only = snapshot.cluster is not None and snapshot.cluster.read_only and not snapshot.has_unaccepted_restore
    move = find_move_away(snapshot)
    if move is not None:
        yield f"{move.problem}; this one must stay read-only; {move.how_to_follow}"
    if is_read_only and move is None:
        yield (
            "the cluster is read-only: nothing can be changed, and copies cannot finish; "
            "`etcdmeta cluster read-only off` allows changes again"
        )
    left = len(classify_expired(snapshot, now).unusual)
    if left and left > (most := max_groups_per_pass(snapshot)) and not snapshot.is_held:
        yield cap_reached_message(left, most)
    yield from warn_of_shard_sizes(snapshot, now)
    yield from warn_of_max_sizes(snapshot, now)
