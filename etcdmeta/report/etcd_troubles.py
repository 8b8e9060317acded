"""The part of `etcdmeta.report.troubles` that is about the endpoints, and about the local cache that follows them.

If the store connects to agents instead of etcd (``--endpoints agent://…``), the agents are judged in place of etcd's
members.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import partial

from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import ClusterDestroyed, ClusterRestored, EtcdMetaError, NotInitialised, Unavailable
from etcdmeta.model.health import Health
from etcdmeta.model.names import pluralize
from etcdmeta.model.outages import MAJORITY_RULE, Silence, describe_failure, silence_of
from etcdmeta.report.advice import Advice
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS, ClusterHealth
from etcdmeta.report.text import format_age
from etcdmeta.report.verdicts import Trouble, TroubleKind

MAX_REVISION_LAG = 5_000
"""A member that is more revisions behind than this is lagging. Smaller differences arise because members are not asked
at exactly the same time."""
_REGAIN_MAJORITY = (
    Advice(remark="More than half of etcd's members must run and reach each other."),
    Advice("etcdmeta help recovery", "if most members are lost for good"),
)
_REPLACE_REMOVED_MEMBERS = (
    Advice(remark="Never start a member with its old data after --force-new-cluster has removed it."),
    Advice("etcdmeta help recovery", "says how to add new members"),
)


# --- The endpoints


def find_endpoint_troubles(found: ClusterHealth) -> Iterator[Trouble]:
    """There are none if no endpoint was asked. They share their steps, because one cause has many signs."""
    steps = partial(_advise_on_endpoints, found)
    for severity, words in _judge_endpoints(found) if found.members else ():
        yield Trouble(TroubleKind.ETCD, severity, words, steps)
    if any(silence_of(error) is Silence.TIMED_OUT for error in found.problems.values()):
        step = Advice(remark="If it runs, but is slow, for example to sign in, raise --timeout.")
        yield Trouble(TroubleKind.SLOW_ENDPOINT, Health.DEGRADED, steps=lambda: [step])


def _judge_endpoints(found: ClusterHealth) -> Iterator[tuple[Health, str]]:
    problems = _format_problems({name: e for name, e in found.problems.items() if name not in found.without_leader})
    if not found.running:
        yield Health.UNAVAILABLE, f"no endpoint answers: {problems}"
        return
    yield from _judge_agents(found) if found.are_agents else _judge_leaders(found)
    if problems:
        yield Health.DEGRADED, problems
    newest = max((member.revision for member in found.reporting), default=0)
    for member in found.reporting:
        lag = newest - member.revision
        if lag > MAX_REVISION_LAG:
            yield Health.DEGRADED, f"{member.endpoint} is {lag} revisions behind"


def _judge_leaders(found: ClusterHealth) -> Iterator[tuple[Health, str]]:
    if found.has_no_majority:
        yield Health.UNAVAILABLE, "etcd has no leader: it has lost its quorum, or an election is in progress"
        return
    if len({member.leader for member in found.reporting if member.leader}) > 1:
        yield Health.DEGRADED, "the members of etcd disagree about the leader"
    for endpoint in found.without_leader:
        yield Health.DEGRADED, f"{endpoint} has no leader"


def _judge_agents(found: ClusterHealth) -> Iterator[tuple[Health, str]]:
    if not any(agent.leader for agent in found.answering):
        yield Health.DEGRADED, "no agent is connected to etcd at the moment"
    for agent in found.answering:
        if agent.alarms:
            yield Health.DEGRADED, f"{agent.endpoint}: {'; '.join(agent.alarms)}"


def _format_problems(problems: Mapping[str, EtcdMetaError]) -> str:
    return "; ".join(describe_failure(endpoint, error) for endpoint, error in problems.items())


def _advise_on_endpoints(found: ClusterHealth) -> list[Advice]:
    """An error with a rule has a known cause, such as a certificate. To start something does not help then."""
    steps = []
    if silent := [name for name, error in found.problems.items() if error.rule is None]:
        program = "the agent" if found.are_agents else "etcd"
        steps.append(f"Start {program} at {', '.join(silent)}, or check the network.")
    errors = found.problems.values()
    remedies = [error.remedy for error in errors if _has_own_cause(error) or silence_of(error) is Silence.FIRST_START]
    steps += [f"{remedy[0].upper()}{remedy[1:]}." for remedy in remedies if remedy]
    advice = [Advice(remark=step) for step in steps]
    if _may_lack_majority(found):
        return [*advice, *_REGAIN_MAJORITY]
    if silent and _runs_without_most_endpoints(found):
        return [*_REPLACE_REMOVED_MEMBERS, *advice]
    return advice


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


def find_cache_troubles(found: ClusterHealth) -> Iterator[Trouble]:
    """While the cache has a problem, its nodes and shards may be outdated. So the steps for them are left out."""
    cache, problem = found.cache, found.cache.problem
    if isinstance(problem, (ClusterRestored, ClusterDestroyed)):  # These are the first troubles of the list.
        return

    def explain() -> Iterator[Advice]:
        if not _advise_on_endpoints(found):
            yield Advice(remark=f"The data is not current: {problem}.")

    if problem is not None and not isinstance(problem, (Unavailable, NotInitialised)):
        yield Trouble(TroubleKind.CACHE, Health.UNAVAILABLE, problem.message, explain, blocks=True)
        return
    if found.quarantined:
        words = f"{pluralize(found.quarantined, 'record')} cannot be decoded; `etcdmeta shard status` lists them"
        yield Trouble(TroubleKind.CACHE, Health.DEGRADED, words)
    if cache.state is not FollowerState.LIVE:
        yield _judge_age(found)
    if problem is not None:
        yield Trouble(TroubleKind.CACHE, Health.OK, steps=explain, blocks=True)


def _judge_age(found: ClusterHealth) -> Trouble:
    """For a cache that does not follow etcd."""
    cache = found.cache
    is_explained = found.has_no_majority or not found.running  # The endpoints' errors would only be repeated.
    cause = f": {cache.problem.message}" if cache.problem and not is_explained else ""
    if math.isinf(cache.age):
        return Trouble(TroubleKind.CACHE, Health.UNKNOWN, f"no data received from etcd yet{cause}")
    if cache.age > MAX_CACHE_AGE_SECONDS:
        words = f"the local cache is too old: {format_age(cache.age)} behind{cause}"
        return Trouble(TroubleKind.CACHE, Health.UNKNOWN, words)
    return Trouble(TroubleKind.CACHE, Health.DEGRADED, f"the local cache is {cache.state}{cause}")
