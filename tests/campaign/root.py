"""Plain gRPC channels to etcd, as its user root if the round has authentication."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import grpc

from etcdmeta.consensus.etcd.messages import rpc

if TYPE_CHECKING:
    from collections.abc import Iterator

USER, PASSWORD = "root", "campaign"


class _Token(grpc.UnaryUnaryClientInterceptor, grpc.StreamStreamClientInterceptor):
    def __init__(self, token: str) -> None:
        self._token = token

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        return continuation(details._replace(metadata=[("token", self._token)]), request)

    intercept_stream_stream = intercept_unary_unary


@contextmanager
def root_channel(endpoint: str) -> Iterator[Any]:
    """Raises `grpc.RpcError`."""
    with grpc.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)]) as channel:
        request, interceptors = rpc.AuthenticateRequest(name=USER, password=PASSWORD), []
        try:
            interceptors.append(_Token(rpc.AuthStub(channel).Authenticate(request, timeout=10).token))
        except grpc.RpcError as error:
            if "authentication is not enabled" not in error.details():
                raise
        yield grpc.intercept_channel(channel, *interceptors)
