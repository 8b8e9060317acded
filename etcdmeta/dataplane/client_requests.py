"""`ClientRequest`: lets a failed request count once, although its error passes the node's calls, a route and the port.

One request at the port can also make several calls that fail, as a restore or a list of deletions does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

_MARK = "_etcdmeta_is_counted"


@dataclass(slots=True)
class ClientRequest:
    """What has been recorded about the failure of one request."""

    is_counted: bool = False
    is_logged: bool = False
    has_ended: bool = False


_at_port: ContextVar[ClientRequest | None] = ContextVar("client request", default=None)


@contextmanager
def answering_client() -> Iterator[None]:
    """Makes all calls of the node in this block, and in the tasks that it starts, part of one request."""
    request = ClientRequest()
    token = _at_port.set(request)
    try:
        yield
    finally:
        request.has_ended = True
        _at_port.reset(token)


def has_request_failed() -> bool:
    """Whether a failure of the current request at the port has been counted."""
    request = _at_port.get()
    return request is not None and request.is_counted


def find_request_of_call(error: BaseException) -> ClientRequest:
    """Returns the request to which a failed call of the node belongs. Without one at the port, the call is its own."""
    request = _at_port.get()
    # A task can outlive the request that has started it. Then only its cancellation still belongs to that request.
    if request is not None and (not request.has_ended or isinstance(error, asyncio.CancelledError)):
        return request
    # A route may make the call in a thread without its context. The mark is on the error, because Python's own errors
    # allow no weak references.
    vars(error)[_MARK] = True
    return ClientRequest()


def find_request_of_route(error: BaseException) -> ClientRequest:
    """Like `find_request_of_call`, for an error in a route, which may come from such a call."""
    is_recorded = _take_mark(error)
    request = find_request_of_call(error)
    if is_recorded:
        request.is_counted = request.is_logged = True
    return request


def _take_mark(error: BaseException | None) -> bool:
    """Removes the mark, because a store can raise one error to many callers.

    A route may have replaced the marked error by one with better advice.
    """
    if error is None:
        return False
    return vars(error).pop(_MARK, False) or _take_mark(error.__context__)
