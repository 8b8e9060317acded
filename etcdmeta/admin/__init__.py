"""What operators do, as functions of a `MetaStore`. The command line uses the same code.

Nothing here asks. To ask first, use a ``prepare_…`` function: it changes nothing, and its result has ``run``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from etcdmeta.admin.hints import names_cluster

if TYPE_CHECKING:
    from etcdmeta.admin.hold import kept_files, merge, prepare_file_release, prepare_release
    from etcdmeta.admin.jobs import list_jobs, prepare_job_pause, prepare_job_resume
    from etcdmeta.admin.leftovers import leftover_files, prepare_file_deletion
    from etcdmeta.admin.maintenance import end_maintenance, ok_to_stop, start_maintenance
    from etcdmeta.admin.nodes import (
        NodeChange,
        drain,
        prepare_drain,
        prepare_remove,
        prepare_replace,
        prepare_undrain,
        remove,
        replace,
    )
    from etcdmeta.admin.operator import AgentTls
    from etcdmeta.admin.plans import run_plan
    from etcdmeta.admin.prepared import PreparedChange
    from etcdmeta.admin.recovery import Recovery, Restore, backup, prepare_recovery, prepare_restore
    from etcdmeta.admin.shards import (
        merge_after_damage,
        prepare_cancel,
        prepare_copy,
        prepare_damage_acceptance,
        prepare_first_owners,
        prepare_owner_removal,
        prepare_owner_status,
    )
    from etcdmeta.admin.status import HealthReport, explain_shard, export_document, health, shard_status
    from etcdmeta.admin.verification import verify_shards
    from etcdmeta.model.plans import PlanLimits
    from etcdmeta.report.jobs import ClusterJobItem
    from etcdmeta.report.plan_progress import PlanProgress
    from etcdmeta.report.plan_transfer import PlanTransfer
    from etcdmeta.report.shard_status import ShardFilter
    from etcdmeta.report.stop_check import StopCheck
    from etcdmeta.report.verification import Difference, MissedDeletions, VerificationProgress, VerificationResult

__all__ = [
    "AgentTls",
    "ClusterJobItem",
    "Difference",
    "HealthReport",
    "MissedDeletions",
    "NodeChange",
    "PlanLimits",
    "PlanProgress",
    "PlanTransfer",
    "PreparedChange",
    "Recovery",
    "Restore",
    "ShardFilter",
    "StopCheck",
    "VerificationProgress",
    "VerificationResult",
    "backup",
    "drain",
    "end_maintenance",
    "explain_shard",
    "export_document",
    "health",
    "kept_files",
    "leftover_files",
    "list_jobs",
    "merge",
    "merge_after_damage",
    "ok_to_stop",
    "prepare_cancel",
    "prepare_copy",
    "prepare_damage_acceptance",
    "prepare_drain",
    "prepare_file_deletion",
    "prepare_file_release",
    "prepare_first_owners",
    "prepare_job_pause",
    "prepare_job_resume",
    "prepare_owner_removal",
    "prepare_owner_status",
    "prepare_recovery",
    "prepare_release",
    "prepare_remove",
    "prepare_replace",
    "prepare_restore",
    "prepare_undrain",
    "remove",
    "replace",
    "run_plan",
    "shard_status",
    "start_maintenance",
    "verify_shards",
]

# Imported when they are first used, so that a command loads only its own operation.
_MODULES = {
    "AgentTls": "admin.operator",
    "ClusterJobItem": "report.jobs",
    "Difference": "report.verification",
    "MissedDeletions": "report.verification",
    "HealthReport": "admin.status",
    "NodeChange": "admin.nodes",
    "PlanLimits": "model.plans",
    "PlanProgress": "report.plan_progress",
    "PlanTransfer": "report.plan_transfer",
    "PreparedChange": "admin.prepared",
    "Recovery": "admin.recovery",
    "Restore": "admin.recovery",
    "ShardFilter": "report.shard_status",
    "StopCheck": "report.stop_check",
    "VerificationProgress": "report.verification",
    "VerificationResult": "report.verification",
    "backup": "admin.recovery",
    "drain": "admin.nodes",
    "end_maintenance": "admin.maintenance",
    "explain_shard": "admin.status",
    "export_document": "admin.status",
    "health": "admin.status",
    "kept_files": "admin.hold",
    "leftover_files": "admin.leftovers",
    "list_jobs": "admin.jobs",
    "merge": "admin.hold",
    "merge_after_damage": "admin.shards",
    "ok_to_stop": "admin.maintenance",
    "prepare_cancel": "admin.shards",
    "prepare_copy": "admin.shards",
    "prepare_damage_acceptance": "admin.shards",
    "prepare_drain": "admin.nodes",
    "prepare_file_deletion": "admin.leftovers",
    "prepare_file_release": "admin.hold",
    "prepare_first_owners": "admin.shards",
    "prepare_job_pause": "admin.jobs",
    "prepare_job_resume": "admin.jobs",
    "prepare_owner_removal": "admin.shards",
    "prepare_owner_status": "admin.shards",
    "prepare_recovery": "admin.recovery",
    "prepare_release": "admin.hold",
    "prepare_remove": "admin.nodes",
    "prepare_replace": "admin.nodes",
    "prepare_restore": "admin.recovery",
    "prepare_undrain": "admin.nodes",
    "remove": "admin.nodes",
    "replace": "admin.nodes",
    "run_plan": "admin.plans",
    "shard_status": "admin.status",
    "start_maintenance": "admin.maintenance",
    "verify_shards": "admin.verification",
}


def _import_name(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"etcdmeta.{_MODULES[name]}"), name)
    # The command line imports from the modules instead, and adds the flags that its user gave.
    return globals().setdefault(name, value if isinstance(value, type) else names_cluster(value))


if not TYPE_CHECKING:  # A type checker would accept any misspelled name.
    __getattr__ = _import_name


def __dir__() -> list[str]:
    return [*__all__]
