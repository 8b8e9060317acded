"""Checks whether the members of an etcd cluster have the same data.

etcd 3.5.0 to 3.5.2 may apply a raft entry twice, or not at all, if a member is killed under load ("data inconsistency"
in the release notes). After that the revisions of the members differ for good. Then a store that follows one
member cannot agree with the answers of another, and a test that finds a difference says nothing about etcdmeta.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

import grpc

from etcdmeta.consensus.etcd.messages import rpc

if TYPE_CHECKING:
    from collections.abc import Sequence

_CALL_SECONDS = 5.0


@dataclass(frozen=True)
class MemberProgress:
    """How far a member is."""

    index: int
    """The raft index."""
    revision: int


def find_difference(endpoints: Sequence[str], seconds: float) -> str:
    """Describe how the members differ. Returns "" if they have the same data at the same revision.

    Nothing may be written meanwhile. Raises `grpc.RpcError` if a member does not answer, and `TimeoutError` if the
    members do not reach the same raft index in time.
    """
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        progress = [read_status(endpoint) for endpoint in endpoints]
        if len({each.index for each in progress}) > 1:
            continue  # a member is behind
        lowest = min(each.revision for each in progress)
        hashes = [_hash(endpoint, lowest) for endpoint in endpoints]
        if len({compacted for _, compacted in hashes}) > 1:
            continue  # a member has not compacted yet
        if len({digest for digest, _ in hashes}) > 1:
            revisions = ", ".join(f"{e}: {p.revision}" for e, p in zip(endpoints, progress, strict=True))
            return (
                f"the members of etcd have different data at revision {lowest} "
                f"(raft index {progress[0].index}; {revisions})"
            )
        if len({each.revision for each in progress}) == 1:
            return ""
    raise TimeoutError(f"the members of etcd did not reach the same raft index within {seconds:g} s")


def read_status(endpoint: str) -> MemberProgress:
    with grpc.insecure_channel(endpoint) as channel:
        status = rpc.MaintenanceStub(channel).Status(rpc.StatusRequest(), timeout=_CALL_SECONDS)
    return MemberProgress(status.raftIndex, status.header.revision)


def _hash(endpoint: str, revision: int) -> tuple[int, int]:
    """A hash of all keys at a revision, and the revision up to which the member has compacted."""
    with grpc.insecure_channel(endpoint) as channel:
        answer = rpc.MaintenanceStub(channel).HashKV(rpc.HashKVRequest(revision=revision), timeout=_CALL_SECONDS)
    return answer.hash, answer.compact_revision
