"""Fingerprints of commands, which stay the same when a command gains a field.

The ledger stores the fingerprint of each operation. A command that is sent with the same operation id again must have
the same one, also if another release has committed it. So a field that has its default value is left out, unless the
field is listed in `ALWAYS_INCLUDED`. A new field needs no entry there: give it a default, and declare it last.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping
from functools import cache
from typing import Any, Final

from pydantic import BaseModel

ALWAYS_INCLUDED: Final[Mapping[str, tuple[str, ...]]] = {
    "abort import": ("reason",),
    "abort plan": ("reason",),
    "add node": ("labels",),
    "advance move": ("source",),
    "alter policy": ("default", "duration", "group_duration", "new_name", "replicas"),
    "begin import": ("counters",),
    "cancel copy": ("attempt",),
    "create database": ("duration", "group_duration", "policy", "replicas"),
    "create plan": (
        "after",
        "at_once",
        "author",
        "before",
        "moves",
        "per_source",
        "per_target",
        "reason",
        "remove_subjects",
        "replacement",
        "subjects",
        "undoes",
    ),
    "create policy": ("default", "group_duration"),
    "create shard group": ("policy",),
    "create subscription": ("policy",),
    "create user": ("admin",),
    "drain node": ("reason",),
    "drop subscription": ("policy",),
    "expire shard groups": ("database", "policy"),
    "fail owner": ("attempt", "force"),
    "join node": ("expected_cluster_id", "labels", "node_id"),
    "label node": ("labels", "without"),
    "pause plan": ("reason",),
    "precreate shard groups": ("database",),
    "prune shard groups": ("as_of",),
    "publish import": ("records",),
    "remove owner": ("allow_last", "force", "reason"),
    "report files": ("is_final", "kept", "shards"),
    "report merge": ("failed", "failure", "merged"),
    "revoke privilege": ("privilege",),
    "set owner status": ("force", "reason", "source"),
    "start maintenance": ("reason",),
    "truncate shard groups": ("as_of", "database", "policy"),
    "undrain node": ("reason",),
    "untruncate shard groups": ("database", "group_ids", "policy"),
    "update node": ("host", "labels", "state"),
}
"""For each command, the optional fields that the stored fingerprints of every release include. Never change this."""

_CANONICAL_JSON: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":"))


def hash_fields(name: str, fields: Mapping[str, Any], without: Collection[str]) -> bytes:
    """Returns the SHA-256 of a command's name and its fields, which are JSON values."""
    included = {field: value for field, value in fields.items() if field not in without}
    text = _CANONICAL_JSON.encode([name, included])
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()


def find_omitted_fields(name: str, command: BaseModel) -> list[str]:
    """Returns the fields that the fingerprint of a command leaves out, in the order of their declaration."""
    defaults = _find_omitted_defaults(name, type(command))
    return [field for field, default in defaults.items() if getattr(command, field) == default]


def is_hash_of(fingerprint: bytes, name: str, fields: Mapping[str, Any], omitted: list[str]) -> bool:
    """Whether any release computes this fingerprint for the fields. ``omitted``: from `find_omitted_fields`.

    The releases up to 0.2.0 included every field that they knew. New fields are declared after the existing ones, so
    such a release knew the omitted fields up to some position.
    """
    return any(fingerprint == hash_fields(name, fields, omitted[known:]) for known in range(len(omitted) + 1))


@cache
def _find_omitted_defaults(name: str, kind: type[BaseModel]) -> dict[str, Any]:
    always_included = ALWAYS_INCLUDED.get(name, ())
    return {
        field: info.get_default(call_default_factory=True)
        for field, info in kind.model_fields.items()
        if not info.is_required() and not info.default_factory_takes_validated_data and field not in always_included
    }
