"""`AgentTransport`: calls to agents. `parse_agents` reads their addresses."""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING, Any

import grpc

from etcdmeta.consensus.agent.errors import call_error
from etcdmeta.consensus.channels import ClientTls, Endpoint, drop_traceback, parse_endpoints
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.transport import Metadata, Transport
from etcdmeta.errors import InvalidAddress
from etcdmeta.model.names import mask_passwords, split_list
from etcdmeta.rpc.forwarding import current_forwarded_call, escape_address, via_metadata
from etcdmeta.rpc.pb.agent_pb2_grpc import MetadataStub

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence


# --- Agents, as users write them: ``agent://h1:8188,h2:8188``, ``agents://…`` and ``https://…`` (TLS), ``h1``

DEFAULT_PORT = 8188
_SCHEME = re.compile(r"(agents?|https?)://", re.IGNORECASE)
_PORT = re.compile(r":[0-9]+/?$")


def parse_agents(given: str | Iterable[str], *, secure: bool = False) -> tuple[Endpoint, ...]:
    """Returns at least one endpoint, in the given order and without duplicates. Raises `InvalidAddress`.

    A scheme also applies to the following addresses that have none. ``secure``: all use TLS, whatever their scheme.
    """
    texts = [given] if isinstance(given, str) else list(given)
    urls, tls = [], secure
    for part in (part for text in texts for part in split_list(text)):
        scheme = _SCHEME.match(part)
        if scheme is not None:
            tls = secure or scheme[1].lower() in {"agents", "https"}
        rest = part[scheme.end() :] if scheme is not None else part
        address = rest if not rest or _PORT.search(rest) else f"{rest.removesuffix('/')}:{DEFAULT_PORT}"
        urls.append(f"{'https' if tls else 'http'}://{address}")
    try:
        return parse_endpoints(urls)
    except InvalidAddress as error:
        text = mask_passwords(",".join(texts))
        raise InvalidAddress(
            f"{text!r} is not a list of agents",
            value=text,
            rule="an agent is host:port or host (port 8188), optionally with agent:// in front, or agents:// for TLS; "
            "separate several with commas",
            remedy="for example agent://node-1:8188,node-2:8188",
        ) from error


# --- Calls


class AgentTransport(Transport):
    """The channels to all agents.

    Agents may use other agents as their source. A call that an agent forwards is only tried once per agent, because the
    original caller repeats it.

    ``own_address``, ``tokens``: see `AgentStrategy`.
    """

    service, server = "the agents", "agent"
    remedy = "see `etcdmeta agent status`"

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        tls: ClientTls,
        own_address: Callable[[], str] | None = None,
        tokens: Sequence[str] = (),
    ) -> None:
        super().__init__({endpoint.target: endpoint for endpoint in endpoints}, tls)
        self._own_address = own_address
        proof = tuple(("authorization", f"Bearer {token}") for token in tokens)
        self._proofs = {endpoint.target: proof for endpoint in endpoints if endpoint.is_loopback}

    def make_stub(self, channel: Any) -> Any:
        return MetadataStub(channel)  # type: ignore[no-untyped-call]

    def metadata(self, method: str, endpoint: str) -> Metadata:  # noqa: ARG002 - the same for all methods
        """Has the tokens, and names the agents that have forwarded the call."""
        via = via_metadata(None if self._own_address is None else self._own_address())
        return *self._proofs.get(endpoint, ()), *via

    def to_exception(self, error: grpc.RpcError, endpoint: str, *, repeatable: bool) -> Exception:
        return call_error(error, endpoint, repeatable=repeatable)

    def preferred_endpoints(self) -> tuple[str, ...]:
        """The agents, best first.

        If this process forwards a call, the agents that forwarded it before are left out, because they would refuse it.
        If no other agent remains, all of them are returned, so that the refusal shows the circle.
        """
        best_first = super().preferred_endpoints()
        forwarded_call = current_forwarded_call()
        via = () if forwarded_call is None else forwarded_call.via
        return tuple(endpoint for endpoint in best_first if escape_address(endpoint) not in via) or best_first

    def may_repeat(self) -> bool:
        return current_forwarded_call() is None

    def start_call(self, endpoint: str, method: str, request: Any, deadline: float) -> Any:
        forwarded_call = current_forwarded_call()
        if forwarded_call is not None and forwarded_call.deadline is not None:
            deadline = min(deadline, forwarded_call.deadline)
        return super().start_call(endpoint, method, request, deadline)

    @uninterrupted
    def next_message(self, call: Any, endpoint: str, timeout: float) -> Any:
        """Returns the next message of a streaming call, or None at its end. Raises the same errors as `call`.

        ``timeout``: seconds for this message. gRPC only limits the time of the whole call, so a timer cancels the call
        if the message is late.
        """
        timer = threading.Timer(min(timeout, threading.TIMEOUT_MAX), call.cancel)
        timer.start()
        try:
            message = next(call, None)
        except grpc.RpcError as error:
            drop_traceback(error)
            raise self.record_failure(error, endpoint) from error
        finally:
            timer.cancel()
        self.record_answer(endpoint)
        return message
