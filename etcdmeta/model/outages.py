"""Says why no server answers. The error of the one that was asked last is rarely the cause."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from enum import Enum, auto

from etcdmeta.errors import EtcdMetaError, NotEtcd, Unavailable
from etcdmeta.model.health import format_seconds

MAJORITY_RULE = "etcd has a leader only while a majority of its members run and reach each other"
ONE_ETCD_RULE = "a member that has lost its data can answer as an etcd of its own, which must not be used"
STRAY_RULE = "if the endpoints lead to several etcds, only the one with the cluster is used"
PEERS_ENDPOINT = "peers"
"""The endpoint of an agent's `FallbackStrategy` that represents all other agents. It is not an address."""
NO_MAJORITY = "etcd has no majority"
IF_MAJORITY_IS_LOST = "if most members are lost for good, follow `etcdmeta help recovery`"
TRY_AGAIN = (
    "try again, because etcd serves nothing while it elects a leader; "
    "if this lasts, check the endpoints, and that a majority of the members runs"
)
RESTORED_DATA = "the data shown is from a restored etcd; see `etcdmeta health`"


class Silence(Enum):
    """Why an endpoint has not answered, where the advice depends on that."""

    TIMED_OUT = auto()
    FIRST_START = auto()  # nothing listens at the default endpoint
    NO_CONNECTION = auto()  # the connection to another node has failed, or has ended too early


def note_silence(error: Unavailable, silence: Silence) -> Unavailable:
    """Returns the error. The note is no subclass and no public attribute, because those are part of the API."""
    vars(error)["_silence"] = silence
    return error


def silence_of(error: EtcdMetaError) -> Silence | None:
    """What `note_silence` has noted in this process."""
    return getattr(error, "_silence", None)


def name_endpoint(endpoint: str) -> str:
    """An endpoint as the subject of a sentence."""
    return "the other agent" if endpoint == PEERS_ENDPOINT else endpoint


def describe_failure(endpoint: str, error: EtcdMetaError) -> str:
    """The error's message, with the endpoint in front unless the message names it."""
    return error.message if _mentions(error.message, endpoint) else f"{endpoint}: {error.message}"


def describe_unreachable(server: str, endpoints: Sequence[str], problem: EtcdMetaError | None) -> str:
    """``cannot reach etcd: db-1:2379 refused the connection``. The endpoints are listed if the problem names none."""
    if problem is not None and problem.rule == ONE_ETCD_RULE:
        return problem.message
    addresses = [endpoint for endpoint in endpoints if endpoint != PEERS_ENDPOINT]
    cause = f": {problem.message}" if problem else ""
    if any(_mentions(cause, address) for address in addresses):
        return f"cannot reach {server}{cause}"
    return f"cannot reach {server} at {', '.join(addresses)}{cause}"


def _mentions(text: str, endpoint: str) -> bool:
    """One address can be a part of another, as ``db:2379`` is of ``my-db:23790``."""
    return re.search(rf"(?<![\w.-]){re.escape(endpoint)}(?!\w)", text) is not None


def timed_out(message: str, endpoint: str) -> Unavailable:
    """The error of an endpoint that might have answered if it had had more time."""
    return note_silence(Unavailable(message, value=endpoint), Silence.TIMED_OUT)


def no_leader(endpoint: str) -> Unavailable:
    """The error of a member that runs, but has no leader."""
    remedy = (
        "try again, because an election takes some seconds; "
        f"if this lasts, start the other members, or check the network between them; {IF_MAJORITY_IS_LOST}"
    )
    return Unavailable(f"{endpoint}: no leader", value=endpoint, rule=MAJORITY_RULE, remedy=remedy)


def combine_failures(
    failures: Mapping[str, EtcdMetaError], server: str, remedy: str = TRY_AGAIN, *, is_complete: bool = True
) -> EtcdMetaError:
    """One error from the latest of each endpoint. ``remedy`` is used if they have different causes, and none a rule.

    ``is_complete``: False while further endpoints may still answer. A member that is down is no cause then.
    """
    errors = list(failures.values())
    if not is_complete:
        message = f"{errors[-1].message}, and no other {server} has answered yet"
        waiting = Unavailable(message, value=errors[-1].value, remedy=remedy)
        return next((error for error in errors if error.rule == MAJORITY_RULE), waiting)
    if len(errors) == 1:
        if silence_of(errors[0]) is Silence.TIMED_OUT or (type(errors[0]) is Unavailable and not errors[0].remedy):
            errors[0].remedy = remedy
        return errors[0]
    if refusal := next((error for error in errors if error.rule == ONE_ETCD_RULE), None):
        return refusal  # It describes all endpoints.
    explained = [error for error in errors if error.rule]
    cause = next((error for error in explained if error.rule != MAJORITY_RULE), (explained or errors)[0])
    if explained or all(error.remedy == cause.remedy for error in errors):
        remedy = cause.remedy or remedy
    summary = NO_MAJORITY if cause.rule == MAJORITY_RULE else f"no {server} could answer"
    details = ", ".join(dict.fromkeys(error.message for error in errors))
    kind = NotEtcd if all(isinstance(error, NotEtcd) for error in errors) else Unavailable
    return kind(f"{summary}: {details}", value=",".join(failures), rule=cause.rule, remedy=remedy)


def describe_age(age: float) -> str:
    """``24 s old``. An infinite age belongs to data that was never known to be current."""
    return f"{format_seconds(age)} old" if math.isfinite(age) else "of unknown age"


def describe_old_data(age: float, problem: str) -> str:
    """``the data shown is 24 s old: etcd has no majority``."""
    return f"the data shown is {describe_age(age)}" + (f": {problem}" if problem else "")
