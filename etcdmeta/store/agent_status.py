"""Reads the status of agents. ``schemas/etcdmeta/agent/v1/agent.proto`` describes its fields."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Final

from etcdmeta.errors import AccessRefused, EtcdMetaError
from etcdmeta.model.names import list_some
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.threads import Threads

MAX_CONCURRENT_CALLS: Final = 128
"""Further agents wait. Each of them still gets the full timeout, so 1,000 that hang take eight timeouts."""


def read_agent_statuses(
    addresses: Sequence[str],
    *,
    timeout: float,
    ca: str | None = None,
    cert: str | None = None,
    key: str | None = None,
    tokens: Sequence[str] = (),
) -> dict[str, pb.StatusResponse | EtcdMetaError]:
    """Ask agents for their status, all at once. Returns, by address, the status or the error of each agent.

    ``timeout``: in seconds, for each agent. ``ca``, ``cert``, ``key``: PEM files; if any is given, TLS is used.
    ``tokens``: of nodes, for agents that ask for one.
    """

    def read_status(address: str) -> pb.StatusResponse | EtcdMetaError:
        from etcdmeta.consensus.agent import AgentStrategy  # noqa: PLC0415 - imports gRPC, which takes long

        try:
            strategy = AgentStrategy(address, ca=ca, cert=cert, key=key, tokens=tokens)
        except EtcdMetaError as error:
            return error
        try:
            endpoint, deadline = strategy.endpoints[0], time.monotonic() + timeout
            response: pb.StatusResponse = strategy.call(
                "Status", pb.StatusRequest(), deadline=deadline, endpoint=endpoint
            )
            return response
        except EtcdMetaError as error:
            return error
        finally:
            strategy.close()

    with Threads("agents", MAX_CONCURRENT_CALLS) as threads:
        return dict(zip(addresses, threads.map(read_status, addresses), strict=True))


def combine_refusals(refusals: Mapping[str, AccessRefused]) -> AccessRefused:
    """One error that names the agents at these addresses, with the cause and the remedy of the first."""
    first = next(iter(refusals.values()))
    agents = f"the agent{'s' if len(refusals) > 1 else ''} at {list_some(list(refusals))}"
    return type(first)(f"no access to {agents}: {first.message}", rule=first.rule, remedy=first.remedy)
