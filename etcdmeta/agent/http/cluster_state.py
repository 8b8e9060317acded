"""Tells the errors of a request from those of the cluster's state, after which a client must send it again.

Collectors repeat a request only after a status of 5xx. They discard their points after 4xx, and take 200 for done.
"""

from __future__ import annotations

import copy

from etcdmeta.cache.continuity import find_emptied_cluster
from etcdmeta.errors import (
    AccessRefused,
    EtcdMetaError,
    InvalidInput,
    NotFound,
    NotInitialised,
    Refused,
    Unavailable,
)
from etcdmeta.model.snapshot import Snapshot

_OF_STATEMENT = (InvalidInput, NotFound, Refused, AccessRefused)


def require_created_cluster(snapshot: Snapshot) -> Snapshot:
    """Returns the snapshot. Without a cluster, that it lacks a database or a user says nothing, so this raises."""
    if snapshot.cluster is None:
        raise find_emptied_cluster(snapshot) or _make_no_cluster_error()
    return snapshot


def explain_refused_agent(error: AccessRefused) -> Unavailable:
    """Returns the error for a client if etcd or another agent has refused this agent, and not the client."""
    return Unavailable(f"cannot check the request, because the agent is refused: {error.message}", remedy=error.remedy)


def explain_old_data(problem: EtcdMetaError | None) -> Unavailable:
    """Returns the error for a client that asks for a list which the agent cannot confirm."""
    return Unavailable(
        "the agent's metadata may be out of date" + (f": {problem.message}" if problem else ""),
        remedy="send the request again, or add consistent=false to get the last known state",
    )


def is_fault_of_statement(error: EtcdMetaError) -> bool:
    """Whether the error belongs into the statement's result, which has the status 200."""
    return isinstance(error, _OF_STATEMENT)


def make_request_error(error: EtcdMetaError, executed: int) -> EtcdMetaError:
    """The error for the whole request, if it is not the fault of the statement. ``executed``: the earlier ones."""
    if isinstance(error, NotInitialised):
        error = _make_no_cluster_error()
    if executed:
        error = copy.copy(error)  # The store may raise the same object to other callers.
        error.message = f"statement {executed + 1} has failed, after the earlier ones were executed: {error.message}"
    return error


def _make_no_cluster_error() -> Unavailable:
    return Unavailable(
        "the cluster does not exist yet",
        rule="its first node creates it",
        remedy="send the request again; if this lasts, see `etcdmeta health`",
    )
