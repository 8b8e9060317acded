"""`AgentWatchStream`: one watch on one agent."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any

from etcdmeta.consensus.agent.messages import WatchDecoder, agent_header
from etcdmeta.consensus.transport import GrpcWatchStream, Transport
from etcdmeta.records.transaction import WatchResponse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.records.transaction import RawWatchResponse
    from etcdmeta.rpc.pb import agent_pb2 as pb


class AgentWatchStream(GrpcWatchStream):
    """Yields `AgentWatchResponse`.

    If the agent does not have the history from the requested revision on, the last response reports a compaction, as
    etcd would, and the follower lists all records again. An agent sends a message every second.
    """

    def __init__(self, transport: Transport, endpoint: str, request: pb.WatchRequest, *, for_agent: bool) -> None:
        super().__init__(transport, endpoint)
        self._request = request
        self._for_agent = for_agent

    def _responses(self) -> Iterator[RawWatchResponse]:
        decoder = WatchDecoder(self._request.revision, for_agent=self._for_agent)
        with closing(self._messages()) as messages:
            for message in messages:
                if message.lagged:
                    oldest = max(1, message.revision)
                    yield WatchResponse(agent_header(oldest), canceled=True, compact_revision=oldest)
                    return
                yield from decoder.decode(message)

    def _open(self, stub: Any) -> Any:
        return stub.Watch(self._request, metadata=self._transport.metadata("Watch", self.endpoint))
