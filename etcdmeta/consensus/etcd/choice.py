"""Which etcd a connection follows if its endpoints lead to several (failure mode F21, schemas/README.md).

These are only the rules and their errors. `etcdmeta.consensus.etcd.guard` asks the endpoints, and enforces the choice.
An etcd is known by the cluster id in the headers of its responses.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache

from etcdmeta.errors import AccessRefused, EtcdMetaError, Unavailable
from etcdmeta.model.outages import ONE_ETCD_RULE, STRAY_RULE

Finding = bool | EtcdMetaError
"""Whether an etcd has our cluster, or why it has not said so."""


@dataclass(frozen=True, slots=True)
class Choice:
    """``etcd_id``: the etcd to follow; 0 for none. ``ids``: the etcd of each endpoint that has answered.

    ``rejected``: the etcds that have answered beside the one that was followed. ``tie``: why none can be chosen.
    """

    etcd_id: int = 0
    ids: Mapping[str, int] = field(default_factory=dict)
    rejected: frozenset[int] = frozenset()
    tie: str = ""

    def find_refusal(self, endpoint: str, etcd_id: int = 0) -> Unavailable | None:
        """The error if the endpoint must not be used. ``etcd_id``: from a response that is newer than ``ids``."""
        etcd_id = etcd_id or self.ids.get(endpoint, 0)
        if etcd_id in (0, self.etcd_id):
            return None
        if self.tie:
            remedy = "stop the etcd that does not belong there, or give only the members of the other as endpoints"
            return Unavailable(self.tie, value=",".join(self.ids), rule=ONE_ETCD_RULE, remedy=remedy)
        return Unavailable(
            f"{endpoint} belongs to another etcd (id {etcd_id:x}, and not {self.etcd_id:x})",
            value=endpoint,
            rule=STRAY_RULE,
            remedy=f"stop the etcd at {endpoint}; to make it a member again, follow `etcdmeta help recovery`",
        )


def choose_etcd(
    last: Choice, ids: Mapping[str, int], look: Callable[[str], Finding], *, is_complete: bool, has_seen_cluster: bool
) -> Choice:
    """``is_complete``: all endpoints are in ``ids``. ``look``: asks an endpoint for our cluster, only where needed."""
    members: dict[int, list[str]] = {}
    for endpoint, etcd_id in ids.items():
        members.setdefault(etcd_id, []).append(endpoint)

    @cache
    def find(etcd_id: int) -> Finding:
        # A member that lags may lack the record, so only all of them can say no.
        findings = []
        for endpoint in members[etcd_id]:
            findings.append(look(endpoint))
            if findings[-1] is True:
                return True
        return next(filter(None, findings), False)

    def may_have_cluster(etcd_id: int) -> bool:
        return bool(find(etcd_id)) and not isinstance(find(etcd_id), AccessRefused)

    def follow(etcd_id: int) -> Choice:
        return Choice(etcd_id, ids, (last.rejected | members.keys()) - {etcd_id})

    if last.etcd_id not in members and not is_complete:
        # An outage of our etcd must not hand the cluster to a stray. Without this, its nodes would lose their leases.
        is_outage = all(etcd_id in last.rejected and find(etcd_id) is not True for etcd_id in members)
        if is_outage:
            return Choice(last.etcd_id, ids, last.rejected)
    if len(members) == 1:
        return follow(*members)
    if last.etcd_id in members and may_have_cluster(last.etcd_id):
        return follow(last.etcd_id)
    candidates = list(filter(may_have_cluster, members))
    if len(candidates) == 1:
        return follow(*candidates)
    if not candidates and has_seen_cluster and last.etcd_id in members:  # a recovery deletes the cluster for a moment
        return follow(last.etcd_id)
    parts = (f"the one at {', '.join(endpoints)} {_describe(find(etcd_id))}" for etcd_id, endpoints in members.items())
    return Choice(0, ids, tie=f"the endpoints lead to {len(members)} different etcds: {'; '.join(parts)}")


def _describe(finding: Finding) -> str:
    if isinstance(finding, EtcdMetaError):
        return f"cannot be read ({finding.message})"
    return "has a cluster of this name" if finding else "does not have the cluster"
