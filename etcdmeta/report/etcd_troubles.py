"""Finds the troubles of the endpoints, and of the local cache that follows them.

If the store connects to agents instead of etcd (``--endpoints agent://…``), the agents are judged in place of etcd's
members.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from etcdmeta.errors import ClusterDestroyed, ClusterRestored, EtcdMetaError, NotInitialised, Unavailable
from etcdmeta.model.outages import MAJORITY_RULE, ONE_ETCD_RULE, STRAY_RULE, Silence, describe_failure, silence_of
from etcdmeta.report.advice import AFTER_RESTORE, CHECK_ETCD, Advice
from etcdmeta.report.cluster_health import ClusterHealth
from etcdmeta.report.etcd_alarms import find_alarm_troubles
from etcdmeta.report.etcd_warnings import find_member_troubles
from etcdmeta.report.trouble_kinds import TroubleKind as Kind
from etcdmeta.report.verdicts import Trouble

MAX_REVISION_LAG = 5_000
"""A member that is more revisions behind than this is lagging. Smaller differences arise because members are not asked
at exactly the same time."""
_OUTAGES = frozenset({Kind.NO_ENDPOINT, Kind.NO_MAJORITY, Kind.CACHE_FAILS, Kind.NOT_CURRENT})
_REGAIN_MAJORITY = (
    Advice(remark="More than half of etcd's members must run and reach each other."),
    Advice("etcdmeta help recovery", "if most members are lost for good"),
)
_REPLACE_REMOVED_MEMBERS = (
    Advice(remark="Never start a member with its old data after --force-new-cluster has removed it."),
    Advice("etcdmeta help recovery", "says how to add new members"),
)


# --- The endpoints


def find_etcd_troubles(found: ClusterHealth, quota: int = 0, *, any_version: bool = False) -> list[Trouble]:
    """Those of the endpoints share their steps, because one cause has many signs. See `find_member_troubles`."""
    if refusal := next((error for error in found.problems.values() if error.rule == ONE_ETCD_RULE), None):
        return [Trouble.of(Kind.CACHE_FAILS, refusal.message, steps=[_advise(refusal)])]
    strays = {endpoint: error for endpoint, error in found.problems.items() if error.rule == STRAY_RULE}
    found = replace(found, members={name: answer for name, answer in found.members.items() if name not in strays})
    steps = _advise_on_endpoints(found)
    return [
        *(Trouble.of(Kind.MEMBER_OUT_OF_STEP, error.message, steps=[_advise(error)]) for error in strays.values()),
        *(Trouble.of(kind, words, steps=steps) for kind, words in _judge_endpoints(found) if found.members),
        *find_alarm_troubles(found.alarms),
        *find_member_troubles(found, quota, any_version=any_version),
    ]


def _judge_endpoints(found: ClusterHealth) -> Iterator[tuple[Kind, str]]:
    failures = [describe_failure(name, e) for name, e in found.problems.items() if name not in found.without_leader]
    if failures:
        yield Kind.ENDPOINT_DOWN if found.running else Kind.NO_ENDPOINT, "; ".join(failures)
    if found.are_agents:
        if _may_lack_majority(found):
            yield Kind.NOT_CURRENT, "no agent is connected to etcd at the moment"
        for agent in found.answering:
            if agent.alarms:
                yield Kind.MEMBER_OUT_OF_STEP, f"{agent.endpoint}: {'; '.join(agent.alarms)}"
    elif found.has_no_majority:
        yield Kind.NO_MAJORITY, ""
    else:
        if len({member.leader for member in found.reporting if member.leader}) > 1:
            yield Kind.MEMBER_OUT_OF_STEP, "the members of etcd disagree about the leader"
        yield from ((Kind.ENDPOINT_DOWN, f"{endpoint} has no leader") for endpoint in found.without_leader)
    newest = max((member.revision for member in found.reporting), default=0)
    for member in found.reporting:
        if member.revision and (lag := newest - member.revision) > MAX_REVISION_LAG:
            yield Kind.MEMBER_OUT_OF_STEP, f"{member.endpoint} is {lag} revisions behind"


def _advise_on_endpoints(found: ClusterHealth) -> list[Advice]:
    """An error with a rule has a known cause, such as a certificate. To start something does not help then."""
    steps = []
    if silent := [name for name, error in found.problems.items() if error.rule is None]:
        program = "the agent" if found.are_agents else "etcd"
        steps.append(f"Start {program} at {', '.join(silent)}, or check the network.")
    errors = found.problems.values()
    explained = [error for error in errors if _has_own_cause(error) or silence_of(error) is Silence.FIRST_START]
    steps += [_advise(error).remark for error in explained if error.remedy]
    if any(silence_of(error) is Silence.TIMED_OUT for error in errors):
        steps.append("If it runs, but is slow, for example to sign in, raise --timeout.")
    advice = [Advice(remark=step) for step in steps]
    if _may_lack_majority(found):
        return [*advice, *_REGAIN_MAJORITY]
    if silent and _runs_without_most_endpoints(found):
        return [*_REPLACE_REMOVED_MEMBERS, *advice]
    return advice or [Advice(remark="If this lasts, read the logs at these endpoints, and check their network.")]


def _advise(error: EtcdMetaError) -> Advice:
    remedy = error.remedy or ""
    return Advice(remark=f"{remedy[:1].upper()}{remedy[1:]}.")


def _runs_without_most_endpoints(found: ClusterHealth) -> bool:
    """Whether etcd has a leader although most endpoints fail. They cannot all be its members then."""
    return not found.are_agents and bool(found.running) and 2 * len(found.problems) > len(found.members)


def _has_own_cause(error: EtcdMetaError) -> bool:
    return error.rule not in (None, MAJORITY_RULE)


def _may_lack_majority(found: ClusterHealth) -> bool:
    if found.are_agents:
        return bool(found.answering) and not any(agent.leader for agent in found.answering)
    if found.running:
        return found.has_no_majority
    return len(found.problems) > 1 and not any(map(_has_own_cause, found.problems.values()))


# --- The local cache


def find_cache_trouble(problem: str, error: EtcdMetaError | None) -> Trouble:
    """For a cache that does not follow etcd. ``problem`` says why, and ``error`` is the cause if there is one."""
    if isinstance(error, ClusterRestored):
        return Trouble.of(Kind.METADATA_LOST, error.message, steps=AFTER_RESTORE)
    if isinstance(error, ClusterDestroyed):
        recover = Advice("etcdmeta help recovery", "keep the agents running")
        return Trouble.of(Kind.METADATA_LOST, error.message, steps=[recover])
    if error is None or isinstance(error, (Unavailable, NotInitialised)):
        kind = Kind.NO_MAJORITY if error and error.rule == MAJORITY_RULE else Kind.NOT_CURRENT
        return Trouble.of(kind, problem, steps=[CHECK_ETCD])
    step = Advice(remark=f"The data is not current: {error.remedy or 'read the log'}.")
    return Trouble.of(Kind.CACHE_FAILS, problem, steps=[step])


def join_troubles(of_etcd: Sequence[Trouble], of_cluster: Iterable[Trouble]) -> list[Trouble]:
    """Returns both lists as one. It omits the cache's trouble if that repeats an outage that the endpoints show."""
    explained = {trouble.kind for trouble in of_etcd} & _OUTAGES
    if explained - {Kind.NOT_CURRENT}:
        explained |= {Kind.NO_MAJORITY, Kind.NOT_CURRENT}
    return [*of_etcd, *(trouble for trouble in of_cluster if trouble.kind not in explained)]
