"""Tracks which agents have forwarded a call, so that agents never forward it in a circle.

An agent that does not reach etcd forwards calls to another agent. It adds its own address to the gRPC metadata
``etcdmeta-via``, as HTTP proxies do with the header ``Via``.

While a thread works on a forwarded call, `current_forwarded_call` returns that call. Code that calls further agents
then tries each of them only once and observes the deadline of the original caller, because that caller repeats the
call.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

VIA_KEY = "etcdmeta-via"
"""Metadata key. The value is a list of addresses, separated by commas. An agent without an address sends it empty."""
MAX_HOPS = 2
"""Number of agents that may forward a call."""


@dataclass(frozen=True, slots=True)
class ForwardedCall:
    """A call that another process has sent to this agent."""

    via: tuple[str, ...]
    """Agents that have forwarded the call, first to last. Empty if it came directly from its client."""
    deadline: float | None
    """Monotonic seconds; None if the caller has set no deadline."""


_forwarded_call: ContextVar[ForwardedCall | None] = ContextVar("etcdmeta-forwarded-call", default=None)


def current_forwarded_call() -> ForwardedCall | None:
    """The call that this thread works on, or None if it works for its own process."""
    return _forwarded_call.get()


@contextmanager
def forwarding(call: ForwardedCall) -> Iterator[None]:
    """Marks this thread as working on ``call`` while the block runs."""
    token = _forwarded_call.set(call)
    try:
        yield
    finally:
        _forwarded_call.reset(token)


def read_via(metadata: Iterable[tuple[str, str | bytes]] | None) -> tuple[str, ...]:
    """Returns the agents that have forwarded a call, from its metadata.

    Stops reading after `MAX_HOPS` + 2 addresses, which is enough to refuse the call.
    """
    for key, value in metadata or ():
        if key == VIA_KEY and isinstance(value, str):
            return tuple(filter(None, (part.strip() for part in value.split(",", MAX_HOPS + 1))))
    return ()


def is_from_agent(metadata: Iterable[tuple[str, str | bytes]] | None) -> bool:
    return any(key == VIA_KEY for key, _ in metadata or ())


def via_metadata(own_address: str | None) -> tuple[tuple[str, str], ...]:
    """Returns the metadata for a call to another agent.

    ``own_address`` is None if this process is not an agent, and empty if it does not have an address yet.
    """
    call = current_forwarded_call()
    via = (*(() if call is None else call.via), *([escape_address(own_address)] if own_address else []))
    return ((VIA_KEY, ",".join(via)),) if via or own_address is not None else ()


def escape_address(address: str) -> str:
    """Replaces characters that gRPC metadata cannot contain."""
    return address.encode("ascii", "backslashreplace").decode("ascii")
