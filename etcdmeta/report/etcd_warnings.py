"""The troubles of etcd's members that answer: their releases and their sizes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from etcdmeta.report.advice import Advice
from etcdmeta.report.cluster_health import ClusterHealth
from etcdmeta.report.trouble_kinds import TroubleKind as Kind
from etcdmeta.report.verdicts import Trouble

if TYPE_CHECKING:
    from etcdmeta.store import MemberStatus

DEFAULT_QUOTA_BYTES = 2 << 30
"""etcd's default for ``--quota-backend-bytes``. If the database reaches it, etcd stops accepting writes."""
QUOTA_WARNING_FRACTION = 0.8


def find_member_troubles(found: ClusterHealth, quota: int, *, any_version: bool) -> Iterator[Trouble]:
    """``quota``: in bytes, for members that do not report theirs; with 0, their size is not judged.

    ``any_version``: every release of etcd will do.
    """
    versions = sorted({member.version for member in found.reporting})
    for version in () if found.are_agents or any_version else versions:
        if defects := find_known_defects(version):
            endpoints = ", ".join(member.endpoint for member in found.reporting if member.version == version)
            kind = Kind.ETCD_VULNERABLE if _OF_SECURITY.keys() >= set(defects) else Kind.ETCD_DEFECTS
            yield Trouble.of(kind, version, endpoints, "; ".join([*defects, _UPGRADE_ADVICE]))
    if len(found.reporting) < len(found.answering) and not any_version:
        yield Trouble.of(
            Kind.UNCHECKED, "etcd's version, leader and size, which this user can get neither by a call nor over HTTP"
        )
    if len(versions) > 1:
        programs = "agents" if found.are_agents else "members"
        yield Trouble.of(Kind.UPGRADE, f"{programs} of different versions: {', '.join(versions)}")
    if target := next((member.downgrade_to for member in found.answering if member.downgrade_to), None):
        words = f"a downgrade of etcd to {target} is in progress; finish it, or run `etcdctl downgrade cancel`"
        yield Trouble.of(Kind.UPGRADE, words)
    for words in filter(None, (_find_size_warning(member, quota) for member in found.answering)):
        yield Trouble.of(Kind.ETCD_SPACE, words, steps=[Advice("etcdmeta help faults", "says what takes etcd's space")])


def _find_size_warning(member: MemberStatus, assumed_quota: int) -> str | None:
    quota = member.quota or assumed_quota
    threshold = quota * QUOTA_WARNING_FRACTION
    if not quota or member.db_size < threshold:
        return None
    warning = (
        f"{member.endpoint}: the database of etcd has {member.db_size >> 20} MiB; "
        f"etcd stops accepting writes at {quota >> 20} MiB"
    )
    if member.quota is None and quota == DEFAULT_QUOTA_BYTES:
        warning += " (etcd's default; --quota sets another)"
    if member.db_size_in_use is not None and member.db_size_in_use < threshold:
        warning += f"; only {member.db_size_in_use >> 20} MiB are in use, and `etcdctl defrag` frees the rest"
    return warning


# --- Known defects of etcd releases, from etcd's release notes

_OF_SECURITY = {
    "permissions can leak": [(3, 5, 33), (3, 6, 14), (3, 7, 1)],
    "its libraries have known vulnerabilities": [(3, 5, 37), (3, 6, 18), (3, 7, 5)],
}
"""With only these, etcd still works correctly."""
_FIXES_BY_DEFECT = {
    "can lose consistency": [(3, 5, 3)],
    "a watch can go back in time": [(3, 5, 8)],
    "a watch can lose events after a compaction": [(3, 5, 13)],
    "half of a transaction can be stored": [(3, 5, 17)],
    "a watch can miss a deletion": [(3, 5, 18)],
    "reads can be stale after a member was paused": [(3, 5, 28)],
    **_OF_SECURITY,
}
"""The releases that fixed each defect. It affects the earlier releases of the same minor version."""

_SAFE_RELEASES = {fix[:2]: fix for fix in sorted(fix for fixes in _FIXES_BY_DEFECT.values() for fix in fixes)}
_UPGRADE_ADVICE = f"run {', '.join('.'.join(map(str, release)) for release in _SAFE_RELEASES.values())} or newer"


def find_known_defects(version: str) -> list[str]:
    """Return what is wrong with a release of etcd. Empty for a version that cannot be parsed."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    if match is None:
        return []
    release = (int(match[1]), int(match[2]), int(match[3]))
    minor = release[:2]
    if minor < (3, 5):
        return ["is out of support"]
    return [text for text, fixes in _FIXES_BY_DEFECT.items() for fix in fixes if fix[:2] == minor and release < fix]
