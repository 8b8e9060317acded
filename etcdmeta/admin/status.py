"""What `health`, `shard status`, `shard explain` and `export` print, for programs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from etcdmeta.admin.operator import ASK_SECONDS, uses_agents
from etcdmeta.backup.create import read_metadata
from etcdmeta.backup.document import write_document
from etcdmeta.cache.metadata import select_databases
from etcdmeta.model.byte_sizes import AnySize, to_size_setting
from etcdmeta.model.health import Health
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS, ClusterHealth
from etcdmeta.report.etcd_warnings import DEFAULT_QUOTA_BYTES
from etcdmeta.report.health_check import collect_health
from etcdmeta.report.printed_commands import add_connection_flags
from etcdmeta.report.shard_explain import ShardExplanationItem, explain_from_store
from etcdmeta.report.shard_status import ShardFilter, StatusView, evaluate_current_shards
from etcdmeta.report.verdicts import judge, list_reasons, list_warnings
from etcdmeta.seconds import check_optional_seconds, check_seconds
from etcdmeta.store import MetaStore
from etcdmeta.store.reading import require_cluster


@dataclass(frozen=True, slots=True)
class HealthReport:
    """The verdict with its reasons, the worst first. ``warnings`` do not affect it. As text, it is one line."""

    verdict: Health
    reasons: Sequence[str]
    warnings: Sequence[str]
    details: ClusterHealth = field(repr=False)

    def __str__(self) -> str:
        text = f"{self.verdict}: {'; '.join(self.reasons)}" if self.reasons else str(self.verdict)
        return "; warning: ".join([text, *self.warnings])

    def with_flags(self, flags: Mapping[str, Any]) -> HealthReport:
        """The same report. The commands that it suggests have the connection flags among ``flags``."""
        reasons = [add_connection_flags(text, flags) for text in self.reasons]
        warnings = [add_connection_flags(text, flags) for text in self.warnings]
        return replace(self, reasons=reasons, warnings=warnings)


def health(
    store: MetaStore,
    *,
    timeout: float = ASK_SECONDS,
    quota: AnySize = DEFAULT_QUOTA_BYTES,
    lenient: bool = False,
    any_version: bool = False,
) -> HealthReport:
    """Check etcd, the local cache, the nodes and the shards. An etcd that does not answer is a verdict, not an error.

    ``quota``: etcd's quota, such as ``"8GiB"``, for members that do not report theirs.
    ``lenient``: only ask whether etcd and the nodes run, and every shard is served. Other troubles become warnings.
    ``any_version``: accept an etcd release with known defects.
    Raises `AccessRefused` and `SchemaTooNew`.
    """
    check_seconds(timeout)
    quota = to_size_setting(quota) or 0
    found, troubles = collect_health(
        store, are_agents=uses_agents(store), timeout=timeout, quota=quota, any_version=any_version, lenient=lenient
    )
    return HealthReport(judge(troubles), list_reasons(troubles), list_warnings(troubles), found)


def shard_status(
    store: MetaStore, only: ShardFilter | None = None, *, max_age: float | None = MAX_CACHE_AGE_SECONDS
) -> StatusView:
    """The health of all shards, or of some, from the local cache. It is unknown if that is older than ``max_age``.

    Raises `NotInitialised`, and `NotFound` if the filter names something that does not exist.
    """
    check_optional_seconds(max_age, "max_age")
    snapshot = require_cluster(store, store.snapshot())
    return evaluate_current_shards(store, snapshot, only or ShardFilter(), max_age=max_age)


def explain_shard(store: MetaStore, shard_id: int, *, timeout: float | None = None) -> ShardExplanationItem:
    """Why a shard has its health, what happened to its owners, and what to do. Raises `ShardNotFound`."""
    view = shard_status(store, ShardFilter(shards=[shard_id]))
    return explain_from_store(store, view, view.statuses[0], timeout)


def export_document(store: MetaStore, *databases: str, timeout: float | None = None) -> bytes:
    """The JSON document of the cluster, or of some databases. It contains password hashes.

    Raises `DatabaseNotFound`, `RecordUnreadable`, and `Refused` if the store is connected to agents.
    """
    metadata = read_metadata(store, timeout)
    return write_document(select_databases(metadata, {name: name for name in databases}) if databases else metadata)
