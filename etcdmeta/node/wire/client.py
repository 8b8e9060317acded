"""`NodeClient`, and what other nodes can do. They may run an older release, or be written in another language."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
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
_REPLACEABLE_PATHS = (
    encoding.SELECT_PATH,
    encoding.LIST_SERIES_PATH,
    encoding.EXPORT_DIGESTS_PATH,
    *encoding.FILES_PATHS,
)
"""Without one of these, a node gets the same result in a slower way."""
_COMPARING_PATHS = (encoding.READ_DIFFERENCES_PATH, encoding.EXPORT_DIFFERENCES_PATH)
_ROW_OWNER_MEMORY_SECONDS = 60.0


class CannotCompare(Exception):
    """The other node does not know digests. It is of an older release, or in another language."""


class PathUnknown(Exception):
    """The other node does not know selections, queries, saved digests or whole files."""


class ColumnsUnknown(Exception):
    """A node that took columns may have gone back to an older release."""


class DeletionsUnknown(ShardUnavailable):
    """The other node does not know deletions. For a router, that is a reason to mark it."""


@dataclass(slots=True)
class Abilities:
    """What one node can do, as far as its latest answer and its record in the metadata show that."""

    knows_digests: Callable[[], bool]
    """Looks up whether it has recorded that it takes part in verification. A node without that may know them, too."""
    knows_columns: bool = False
    """It takes rows as columns, and knows selections and queries."""
    knows_deletions: bool = False
    knows_windows: bool = False
    """It lists its saved digests, and compares without sending rows."""
    knows_files: bool = False

    def note_answer(self, headers: Mapping[str, str]) -> None:
        """Takes over what an answer says. A node loses abilities when it goes back to an older release."""
        self.knows_columns = encoding.KEEPS_HEADER in headers
        self.knows_deletions = encoding.DELETIONS_HEADER in headers
        self.knows_windows = encoding.WINDOWS_HEADER in headers
        self.knows_files = encoding.FILES_HEADER in headers


class KnownPeers:
    """Has the `Abilities` of each node, by its id. ``can_share`` looks up `Abilities.knows_digests`."""

    def __init__(self, own_id: int, can_share: Callable[[int], bool]) -> None:
        self._can_share = can_share
        self._abilities = {own_id: Abilities(lambda: True, knows_columns=True, knows_deletions=True)}
        self._rows_met_at: float | None = None
        """When an owner that keeps rows last answered a write. None before any owner has answered one."""

    def __getitem__(self, node_id: int) -> Abilities:
        if node_id not in self._abilities:
            self._abilities[node_id] = Abilities(partial(self._can_share, node_id))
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

    def __init__(self, certificates: ServerCertificates | None, known: KnownPeers) -> None:
        super().__init__(certificates)
        self.known = known

    def ask(self, owner: Destination, path: str, query: str = "", body: bytes | None = None) -> Answering:
        """Sends a request to a path that answers as a query does."""
        request = self.request("GET" if body is None else "POST", owner, path, query=query, body=body)
        return receive_stream(owner, request, questions.receive_answer)

    def _may_lack_path(self, to: Destination, path: str) -> bool:
        # Older nodes refuse an unknown path in many ways, or hang up. From a newer one that is a fault, and a copy
        # without digests would lose the checksums of its rows.
        return path in _COMPARING_PATHS and not self.known[to.node_id].knows_digests()

    async def _check_answer(self, sent: SentRequest, response: ClientResponse) -> None:
        peer, status, reason = self.known[sent.to.node_id], response.status, response.headers.get(REASON_HEADER)
        peer.note_answer(response.headers)
        _require_abilities(sent.to, peer, sent.path, sent.body_type, status)
        if status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT):
            return
        if reason == TombstonesFirst.reason:
            raise TombstonesFirst((await read_error(sent.to, response)).message)
        is_refusal_of_gate = status == HTTPStatus.SERVICE_UNAVAILABLE and bool(reason)
        is_unknown_path = sent.path in _COMPARING_PATHS and status in _UNKNOWN_PATH
        if is_unknown_path or (sent.may_lack_path and not is_refusal_of_gate):
            raise CannotCompare

    def _explain_hang_up(self, sent: SentRequest) -> None:
        peer = self.known[sent.to.node_id]
        if sent.may_lack_path:
            raise CannotCompare
        if sent.path in encoding.FILES_PATHS and peer.knows_files:
            peer.knows_files = False  # Rows take far longer, so only a second hang-up counts as an older release.
        elif sent.path in _REPLACEABLE_PATHS:
            raise PathUnknown
        if sent.body_type == encoding.COLUMNS_TYPE:
            raise ColumnsUnknown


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
