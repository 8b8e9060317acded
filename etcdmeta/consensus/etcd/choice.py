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

_IF_SILENT = "start the silent members; only if they are gone for good, leave them out of the endpoints"
_IF_CONTESTED = "find out which etcd is yours, as `etcdmeta help faults` describes, and stop the other one"
_IF_STRAY = 'if that member has lost its data, see "One member has lost its data" in `etcdmeta help recovery`'


class Content(Enum):
    """What an etcd has under our cluster's name. Each cluster is ours while the process does not know its id."""

    OURS = "has a cluster of this name"
    OTHER = "has another cluster of this name"
    NOTHING = "does not have the cluster"


Finding = Content | EtcdMetaError


@dataclass(frozen=True, slots=True)
class Choice:
    """``etcd_id``: the etcd to follow; 0 for none. ``ids``: the etcd of each endpoint that has answered.

    ``problem``: why none of those can be followed. ``is_contested``: because several have answered.
    """

    etcd_id: int = 0
    ids: Mapping[str, int] = field(default_factory=dict)
    problem: str = ""
    is_contested: bool = False

    def find_refusal(self, endpoint: str, etcd_id: int = 0) -> Unavailable | None:
        """The error if the endpoint must not be used. ``etcd_id``: from a response that is newer than ``ids``."""
        etcd_id = etcd_id or self.ids.get(endpoint, 0)
        if etcd_id in (0, self.etcd_id):
            return None
        if self.problem:
            remedy = _IF_CONTESTED if self.is_contested else _IF_SILENT
            return Unavailable(self.problem, value=endpoint, rule=ONE_ETCD_RULE, remedy=remedy)
        message = f"{endpoint} belongs to another etcd (id {etcd_id:x}, and not {self.etcd_id:x})"
        return Unavailable(message, value=endpoint, rule=STRAY_RULE, remedy=_IF_STRAY)


def choose_etcd(
    last: Choice, ids: Mapping[str, int], silent: Sequence[str], look: Callable[[str], Finding], *, knows_cluster: bool
) -> Choice:
    """``look``: asks an endpoint for our cluster; it is called only where needed. ``knows_cluster``: by its id."""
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
        return find(etcd_id) not in (Content.OTHER, Content.NOTHING)

    def describe() -> str:
        return "; ".join(f"the etcd at {', '.join(members[each])} {_describe(find(each))}" for each in members)

    home = last.etcd_id if knows_cluster else 0
    # With half of the endpoints, an etcd may get a new cluster, but it does not take over a known one.
    are_few = len(ids) < len(silent) + knows_cluster
    if not members or (are_few and last.is_contested):  # An outage of one side decides nothing.
        return replace(last, ids=ids)
    if are_few and home not in members:
        has_cluster = Content.OURS in map(find, members) if home else any(map(may_have_cluster, members))
        if not has_cluster:
            return Choice(home, ids, f"there is no answer from {', '.join(silent)}; {describe()}")
    if len(members) == 1:
        return Choice(next(iter(members)), ids)
    if last.etcd_id in members and may_have_cluster(last.etcd_id):
        return Choice(last.etcd_id, ids)
    candidates = list(filter(may_have_cluster, members))
    # An etcd that refuses the user is followed only if no other one can be, so that its error is shown.
    candidates = [each for each in candidates if not isinstance(find(each), AccessRefused)] or candidates
    if len(candidates) == 1 and (home not in members or find(candidates[0]) is Content.OURS):
        return Choice(candidates[0], ids)
    if home in members:  # A recovery deletes the cluster for a moment.
        return Choice(home, ids)
    return Choice(0, ids, f"the endpoints lead to {len(members)} different etcds: {describe()}", is_contested=True)


def _describe(finding: Finding) -> str:
    return finding.value if isinstance(finding, Content) else f"cannot be read ({finding.message})"
