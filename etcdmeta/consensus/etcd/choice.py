"""Which etcd a connection follows if its endpoints lead to several (failure mode F21, schemas/README.md).

These are only the rules and their errors. `etcdmeta.consensus.etcd.guard` asks the endpoints, and enforces the choice.
An etcd is known by the cluster id in the headers of its responses.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cache

from etcdmeta.errors import AccessRefused, EtcdMetaError, Unavailable
from etcdmeta.model.outages import ONE_ETCD_RULE, STRAY_RULE


class Content(Enum):
    """What an etcd has under our cluster's name. The values are used in messages."""

    OURS = "has a cluster of this name"
    """Each cluster counts while the process does not know the id of its own."""
    OTHER = "has another cluster of this name"
    NOTHING = "does not have the cluster"


Finding = Content | EtcdMetaError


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
            remedy="stop that etcd, and follow `etcdmeta help recovery`",
        )

    def find_founding_refusal(self, endpoints: Sequence[str]) -> Unavailable | None:
        """The error for a tie, and if only few endpoints answer. They cannot show that they are the right etcd."""
        if self.tie and self.ids:
            return self.find_refusal(next(iter(self.ids)))
        silent = [endpoint for endpoint in endpoints if endpoint not in self.ids]
        if not len(endpoints) / 2 < len(silent) < len(endpoints):
            return None
        return Unavailable(
            f"no new cluster is created while {', '.join(silent)} do not answer, because they may have the cluster",
            value=",".join(silent),
            rule="a member that has lost its data can answer as an empty etcd of its own",
            remedy="start these members; if they are gone for good, remove them from the endpoints",
        )


def choose_etcd(
    last: Choice, ids: Mapping[str, int], look: Callable[[str], Finding], *, silent: int, has_seen_cluster: bool
) -> Choice:
    """``silent``: the number of endpoints without an answer. ``look``: asks one for our cluster, only where needed."""
    members: dict[int, list[str]] = {}
    for endpoint, etcd_id in ids.items():
        members.setdefault(etcd_id, []).append(endpoint)

    @cache
    def find(etcd_id: int) -> Finding:
        finding: Finding = Content.NOTHING
        for endpoint in members[etcd_id]:  # One member may lag, or fail.
            if (answer := look(endpoint)) in (Content.OURS, Content.OTHER):
                return answer
            finding = answer if finding is Content.NOTHING else finding
        return finding

    def may_have_cluster(etcd_id: int) -> bool:
        return find(etcd_id) not in (Content.OTHER, Content.NOTHING) and not isinstance(find(etcd_id), AccessRefused)

    def is_stray(etcd_id: int) -> bool:
        """Otherwise it may have replaced our etcd, which only its followers can notice."""
        return find(etcd_id) is not Content.OURS if etcd_id in last.rejected else find(etcd_id) is Content.OTHER

    def follow(etcd_id: int) -> Choice:
        return Choice(etcd_id, ids, (last.rejected | members.keys()) - {etcd_id})

    def refuse(situation: str) -> Choice:
        parts = (f"the one at {', '.join(members[etcd_id])} {_describe(find(etcd_id))}" for etcd_id in members)
        return Choice(0, ids, tie=f"{situation}: {'; '.join(parts)}")

    if not members or (last.tie and len(ids) < silent):  # An outage of one side decides nothing.
        return replace(last, ids=ids)
    if silent and last.etcd_id not in members and all(map(is_stray, members)):
        return replace(last, ids=ids) if last.etcd_id else refuse("the cluster's etcd does not answer")
    if len(members) == 1:
        return follow(*members)
    if last.etcd_id in members and may_have_cluster(last.etcd_id):
        return follow(last.etcd_id)
    candidates = list(filter(may_have_cluster, members))
    if len(candidates) == 1:
        return follow(*candidates)
    if not candidates and has_seen_cluster and last.etcd_id in members:  # a recovery deletes the cluster for a moment
        return follow(last.etcd_id)
    return refuse(f"the endpoints lead to {len(members)} different etcds")


def _describe(finding: Finding) -> str:
    return finding.value if isinstance(finding, Content) else f"cannot be read ({finding.message})"
