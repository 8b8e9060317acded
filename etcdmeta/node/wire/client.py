"""`NodeClient`: the requests for the rows of other nodes, and what the answers show of their releases."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from http import HTTPStatus

from aiohttp import (
    ClientResponse,
)

from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.wire.client import OnProgress, PeerClient, read_error, receive_stream
from etcdmeta.dataplane.wire.encoding import REASON_HEADER
from etcdmeta.errors import ShardUnavailable
from etcdmeta.node.data.streams import Answering
from etcdmeta.node.owner.deletions import TombstonesFirst
from etcdmeta.node.wire import encoding, questions
from etcdmeta.node.wire.abilities import Abilities, KnownPeers
from etcdmeta.replication import Destination

JSON_TYPE = "application/json"
_UNKNOWN_PATH = (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)
_SELECTING_PATHS = (encoding.SELECT_PATH, encoding.QUERY_PATH, encoding.LIST_SERIES_PATH)
_REPLACEABLE_PATHS = (
    encoding.SELECT_PATH,
    encoding.LIST_SERIES_PATH,
    encoding.EXPORT_DIGESTS_PATH,
    *encoding.FILES_PATHS,
)
"""Without one of these, a node gets the same result in a slower way."""
_WRITING_PATHS = (encoding.WRITE_PATH, encoding.ADD_TOMBSTONES_PATH)
_COMPARING_PATHS = (encoding.READ_DIFFERENCES_PATH, encoding.EXPORT_DIFFERENCES_PATH)


class CannotCompare(Exception):
    """The other node does not know digests. It is of an older release, or in another language."""


class PathUnknown(Exception):
    """The other node does not know selections, queries, saved digests or whole files."""


class ColumnsUnknown(Exception):
    """A node that took columns may have gone back to an older release."""


class DeletionsUnknown(ShardUnavailable):
    """The other node does not know deletions. For a router, that is a reason to mark it."""


class NodeClient(PeerClient):
    """Sends the requests for rows, and notes in ``known`` what their answers show."""

    def __init__(self, certificates: ServerCertificates | None, known: KnownPeers) -> None:
        super().__init__(certificates)
        self.known = known

    def ask(self, owner: Destination, path: str, query: str = "", body: bytes | None = None) -> Answering:
        """Sends a request to a path that answers as a query does."""
        request = self.request("GET" if body is None else "POST", owner, path, query=query, body=body)
        return receive_stream(owner, request, questions.receive_answer)

    def request(
        self,
        method: str,
        to: Destination,
        path: str,
        *,
        query: str = "",
        body: bytes | None = None,
        body_type: str = JSON_TYPE,
        on_progress: OnProgress | None = None,
    ) -> AbstractAsyncContextManager[ClientResponse]:
        """`PeerClient.send`, with the errors of this module for a node that does not know the request."""
        headers = {"Accept": f"{encoding.COLUMNS_TYPE}, */*"}
        if body is not None:
            headers["Content-Type"] = body_type
        peer = self.known[to.node_id]
        is_comparison = path in _COMPARING_PATHS
        # Older nodes refuse an unknown path in many ways, or hang up. From a newer one that is a fault, and a copy
        # without digests would lose the checksums of its rows.
        may_not_know_path = is_comparison and not peer.knows_digests()

        async def check_answer(response: ClientResponse) -> None:
            peer.note_answer(response.headers)
            _require_abilities(to, peer, path, body_type, response.status)
            if response.headers.get(REASON_HEADER) == TombstonesFirst.reason:
                raise TombstonesFirst((await read_error(to, response)).message)
            if is_comparison and _cannot_compare(response, may_not_know_path=may_not_know_path):
                raise CannotCompare

        def on_hang_up() -> None:
            if may_not_know_path:
                raise CannotCompare
            if path in encoding.FILES_PATHS and peer.knows_files:
                peer.knows_files = False  # Rows take far longer, so only a second hang-up counts as an older release.
            elif path in _REPLACEABLE_PATHS:
                raise PathUnknown
            if body_type == encoding.COLUMNS_TYPE:
                raise ColumnsUnknown

        return self.send(
            method,
            to,
            path,
            query=query,
            body=body,
            headers=headers,
            is_write=path in _WRITING_PATHS,
            on_progress=on_progress,
            check_answer=check_answer,
            on_hang_up=on_hang_up,
        )


def _require_abilities(to: Destination, peer: Abilities, path: str, body_type: str, status: int) -> None:
    """Raises an error if the node that has just answered does not know the request.

    At an older node, the author's routes get a request for an unknown path, and may answer it in any way.
    """
    if body_type == encoding.COLUMNS_TYPE and not peer.knows_columns:
        raise ColumnsUnknown
    if path in _SELECTING_PATHS and (not peer.knows_columns or status in _UNKNOWN_PATH):
        raise PathUnknown
    if path == encoding.EXPORT_DIGESTS_PATH and not peer.knows_windows:
        raise PathUnknown
    if path in encoding.FILES_PATHS and not peer.knows_files:
        raise PathUnknown
    if path in encoding.DELETION_PATHS and not peer.knows_deletions:
        raise DeletionsUnknown(f"{to.host} does not know deletions; upgrade it")


def _cannot_compare(response: ClientResponse, *, may_not_know_path: bool) -> bool:
    """Returns whether the answer to a comparison shows that the node does not know digests."""
    if response.status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT):
        return False
    is_refusal_of_gate = response.status == HTTPStatus.SERVICE_UNAVAILABLE and bool(response.headers.get(REASON_HEADER))
    return response.status in _UNKNOWN_PATH or (may_not_know_path and not is_refusal_of_gate)
