"""Asks the endpoints and reads the local cache, for `etcdmeta health`, `etcdmeta check` and `admin.health`."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING

from etcdmeta.cache.continuity import IF_CLUSTER_WAS_LOST, find_emptied_cluster
from etcdmeta.errors import AccessRefused, EtcdMetaError, SchemaTooNew, Unavailable
from etcdmeta.model.damaged_copies import count_damaged_copies
from etcdmeta.report.advice import Advice
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS, ClusterHealth, count_nodes
from etcdmeta.report.compaction import find_compaction_warnings
from etcdmeta.report.etcd_troubles import find_cache_trouble, find_etcd_troubles, join_troubles
from etcdmeta.report.hold_notices import summarise_hold
from etcdmeta.report.shard_status import ShardFilter, StatusView, describe_cache_problem, evaluate_current_shards
from etcdmeta.report.shard_troubles import count_shard_troubles, count_troubled_shards
from etcdmeta.report.trouble_kinds import TroubleKind as Kind
from etcdmeta.report.troubles import find_expiries
from etcdmeta.report.verdicts import Trouble, list_warnings, tolerate

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore


def collect_health(
    store: MetaStore, *, are_agents: bool, timeout: float, quota: int, any_version: bool = False, lenient: bool = False
) -> tuple[ClusterHealth, list[Trouble]]:
    """Return what the endpoints and the cache say, and the troubles in that, except what a maintenance period explains.

    Works without a quorum, as far as possible. All endpoints are asked at the same time, while the cache loads. So each
    has the whole ``timeout``, which a slow sign-in needs.

    For ``quota`` and ``any_version``, see `find_member_troubles`; for ``lenient``, `tolerate`.
    Raises `AccessRefused` and `SchemaTooNew`, because nothing can be judged then.
    """
    deadline = time.monotonic() + timeout
    members = store.members(timeout=timeout)
    _wait_for_cache(store, max(0.0, deadline - time.monotonic()))
    cache = store.freshness()
    if isinstance(cache.problem, (AccessRefused, SchemaTooNew)):
        raise cache.problem
    refusals = [answer for answer in members.values() if isinstance(answer, AccessRefused)]
    if refusals and len(refusals) == len(members):
        raise refusals[0]
    if cache.cluster_id is None and not describe_cache_problem(cache):
        cache = replace(cache, problem=find_emptied_cluster(store.latest()))
    found, problem = ClusterHealth(members, cache, are_agents=are_agents), describe_cache_problem(cache)
    if cache.cluster_id is not None:
        view = evaluate_current_shards(store, store.latest(), ShardFilter(), max_age=MAX_CACHE_AGE_SECONDS)
        found = _add_counts(found, view)
        of_cluster = [trouble for trouble in view.findings if trouble.kind is not Kind.SHARDS_IN_MAINTENANCE]
        deadline = max(deadline, time.monotonic() + min(timeout, 1.0))  # A silent member has used up the timeout.
        of_cluster += [] if problem else _ask_etcd(store, found, quota, deadline)
    elif problem:
        of_cluster = [find_cache_trouble(problem, cache.problem)]
    else:
        steps = [Advice(remark=f"Check --cluster and --endpoints; {IF_CLUSTER_WAS_LOST}.")]
        steps.append(Advice("etcdmeta cluster init", "only if it is new"))
        of_cluster = [Trouble.of(Kind.NO_CLUSTER, repr(store.cluster_name), steps=steps)]
    if tls := getattr(store.strategy, "tls", None):  # An agent's own store has none, but its node reports the same.
        of_cluster += find_expiries({0: tls.read_first_end()}, time.time_ns())
    troubles = join_troubles(find_etcd_troubles(found, quota, any_version=any_version), of_cluster)
    troubles = tolerate(troubles) if lenient else troubles
    return replace(found, warnings=list_warnings(troubles)), troubles


def _add_counts(found: ClusterHealth, view: StatusView) -> ClusterHealth:
    snapshot, shards = view.snapshot, count_troubled_shards(view.statuses)
    return replace(
        found,
        nodes=count_nodes(snapshot, view.now),
        quarantined=len(snapshot.unreadable),
        unavailable_shards=shards.unavailable,
        catching_up=shards.catching_up,
        hold=summarise_hold(snapshot),
        damaged_copies=count_damaged_copies(snapshot).total(),
        shard_troubles=count_shard_troubles(snapshot, view.statuses, view.now),
    )


def _ask_etcd(store: MetaStore, found: ClusterHealth, quota: int, deadline: float) -> list[Trouble]:
    """The troubles that neither the snapshot nor the status of the members shows."""
    from etcdmeta.report.jobs import find_job_troubles, read_jobs
    from etcdmeta.report.record_space import find_record_warnings

    of_jobs = list(find_job_troubles(read_jobs(store, store.latest(), deadline)))
    newest = max([found.cache.revision, *(member.revision for member in found.answering)])
    of_space = find_compaction_warnings(store, newest, deadline)
    of_space += find_record_warnings(store, found.answering, quota, deadline)
    return [*of_jobs, *(Trouble.of(Kind.ETCD_SPACE, words) for words in of_space)]


def _wait_for_cache(store: MetaStore, seconds: float) -> None:
    """Wait until the cache is current. If it does not get current, its freshness has the reason."""
    try:
        store.wait_live(seconds)
    except Unavailable:
        return
    except EtcdMetaError:
        if store.freshness().problem is None:
            raise
