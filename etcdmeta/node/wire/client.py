"""`NodeClient`, and what other nodes can do. One in another language may lack the optional parts of the wire."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus

from aiohttp import ClientResponse

from etcdmeta import clock
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.wire.client import PeerClient, SentRequest, read_error, receive_stream
from etcdmeta.dataplane.wire.encoding import REASON_HEADER
from etcdmeta.errors import ShardUnavailable
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.streams import Answering
from etcdmeta.node.owner.deletions import TombstonesFirst
from etcdmeta.node.wire import encoding, questions
from etcdmeta.replication import Destination

_UNKNOWN_PATH = (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)
_SELECTING_PATHS = (encoding.SELECT_PATH, encoding.QUERY_PATH, encoding.LIST_SERIES_PATH)
_COMPARING_PATHS = (encoding.READ_DIFFERENCES_PATH, encoding.EXPORT_DIFFERENCES_PATH)
_ROW_OWNER_MEMORY_SECONDS = 60.0


class CannotCompare(Exception):
    """The other node does not know digests."""


class PathUnknown(Exception):
    """The other node does not know selections, queries, saved digests, whole files or greatest versions."""


class ColumnsUnknown(Exception):
    """A write of columns has got no answer that shows that the node knows them. The rows must be sent in JSON."""


class DeletionsUnknown(ShardUnavailable):
    """The other node does not know deletions. For a router, that is a reason to mark it."""


@dataclass(slots=True)
class Abilities:
    """What one node can do, as far as its latest answer shows that."""

    knows_columns: bool = False
    """It takes rows as columns, and knows selections and queries."""
    knows_deletions: bool = False
    knows_windows: bool = False
    """It lists its saved digests, and compares without sending rows."""
    knows_files: bool = False

    def note_answer(self, headers: Mapping[str, str]) -> None:
        """Takes over what an answer says."""
        self.knows_columns = encoding.KEEPS_HEADER in headers
        self.knows_deletions = encoding.DELETIONS_HEADER in headers
        self.knows_windows = encoding.WINDOWS_HEADER in headers
        self.knows_files = encoding.FILES_HEADER in headers


class KnownPeers:
    """Has the `Abilities` of each node, by its id."""

    def __init__(self, own_id: int) -> None:
        self._abilities = defaultdict(Abilities, {own_id: Abilities(knows_columns=True, knows_deletions=True)})
        self._rows_met_at: float | None = None
        """When an owner that keeps rows last answered a write. None before any owner has answered one."""

    def __getitem__(self, node_id: int) -> Abilities:
        return self._abilities[node_id]

    def note_write(self, *, has_columns: bool) -> None:
        """Remembers in which form an owner has said that it keeps the shard of a write."""
        if not has_columns:
            self._rows_met_at = clock.monotonic()
        elif self._rows_met_at is None:
            self._rows_met_at = -math.inf

    def choose_write_budget(self) -> PageBudget:
        """Returns the size of the next batch. An owner that keeps rows would seem silent during one of columns."""
        if self._rows_met_at is None or clock.monotonic() - self._rows_met_at < _ROW_OWNER_MEMORY_SECONDS:
            return PageBudget.AS_ROWS
        return PageBudget.AS_COLUMNS


class NodeClient(PeerClient):
    """Sends the requests for rows, and notes in ``known`` what their answers show."""

    ACCEPT = f"{encoding.COLUMNS_TYPE}, */*"
    WRITING_PATHS = (encoding.WRITE_PATH, encoding.ADD_TOMBSTONES_PATH)

    def __init__(self, certificates: ServerCertificates | None, known: KnownPeers, token: str = "") -> None:
        super().__init__(certificates, token)
        self.known = known

    def ask(self, owner: Destination, path: str, query: str = "", body: bytes | None = None) -> Answering:
        """Sends a request to a path that answers as a query does."""
        request = self.request("GET" if body is None else "POST", owner, path, query=query, body=body)
        return receive_stream(owner, request, questions.receive_answer)

    async def _check_answer(self, sent: SentRequest, response: ClientResponse) -> None:
        peer, status = self.known[sent.to.node_id], response.status
        peer.note_answer(response.headers)
        _require_abilities(sent, peer, status)
        is_success = status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT)
        if not is_success and response.headers.get(REASON_HEADER) == TombstonesFirst.reason:
            raise TombstonesFirst((await read_error(sent.to, response)).message)

    def _explain_hang_up(self, sent: SentRequest) -> None:
        """The specification of the wire has these two exceptions. Any other hang-up is a failure."""
        if sent.path == encoding.EXPORT_DIGESTS_PATH:
            raise PathUnknown
        if sent.body_type == encoding.COLUMNS_TYPE:
            raise ColumnsUnknown


def _require_abilities(sent: SentRequest, peer: Abilities, status: int) -> None:
    """Raises an error if the node that has just answered does not know the request."""
    path = sent.path
    if sent.body_type == encoding.COLUMNS_TYPE and not peer.knows_columns:
        raise ColumnsUnknown
    if path in _COMPARING_PATHS and status in _UNKNOWN_PATH:
        raise CannotCompare
    if path in _SELECTING_PATHS and (not peer.knows_columns or status in _UNKNOWN_PATH):
        raise PathUnknown
    if path == encoding.GREATEST_PATH and status in _UNKNOWN_PATH:
        raise PathUnknown
    if path == encoding.EXPORT_DIGESTS_PATH and not peer.knows_windows:
        raise PathUnknown
    if path in encoding.FILES_PATHS and not peer.knows_files:
        raise PathUnknown
    if path in encoding.DELETION_PATHS and not peer.knows_deletions:
        raise DeletionsUnknown(f"{sent.to.host} does not know deletions")
