"""Converts reads, watches and transactions to and from the messages of the agents' gRPC service. No I/O."""

from __future__ import annotations

import math
import re
from functools import partial
from typing import TYPE_CHECKING

from etcdmeta.errors import Defect
from etcdmeta.records.transaction import (
    AgentWatchResponse,
    CompareTarget,
    Header,
    Put,
    Read,
    ReadResult,
    TxnResult,
)
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import decode_position

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.records.transaction import RawEvent, Transaction

_CLUSTER_PREFIX = re.compile(rb"/etcdmeta/([^/]+)/")
_STATE_PREFIX = re.compile(rb"/etcdmeta/[^/]+/state/")


def cluster_name_in(key: bytes) -> str:
    """The name of the cluster that a key belongs to, or an empty string. An agent refuses requests for other
    clusters."""
    match = _CLUSTER_PREFIX.match(key)
    return "" if match is None else match[1].decode("ascii", "replace")


def is_state_range(start: bytes, end: bytes) -> bool:
    """Whether this is the range that followers list and watch. Agents have exactly this range in memory."""
    match = _STATE_PREFIX.fullmatch(start)
    return match is not None and end == start[:-1] + b"0"


def agent_header(revision: int) -> Header:
    """A header for an agent's answer.

    It has the same cluster id and raft term for all agents. Otherwise a follower would suspect a restore of etcd
    whenever it switches to another agent.
    """
    return Header(revision)


# --- Reads and watches


def snapshot_age(freshness: pb.Freshness) -> float | None:
    """Seconds since the agent's snapshot was last known to be up to date. None if it never was."""
    return freshness.age if freshness.HasField("age") else None


def decode_read(response: pb.ReadResponse) -> ReadResult:
    header = response.header
    return ReadResult(
        agent_header(header.revision),
        response.kvs,
        response.more,
        relayed_term=header.raft_term,
        range_size=response.range_size,
    )


def decode_fetched_page(message: pb.FetchResponse, first: pb.FetchResponse) -> ReadResult:
    """One page of an agent's snapshot. ``first``: the first message, which has the revision and age for all pages."""
    freshness, position = first.freshness, decode_position(first.position)
    return ReadResult(
        agent_header(first.revision),
        message.records,
        age=snapshot_age(freshness),
        live=freshness.live,
        epoch=None if position is None else position.epoch,
    )


class WatchDecoder:
    """Converts the messages of one watch into the responses that a follower expects.

    ``revision``: the one that the follower has when the watch starts. ``for_agent``: the follower is an agent's own.

    The agent's snapshot may have an older revision than the follower's, if the revisions in between changed no watched
    key. The headers never go below the follower's revision. If the agent's revision is newer than the last event, as
    after a new list, there is an additional joined response without events, which takes the follower to that revision.
    """

    def __init__(self, revision: int, *, for_agent: bool = False) -> None:
        self._revision = revision
        self._for_agent = for_agent

    def decode(self, message: pb.WatchResponse) -> Iterator[AgentWatchResponse]:
        """Yields consecutive revisions in one response, as etcd does, and each joined revision in one of its own."""
        freshness = message.freshness
        age, outage_age = snapshot_age(freshness), self._find_outage_age(freshness)
        response = partial(AgentWatchResponse, age=age, live=freshness.live, outage_age=outage_age)
        if message.opened:
            self._revision = self._revision or message.revision
            yield response(agent_header(self._revision), created=True)
        events: list[RawEvent] = []
        for revision in message.revisions:
            if revision.joined and events:
                yield response(agent_header(self._revision), events=events)
                events = []
            self._revision = max(self._revision, revision.revision)
            if revision.joined:
                yield response(agent_header(revision.revision), events=revision.events, joined=True)
            else:
                events.extend(revision.events)
        if events:
            yield response(agent_header(self._revision), events=events)
        if message.opened:
            return  # the revision in this message may be newer than the events sent so far
        if message.revision > self._revision:
            self._revision = message.revision
            yield response(agent_header(self._revision), joined=True)
        elif not message.revisions:
            yield response(agent_header(self._revision))

    def _find_outage_age(self, freshness: pb.Freshness) -> float:
        """For an agent, the source is a second node. Any other process is part of its agent's node."""
        if self._for_agent:
            return math.inf if freshness.live else 0.0
        return freshness.outage_age if freshness.HasField("outage_age") else math.inf


# --- Transactions
#
# Agents accept only transactions that put one ephemeral key. Other changes must be sent as commands.

_EPHEMERAL_KEY = re.compile(rb"/etcdmeta/[^/]+/state/(live|progress)/")
_COMPARE_TARGETS = {
    CompareTarget.CREATE: pb.Compare.CREATE,
    CompareTarget.MOD: pb.Compare.MOD,
    CompareTarget.VERSION: pb.Compare.VERSION,
}


def encode_advise_request(txn: Transaction) -> pb.AdviseRequest:
    """Raises `Defect` if agents do not accept the transaction.

    It may read only the key that it puts. The agent always returns that key if a compare fails.
    """
    put = txn.writes[0] if len(txn.writes) == 1 else None
    if (
        not isinstance(put, Put)
        or not _EPHEMERAL_KEY.match(put.key)
        or any(read != Read(put.key) for read in txn.reads)
        or any(compare.range_end or compare.less for compare in txn.compares)
    ):
        raise Defect("a transaction through an agent may only put one ephemeral key")
    return pb.AdviseRequest(
        cluster=cluster_name_in(put.key),
        compares=[pb.Compare(key=c.key, counter=_COMPARE_TARGETS[c.target], number=c.number) for c in txn.compares],
        writes=[pb.Event(type=pb.Event.PUT, kv=pb.Record(key=put.key, value=put.value, lease=put.lease))],
    )


def decode_advise_response(response: pb.AdviseResponse) -> TxnResult:
    reads = tuple(read.kvs for read in response.reads)
    return TxnResult(response.succeeded, agent_header(response.header.revision), {}, reads)
