"""`EtcdWatchStream`: one watch on one etcd member.

The client library etcd3 sends all watches over one stream. There, a refused watch can take over the id of another one,
and a lost connection ends all watches for good.

gRPC's experimental ``SingleThreadedUnaryStream`` would need 25 to 45 % less CPU per event. It is not used, because in a
test with hundreds of refused streams one reader never got the error, and cancelling did not wake it.
"""

from __future__ import annotations

import math
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any

from etcdmeta.consensus.etcd import errors
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.consensus.etcd.transport import TOKEN_RENEWALS
from etcdmeta.consensus.transport import GrpcWatchStream
from etcdmeta.errors import PermissionDenied, Unauthenticated, Unavailable

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from etcdmeta.consensus.etcd.transport import EtcdTransport
    from etcdmeta.records.transaction import RawWatchResponse


SIGN_IN_TIMEOUT = 5.0
"""Seconds for signing in before the watch is opened."""


class EtcdWatchStream(GrpcWatchStream):
    """Yields etcd's responses unchanged.

    If the start revision is compacted, the response that reports it is the last one. All other errors are raised.
    """

    def __init__(self, transport: EtcdTransport, endpoint: str, request: Any) -> None:
        super().__init__(transport, endpoint)
        self._etcd = transport
        self._request = rpc.WatchRequest(create_request=request)

    def _responses(self) -> Iterator[RawWatchResponse]:
        self._etcd.check_etcd(self.endpoint, math.inf)
        with closing(self._responses_with_token()) as responses:
            with self._etcd.watchdog.observing(self.endpoint):  # after the first response, silence is normal
                first = next(responses, None)
            if first is not None:
                yield first
                yield from responses

    def _responses_with_token(self) -> Generator[RawWatchResponse, None, None]:
        token = self._etcd.tokens.get(self.endpoint, time.monotonic() + SIGN_IN_TIMEOUT)
        began = False
        for _ in range(TOKEN_RENEWALS):
            try:
                for response in self._stream():
                    began = True
                    yield response
            except (Unauthenticated, PermissionDenied):
                # Until etcd 3.5, an expired token is reported as "permission denied" in the first response.
                # Without a token, authentication may have been turned on since the sign-in.
                if began or not self._etcd.has_user:
                    raise
            else:
                return
            token = self._etcd.tokens.get(self.endpoint, time.monotonic() + SIGN_IN_TIMEOUT, refused=token)
        yield from self._stream()

    def _stream(self) -> Iterator[RawWatchResponse]:
        is_answering = False
        try:
            with closing(self._messages()) as messages:
                for response in messages:
                    is_answering = True
                    self._etcd.check_etcd(self.endpoint, math.inf, response.header.cluster_id)
                    if response.canceled and not response.compact_revision:
                        raise errors.cancelled_watch_error(response.cancel_reason, self.endpoint)
                    yield response
                    if response.canceled:
                        return
        except Unavailable:
            is_answering = False
            raise
        finally:
            # The watchdog gives up only a member that is silent without a token, too. A check would cost time.
            if not is_answering and not self._is_given_up:
                self._etcd.tokens.doubt(self._etcd.tokens.token, self._etcd.endpoints)

    def _open(self, stub: Any) -> Any:
        return stub.watch(self._request, metadata=self._transport.metadata("watch", self.endpoint))
