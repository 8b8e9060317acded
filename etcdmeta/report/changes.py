"""Describes a change to the metadata in one line."""

from __future__ import annotations

from typing import Any

from etcdmeta.cache.changes import Change, display_name
from etcdmeta.model.byte_sizes import format_size_setting
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import CopyProgress, Liveness, Node, Record, Shard, ShardGroup, ShardOwner
from etcdmeta.model.jobs import JobRecord
from etcdmeta.model.labels import show_node_selector
from etcdmeta.model.liveness_reports import has_other_problems
from etcdmeta.model.names import format_size, mask_destination
from etcdmeta.model.tiering import format_move_after
from etcdmeta.model.times import format_time
from etcdmeta.records.keys import RecordKind
from etcdmeta.report.items import Item, Time
from etcdmeta.report.node_problems import ReportedProblem
from etcdmeta.report.text import format_period


class ChangeItem(Item, kind="ChangeList"):
    """A record was created, changed or removed.

    ``seenAt``: when this command saw the change, by its own clock. ``joined``: the connection to etcd was interrupted,
    so this is the sum of all changes to the record in the meantime.
    """

    generation: int
    revision: int
    seen_at: Time
    kind: str
    action: str
    name: str
    message: str
    joined: bool


_KIND_NAMES = {
    "group": "shard group",
    "query": "continuous query",
    "grant": "privilege",
    "plan": "",  # `Change.where` contains the word already
    "import": "",
}
_LIVENESS_VERBS = {"created": "is live", "changed": "reported", "removed": "is down"}
_HIDDEN_FIELDS = frozenset(Record.model_fields) | {"identity_hash", "joined_at", "down_since", "changed_at"}


def describe_change(change: Change) -> str:
    """Return a sentence such as ``shard 18: n3 copying → active (metrics.autogen group 10)``."""
    before, after, noun = change.before, change.after, _KIND_NAMES.get(change.kind, change.kind)
    subject = noun if change.where == noun else f"{noun} {change.where}".strip()
    match change.kind, before, after:
        case "group", ShardGroup(), ShardGroup():
            return f"{'; '.join(_describe_group_changes(before, after)) or 'rewritten'} ({change.where})"
        case "group", None, ShardGroup():
            policy = display_name((RecordKind.POLICY, (after.database_id, after.policy_id)), change.snapshot)
            period = format_period(after.start, after.end)
            return f"shard group {after.id} created: {_format_shards(after)} ({policy}, {period})"
        case "liveness", _, _:
            return _describe_liveness_change(change, before, after)
        case "progress", _, _:
            return f"copy of {change.where}: {_describe_progress_change(before, after)}"
        case "custom record", _, _:  # Its value must not reach a log.
            return f"{subject} {change.action}"
        case "job", _, JobRecord():
            return f"{subject} {'paused' if after.paused_at else 'resumed'}"
        case _, Record(), Record():
            return f"{subject}: {_describe_field_changes(before, after)}"
        case _:
            return f"{subject} {change.action}"


def _describe_liveness_change(change: Change, before: Record | None, after: Record | None) -> str:
    match before, after:
        case _, Liveness(database_problem=problem) if problem:
            return f"the database of node {change.where} is down: {problem}"
        case Liveness(database_problem=problem), Liveness() if problem:
            return f"the database of node {change.where} is back"
        case _, Liveness() if news := _describe_storage_changes(before, after):
            return f"node {change.where}{' is live' * (before is None)}: {news}"
        case Liveness(), Liveness() if has_other_problems(before, after):
            problems = (ReportedProblem.of(change.snapshot, {after.node_id: each}) for each in after.problems)
            news = "; ".join(each.describe() for each in problems)
            return f"node {change.where}: {news or 'its problems have ended'}"
        case _:
            return f"node {change.where} {_LIVENESS_VERBS[change.action]}"


def _describe_progress_change(before: Record | None, after: Record | None) -> str:
    match before, after:
        case CopyProgress(missing_bytes=missing), CopyProgress(missing_bytes=0) if missing:
            return "has disk space again"
        case _, CopyProgress():
            return _format_progress(after)
        case _:
            return "ended"


