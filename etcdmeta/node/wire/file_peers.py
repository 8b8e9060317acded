"""`FilePeers`: the part of `Peers` that sends the requests for whole files."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire.encoding import KEEP_ALIVE, raise_if_failure, receive_page
from etcdmeta.dataplane.wire.read_ahead import ReadAhead
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.bounded_json import is_within_limits
from etcdmeta.node.data.file_choice import FileRequest
from etcdmeta.node.owner.whole_files import CheckedWindows, ExportedFiles
from etcdmeta.node.storage.window_check import CheckRequest
from etcdmeta.node.wire import encoding, file_encoding
from etcdmeta.node.wire.client import NodeClient, PathUnknown
from etcdmeta.replication import Destination
from etcdmeta.threads import run_in_thread

_Part = TypeVar("_Part")


class FilePeers:
    """Asks other nodes. The streams raise what `remote_error` returns, and are empty if a node knows no whole files."""

    def __init__(self, client: NodeClient) -> None:
        self._client = client

    def export(self, source: Destination, request: FileRequest, *, has_tombstones: bool) -> ExportedFiles:
        """Without ``has_tombstones``, it may raise `TombstonesFirst`. Before an error, the last file may be cut."""
        query = encoding.HAS_TOMBSTONES_QUERY if has_tombstones else ""
        encode = partial(file_encoding.encode_file_request, request)
        decode = partial(file_encoding.decode_exported, request=request)
        decode_cut = partial(file_encoding.decode_cut_file, request=request)
        return self._ask(source, encoding.EXPORT_FILES_PATH, encode, decode, query, decode_cut)

    def check(self, owner: Destination, request: CheckRequest) -> CheckedWindows:
        encode = partial(file_encoding.encode_check_request, request)
        return self._ask(owner, encoding.CHECK_FILES_PATH, encode, file_encoding.decode_checked)

    async def _ask(
        self,
        to: Destination,
        path: str,
        encode: Callable[[], bytes],
        decode: Callable[[bytes], _Part],
        query: str = "",
        decode_cut: Callable[[bytes], _Part] | None = None,
    ) -> AsyncGenerator[_Part | Working, None]:
        body = await run_in_thread(encode)
        if not is_within_limits(body):  # The shard has too many files to list them, so its rows travel instead.
            return
        with suppress(PathUnknown):  # It comes only before the answer's first page.
            async with (
                self._client.request("POST", to, path, query=query, body=body) as response,
                ReadAhead(response.content) as stream,
            ):
                try:
                    while page := await receive_page(stream):
                        yield _decode_page(to, page, decode)
                except Exception:
                    if decode_cut is not None and stream.rest:
                        with suppress(ValueError):  # Too little has arrived to be of use.
                            yield decode_cut(stream.rest)
                    raise


def _decode_page(sender: Destination, page: bytes, decode: Callable[[bytes], _Part]) -> _Part | Working:
    try:
        raise_if_failure(page)
        return WORKING if page == KEEP_ALIVE else decode(page)
    except ValueError:
        raise ShardUnavailable(f"a page from {sender.host} has arrived damaged") from None
