"""`AgentStrategy`: reads, watches and commits through agents, for processes that cannot reach etcd."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

from etcdmeta.consensus.agent.messages import (
    cluster_name_in,
    decode_advise_response,
    decode_fetched_page,
    decode_read,
    encode_advise_request,
    is_state_range,
)
from etcdmeta.consensus.agent.transport import AgentTransport, parse_agents
from etcdmeta.consensus.agent.watch import AgentWatchStream
from etcdmeta.consensus.base import MemberStatus, Strategy
from etcdmeta.consensus.channels import ClientTls
from etcdmeta.errors import Defect, Unavailable
from etcdmeta.rpc.pb import agent_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from google.protobuf.message import Message

    from etcdmeta.records.transaction import ReadResult, Transaction, TxnResult


_QUICK_METHODS = frozenset({"AcquireLease", "Conclude", "Lease", "ReleaseLease", "Status", "VerifyPassword"})
"""Methods that an agent answers at once. If it does not, another one is tried soon."""


class AgentStrategy(Strategy):
    """Implements `etcdmeta.consensus.base.DelegatingStrategy` with the agents of one cluster.

    Thread-safe, but cannot be used in a forked process. Connects at the first call.

    ``endpoints``: see `parse_agents`. ``ca``, ``cert``, ``key``: PEM files for TLS. They are read again when they
    change. If one is given, all agents use TLS. ``own_address``: if this process is an agent itself, returns its
    address, or an empty string while it has none; agents use it to refuse calls that go in a circle
    (`etcdmeta.rpc.forwarding`). ``node``: if this process is a node's agent, returns the node's identity, without which
    it gets no leases. ``tokens``: of nodes. Only agents on loopback get them, because no others ask for one.

    Raises `InvalidAddress`, `ConfigurationInvalid`.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        ca: str | None = None,
        cert: str | None = None,
        key: str | None = None,
        tokens: Sequence[str] = (),
        own_address: Callable[[], str] | None = None,
        node: Callable[[], pb.NodeIdentity] | None = None,
    ) -> None:
        parsed = parse_agents(endpoints, secure=any((ca, cert, key)))
        self.tls = ClientTls(ca, cert, key)
        self._transport = AgentTransport(parsed, self.tls, own_address, tokens)
        self._node = node
        self._is_agent = own_address is not None

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The agents' addresses, as host:port."""
        return self._transport.endpoints

    # --- reading and watching

    def read(
        self,
        key: bytes,
        *,
        deadline: float,
        range_end: bytes | None = None,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        endpoint: str | None = None,
    ) -> ReadResult:
        """Reads from etcd through an agent. Raises `Compacted`, `FutureRevision`."""
        request = pb.ReadRequest(
            cluster=cluster_name_in(key),
            key=key,
            range_end=range_end or b"",
            revision=revision,
            limit=limit,
            keys_only=keys_only,
        )
        return decode_read(
            self._transport.call_any("Read", request, deadline, small=range_end is None, endpoint=endpoint)
        )

    def list(
        self,
        start: bytes,
        end: bytes,
        *,
        deadline: float,
        page_timeout: float = math.inf,
        revision: int = 0,
        page: int = 10_000,
        endpoint: str | None = None,
    ) -> Iterator[ReadResult]:
        """The pages of a range, all at one revision.

        The range that followers list comes from the agent's own snapshot, together with the snapshot's age. All other
        ranges are read from etcd.
        """
        if is_state_range(start, end) and not revision:
            return self._fetch_snapshot(
                pb.FetchRequest(cluster=cluster_name_in(start)), deadline, page_timeout, endpoint
            )
        return super().list(
            start,
            end,
            deadline=deadline,
            page_timeout=page_timeout,
            revision=revision,
            page=page,
            endpoint=endpoint,
        )

    def watch(self, start: bytes, end: bytes, *, from_revision: int, endpoint: str) -> AgentWatchStream:
        """A watch that starts when it is iterated. Raises `InvalidAddress` for an unknown endpoint.

        Raises `Defect` for other ranges than the one that followers watch, because agents only have that one.
        """
        if not is_state_range(start, end):
            raise Defect("agents only support a watch on all of state/")
        request = pb.WatchRequest(cluster=cluster_name_in(start), revision=max(0, from_revision - 1))
        return AgentWatchStream(self._transport, endpoint, request, for_agent=self._is_agent)

    def fetch_last_good(self, cluster: str, *, page_timeout: float) -> Iterator[ReadResult]:
        """The pages of the first agent's snapshot: if etcd was emptied or restored, the last one from before that."""
        request = pb.FetchRequest(cluster=cluster, last_good=True)
        return self._fetch_snapshot(request, math.inf, page_timeout, self.endpoints[0])

    def _fetch_snapshot(
        self, request: pb.FetchRequest, deadline: float, page_timeout: float, endpoint: str | None
    ) -> Iterator[ReadResult]:
        def start(agent: str, until: float) -> tuple[str, Any, pb.FetchResponse | None]:
            call = self._transport.start_call(agent, "Fetch", request, deadline)
            return agent, call, self._transport.next_message(call, agent, until - time.monotonic())

        self._transport.check_usable()
        first_deadline = min(deadline, time.monotonic() + page_timeout)
        if endpoint is not None:
            agent, call, first = start(endpoint, first_deadline)
        else:
            agent, call, first = self._transport.try_each(start, first_deadline, small=False)
        try:
            if first is None or first.kind != pb.FetchResponse.SNAPSHOT:
                raise Unavailable(f"the agent at {agent} did not answer with a snapshot", value=agent)
            message: pb.FetchResponse | None = first
            while message is not None:
                yield decode_fetched_page(message, first)
                message = self._transport.next_message(call, agent, page_timeout)
        finally:
            call.cancel()

    # --- committing

    def preferred_endpoints(self) -> tuple[str, ...]:
        """The agents, best first. Leaves out agents that have forwarded the call that this process works on."""
        return self._transport.preferred_endpoints()

    def call(
        self, method: str, request: Message, *, deadline: float, endpoint: str | None = None, repeatable: bool = True
    ) -> Any:
        """See `DelegatingStrategy.call`."""
        self._transport.check_usable()
        if self._node and isinstance(request, pb.LeaseRequest | pb.AdviseRequest) and not request.node.secret:
            request.node.CopyFrom(self._node())
        if repeatable:
            small = method in _QUICK_METHODS
            return self._transport.call_any(method, request, deadline, small=small, endpoint=endpoint)
        endpoint = endpoint or self.preferred_endpoints()[0]
        return self._transport.call(endpoint, method, request, deadline, repeatable=False)

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        """Sends a transaction on ephemeral keys to one agent, exactly once.

        Raises `Ambiguous`, and `Defect` for a transaction on other keys.
        """
        request = encode_advise_request(txn)
        return decode_advise_response(self.call("Advise", request, deadline=deadline, repeatable=False))

    def grant_lease(self, ttl: int, *, deadline: float) -> int:
        """Creates a lease of ``ttl`` seconds and returns its id. If an answer is lost, the unused lease expires."""
        return int(self.call("Lease", pb.LeaseRequest(grant=ttl), deadline=deadline).id)

    def keep_alive(self, lease: int, *, deadline: float) -> int:
        """Renews the lease once. Returns the granted seconds, or 0 if the lease does not exist any more."""
        return int(self.call("Lease", pb.LeaseRequest(keep_alive=lease), deadline=deadline).ttl)

    def revoke_lease(self, lease: int, *, deadline: float) -> None:
        """Ends a lease and deletes its keys. Does nothing if the lease does not exist any more."""
        self.call("Lease", pb.LeaseRequest(revoke=lease), deadline=deadline)

    def peers(self, *, deadline: float) -> tuple[str, ...]:
        """The client URLs of etcd's members, as an agent reports them."""
        return tuple(self.call("Status", pb.StatusRequest(), deadline=deadline).etcd_endpoints)

    def status(self, endpoint: str, *, deadline: float, is_brief: bool = False) -> MemberStatus:  # noqa: ARG002
        """The status of an agent. Its ``member_id`` is the node's id."""
        response = self.call("Status", pb.StatusRequest(ask_etcd=True), deadline=deadline, endpoint=endpoint)
        return MemberStatus(
            endpoint,
            response.version,
            response.revision,
            member_id=response.node_id,
            leader=int(response.freshness.live),
            alarms=(response.problem,) if response.problem else (),
            relayed_alarms=tuple(response.etcd_alarms),
        )

    def close(self) -> None:
        """Ends all calls and watches, and their threads. May be called repeatedly."""
        self._transport.close()