def _describe_storage_changes(before: object, after: Liveness) -> str:
    """Empty if the node reports the same problems as before."""
    known = before.storage_problems if isinstance(before, Liveness) else ()
    kinds = {problem.kind for problem in after.storage_problems}
    new = [f"{p.summary} ({p.detail})" if p.detail else p.summary for p in after.storage_problems if p not in known]
    ended = [f'"{problem.summary}" has ended' for problem in known if problem.kind not in kinds]
    return "; ".join([*new, *ended])


def _describe_group_changes(before: ShardGroup, after: ShardGroup) -> list[str]:
    parts = []
    if before.deleted_at != after.deleted_at:
        cause = " for the max size" if after.exceeded_max_size else ""
        parts.append(f"deleted {_format_value('deleted_at', after.deleted_at)}{cause}")
    if before.truncated_at != after.truncated_at:
        parts.append(f"truncated at {_format_value('truncated_at', after.truncated_at)}")
    if (before.start, before.end) != (after.start, after.end):
        parts.append(f"now {format_period(after.start, after.end)}")
    for shard in after.shards:
        old = before.shard(shard.id)
        parts += [f"shard {shard.id}: {text}" for text in _describe_owner_changes(old or Shard(id=shard.id), shard)]
    parts += [f"shard {shard.id} removed" for shard in before.shards if after.shard(shard.id) is None]
    return parts


def _describe_owner_changes(before: Shard, after: Shard) -> list[str]:
    parts = []
    for owner in after.owners:
        old = before.owner(owner.node_id)
        if old is None:
            parts.append(f"n{owner.node_id} added, {owner.status}{_owner_details(owner)}")
        elif old.status != owner.status:
            parts.append(f"n{owner.node_id} {old.status} → {owner.status}{_owner_details(owner)}")
        elif old != owner:
            parts.append(f"n{owner.node_id} still {owner.status}{_owner_details(owner)}")
    parts += [f"n{owner.node_id} removed" for owner in before.owners if after.owner(owner.node_id) is None]
    return parts


def _owner_details(owner: ShardOwner) -> str:
    source = "" if owner.source is None else f" from n{owner.source}"
    source += ", catching up" if owner.is_catching_up else ""
    if owner.damage:
        return f"{source}, damaged ({owner.damage})"
    return f"{source} ({owner.reason})" if owner.reason else source


def _format_shards(group: ShardGroup) -> str:
    shards = [
        f"{shard.id} on {', '.join(f'n{o.node_id}' for o in shard.owners) or 'no node'}" for shard in group.shards
    ]
    return f"shard{'s' * (len(shards) != 1)} {'; '.join(shards)}"


def _format_progress(progress: CopyProgress) -> str:
    if progress.missing_bytes:
        return f"waits for {format_size(progress.missing_bytes)} of disk space"
    if progress.bytes_done is None or not progress.bytes_total:
        return "started" if progress.fraction is None else f"{int(100 * progress.fraction)} %"
    return f"{100 * progress.bytes_done // progress.bytes_total} %"


def _describe_field_changes(before: Record, after: Record) -> str:
    parts = []
    for name in type(after).model_fields:
        old, new = getattr(before, name, None), getattr(after, name)
        if name not in _HIDDEN_FIELDS and old != new:
            parts.append(f"{name.replace('_', ' ')} {_format_value(name, old)} → {_format_value(name, new)}")
    if isinstance(after, Node) and isinstance(before, Node) and before.identity_hash != after.identity_hash:
        parts.append("identity changed")
    return ", ".join(parts) or "rewritten"


def _format_value(name: str, value: Any) -> str:
    if value is None:
        return "never" if name.endswith("_at") else "none"
    if name == "move_after":
        return format_move_after(value)
    if isinstance(value, Duration):
        return value.influxql()
    if isinstance(value, int) and name.endswith("_at"):
        return format_time(value)
    if isinstance(value, int) and name in ("shard_size", "max_size"):
        return format_size_setting(value)
    if name in ("node_selector", "move_to"):
        return show_node_selector(value)
    if isinstance(value, tuple):
        return ",".join(map(mask_destination if name == "destinations" else str, value))
    return str(dict(value)) if hasattr(value, "items") else str(value)
