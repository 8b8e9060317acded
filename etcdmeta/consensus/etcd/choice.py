"""Which etcd a connection follows if its endpoints lead to several (failure mode F21, schemas/README.md).

These are only the rules and their errors. `etcdmeta.consensus.etcd.guard` asks the endpoints, and enforces the choice.
An etcd is known by the cluster id in the headers of its responses.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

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
    ``is_tentative``: the etcd could not be read, so the next choice does not prefer it.
    """

    etcd_id: int = 0
    ids: Mapping[str, int] = field(default_factory=dict)
    problem: str = ""
    is_contested: bool = False
    is_tentative: bool = False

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


class _Etcds:
    """The etcds that have answered. Each is asked for our cluster only if that is needed, and only once."""

    def __init__(self, ids: Mapping[str, int], look: Callable[[str], Finding]) -> None:
        self.members = {etcd_id: [name for name in ids if ids[name] == etcd_id] for etcd_id in ids.values()}
        self._look = look
        self._findings: dict[int, Finding] = {}

    def find(self, etcd_id: int) -> Finding:
        if etcd_id not in self._findings:
            self._findings[etcd_id] = self._ask(self.members[etcd_id])
        return self._findings[etcd_id]

    def may_have_cluster(self, etcd_id: int) -> bool:
        return self.find(etcd_id) not in (Content.OTHER, Content.NOTHING)

    def was_unreadable(self, etcd_id: int) -> bool:
        return isinstance(self._findings.get(etcd_id), EtcdMetaError)

    def describe(self) -> str:
        parts = (f"the etcd at {', '.join(names)} {_describe(self.find(each))}" for each, names in self.members.items())
        return "; ".join(parts)

    def _ask(self, endpoints: Sequence[str]) -> Finding:
        finding: Finding = Content.NOTHING
        for endpoint in endpoints:  # One member may lag, or fail.
            if (answer := self._look(endpoint)) in (Content.OURS, Content.OTHER):
                return answer
            finding = answer if finding is Content.NOTHING else finding
        return finding


def choose_etcd(
    last: Choice, ids: Mapping[str, int], silent: Sequence[str], look: Callable[[str], Finding], *, knows_cluster: bool
) -> Choice:
    """Returns the next choice. ``look`` asks an endpoint for our cluster. ``knows_cluster``: the process has its id."""
    # With half of the endpoints, an etcd may get a new cluster, but it does not take over a known one.
    are_few = len(ids) < len(silent) + knows_cluster
    if not ids or (are_few and last.is_contested):  # An outage of one side decides nothing.
        return replace(last, ids=ids)
    etcds, current = _Etcds(ids, look), 0 if last.is_tentative else last.etcd_id
    home = current if knows_cluster else 0
    if are_few and not _may_follow_few(etcds, home):
        return Choice(home, ids, f"there is no answer from {', '.join(silent)}; {etcds.describe()}")
    if chosen := _pick(etcds, current, home):
        return Choice(chosen, ids, is_tentative=chosen != current and etcds.was_unreadable(chosen))
    problem = f"the endpoints lead to {len(etcds.members)} different etcds: {etcds.describe()}"
    return Choice(0, ids, problem, is_contested=True)


def _may_follow_few(etcds: _Etcds, home: int) -> bool:
    """``home``: the etcd in which the process has seen its cluster, or 0. It is left only for a sure find."""
    if home:
        return home in etcds.members or Content.OURS in map(etcds.find, etcds.members)
    return any(map(etcds.may_have_cluster, etcds.members))


def _pick(etcds: _Etcds, current: int, home: int) -> int:
    """Returns 0 if the answers do not decide."""
    if len(etcds.members) == 1:
        return next(iter(etcds.members))
    if current in etcds.members and etcds.may_have_cluster(current):
        return current
    candidates = list(filter(etcds.may_have_cluster, etcds.members))
    # An etcd that refuses the user is followed only if no other one can be, so that its error is shown.
    candidates = [each for each in candidates if not isinstance(etcds.find(each), AccessRefused)] or candidates
    only = candidates[0] if len(candidates) == 1 else 0
    if home in etcds.members:  # A recovery deletes the cluster for a moment.
        return only if only and etcds.find(only) is Content.OURS else home
    return only


def _describe(finding: Finding) -> str:
    return finding.value if isinstance(finding, Content) else f"cannot be read ({finding.message})"
