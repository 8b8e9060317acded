"""`NodeServer`: the endpoints at which other nodes write, read, query, compare and delete this node's rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from http import HTTPStatus

from aiohttp import web

from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire.encoding import END_OF_PAGES, KEEP_ALIVE, frame
from etcdmeta.dataplane.wire.port import (
    NodePort,
    answer_write,
    get_ticket,
    get_time_range,
    read_body,
    receive_write,
    stream_answer,
    stream_parts,
)
from etcdmeta.errors import EtcdMetaError, InvalidInput
from etcdmeta.node.data import row_arrow, row_json
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.queries import Question
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.stamps import Stamp
from etcdmeta.node.data.streams import OwnerPages
from etcdmeta.node.data.tombstones import decode_tombstones, encode_tombstones
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.owner.shards import Differences, GuardedShards, StampedRows
from etcdmeta.node.wire import encoding, file_encoding, questions
from etcdmeta.threads import run_in_thread

_STAMP = web.RequestKey("stamp", Stamp)


class NodeServer(NodePort[GuardedShards]):
    """A `NodePort` with the endpoints for rows."""

    def _list_node_routes(self) -> list[web.RouteDef]:
        return [
            web.post(encoding.WRITE_PATH, self._write),
            web.get(encoding.GREATEST_PATH, self._tell_greatest_version, allow_head=False),
            web.get(encoding.READ_PATH, self._read, allow_head=False),
            web.post(encoding.SELECT_PATH, self._select),
            web.post(encoding.QUERY_PATH, self._query),
            web.post(encoding.LIST_SERIES_PATH, partial(self._query, is_listing=True)),
            web.get(encoding.EXPORT_PATH, self._export, allow_head=False),
            web.post(encoding.READ_DIFFERENCES_PATH, self._read_differences),
            web.post(encoding.EXPORT_DIFFERENCES_PATH, self._export_differences),
            web.get(encoding.EXPORT_DIGESTS_PATH, self._export_digests, allow_head=False),
            web.post(encoding.EXPORT_FILES_PATH, self._export_files),
            web.post(encoding.CHECK_FILES_PATH, self._check_files),
            web.get(encoding.INVENTORY_PATH, self._take_inventory, allow_head=False),
            web.post(encoding.EXTENT_PATH, self._measure_extent),
            web.post(encoding.ADD_TOMBSTONES_PATH, self._add_tombstones),
            web.get(encoding.LIST_TOMBSTONES_PATH, self._list_tombstones, allow_head=False),
            web.get(encoding.ERASURE_PATH, self._await_erasure, allow_head=False),
        ]

    async def _announce_abilities(self, request: web.Request, response: web.StreamResponse) -> None:
        if not self._is_for_nodes(request):
            return
        response.headers[encoding.DELETIONS_HEADER] = "1"
        response.headers[encoding.WINDOWS_HEADER] = "1"
        response.headers[encoding.FILES_HEADER] = "1"
        await super()._announce_abilities(request, response)
        has_columns = False
        if self._shards is not None:
            with suppress(InvalidInput):  # the answer says that the ticket is invalid
                ticket = get_ticket(request)
                has_columns = self._shards.has_columns(ticket)
                if _STAMP in request and (answer := self._shards.versions.answer_write(ticket, request[_STAMP])):
                    response.headers[encoding.GREATEST_HEADER] = encoding.encode_greatest(answer)
        response.headers[encoding.KEEPS_HEADER] = encoding.KEEPS_COLUMNS if has_columns else encoding.KEEPS_ROWS

    async def _write(self, request: web.Request) -> web.StreamResponse:
        if (stamp := encoding.decode_stamp(request.headers)) is not None:
            request[_STAMP] = stamp
        decode = row_arrow.decode_batch if request.content_type == encoding.COLUMNS_TYPE else row_json.decode_rows
        writes = (await self._wait_for_shards()).writes
        return await receive_write(request, writes, lambda body: StampedRows(decode(body), stamp))

    async def _tell_greatest_version(self, request: web.Request) -> web.StreamResponse:
        stamp = encoding.decode_stamp(request.headers)
        shards = await self._wait_for_shards()
        answer = await shards.versions.answer_question(get_ticket(request), _get_ticket_use(request), stamp)
        headers = {encoding.GREATEST_HEADER: encoding.encode_greatest(answer)}
        return web.Response(status=HTTPStatus.NO_CONTENT, headers=headers)

    async def _read(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        return await _stream(request, shards.read(get_ticket(request), *get_time_range(request)))

    async def _select(self, request: web.Request) -> web.StreamResponse:
        selection = await _read_selection(request)
        shards = await self._wait_for_shards()
        return await _stream(request, shards.read(get_ticket(request), *get_time_range(request), selection))

    async def _query(self, request: web.Request, *, is_listing: bool = False) -> web.StreamResponse:
        body = questions.decode_query(await read_body(request))
        question = Question(body.request, *get_time_range(request), await run_in_thread(body.to_selection), is_listing)
        shards = await self._wait_for_shards()
        answering = shards.query(get_ticket(request), question)
        return await stream_answer(request, answering, questions.encode_answer, body.timeout)

    async def _export(self, request: web.Request) -> web.StreamResponse:
        shards = await self._prepare_export(request)
        return await _stream(request, shards.export(get_ticket(request), *get_time_range(request)))

    async def _read_differences(self, request: web.Request) -> web.StreamResponse:
        ticket, comparison = get_ticket(request), encoding.decode_comparison(await read_body(request))
        shards = await self._wait_for_shards()
        async with shards.read_differences(ticket, comparison) as differences:
            return await _stream_differences(request, differences)

    async def _export_differences(self, request: web.Request) -> web.StreamResponse:
        ticket, comparison = get_ticket(request), encoding.decode_comparison(await read_body(request))
        shards = await self._prepare_export(request)
        async with shards.export_differences(ticket, comparison) as differences:
            return await _stream_differences(request, differences)

    async def _export_digests(self, request: web.Request) -> web.StreamResponse:
        shards = await self._prepare_export(request)
        digests = await shards.export_digests(get_ticket(request))
        return web.Response(body=frame(encoding.encode_digests(digests)))

    async def _export_files(self, request: web.Request) -> web.StreamResponse:
        body = await read_body(request, encoding.MAX_FILES_REQUEST_BYTES)
        wanted = await run_in_thread(file_encoding.decode_file_request, body)
        shards = await self._prepare_export(request)
        parts = shards.files.export(get_ticket(request), wanted)
        return await stream_parts(request, parts, file_encoding.encode_exported)

    async def _check_files(self, request: web.Request) -> web.StreamResponse:
        wanted = file_encoding.decode_check_request(await read_body(request, encoding.MAX_FILES_REQUEST_BYTES))
        shards = await self._wait_for_shards()
        parts = shards.files.check(get_ticket(request), wanted)
        return await stream_parts(request, parts, file_encoding.encode_checked)

    async def _prepare_export(self, request: web.Request) -> GuardedShards:
        shards = await self._wait_for_shards()
        if encoding.HAS_TOMBSTONES not in request.query:
            await shards.deletions.require_no_tombstones(get_ticket(request))
        return shards

    # --- Deletions

    async def _take_inventory(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        inventory = await shards.deletions.take_inventory(get_ticket(request))
        return web.json_response(text=inventory.model_dump_json())

    async def _measure_extent(self, request: web.Request) -> web.StreamResponse:
        selection = await _read_selection(request)
        shards = await self._wait_for_shards()
        answering = shards.measure_extent(get_ticket(request), *get_time_range(request), selection)
        return await stream_answer(request, answering, questions.encode_answer)

    async def _add_tombstones(self, request: web.Request) -> web.StreamResponse:
        stamp = encoding.decode_stamp(request.headers) or Stamp(0)
        tombstones = await run_in_thread(decode_tombstones, await read_body(request))
        shards = await self._wait_for_shards()
        more_follow = encoding.MORE_FOLLOW in request.query
        reports = shards.store_tombstones(get_ticket(request), tombstones, stamp.greatest, more_follow=more_follow)
        async with aclosing(reports):
            return await answer_write(request, reports)

    async def _list_tombstones(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        tombstones, awaited = await shards.deletions.list_with_gaps(get_ticket(request), _get_ticket_use(request))
        headers = {encoding.AWAITED_HEADER: ",".join(map(str, sorted(awaited)))} if awaited else None
        return web.Response(body=frame(encode_tombstones(tombstones)), headers=headers)

    async def _await_erasure(self, request: web.Request) -> web.StreamResponse:
        shards = await self._wait_for_shards()
        answering = shards.deletions.await_erasure(get_ticket(request))
        return await stream_answer(request, answering, questions.encode_answer)


async def _read_selection(request: web.Request) -> Selection:
    """Decodes the body in a thread, because many thousands of values take long to check."""
    return await run_in_thread(questions.decode_selection, await read_body(request))


async def _stream_differences(request: web.Request, differences: Differences) -> web.StreamResponse:
    ranges = frame(encoding.encode_ranges(differences.ranges))
    return await _stream(request, differences.pages, row_json.encode_checked_rows, ranges)


async def _stream(
    request: web.Request,
    pages: OwnerPages,
    encode_json: Callable[[Batch], bytes] = row_json.encode_rows,
    beginning: bytes = b"",
) -> web.StreamResponse:
    as_columns = encoding.COLUMNS_TYPE in request.headers.get("Accept", "")
    response = web.StreamResponse(headers={"Content-Type": encoding.COLUMNS_TYPE} if as_columns else None)

    def encode(page: Batch | Working) -> Iterable[bytes]:
        if page is WORKING:
            return [KEEP_ALIVE]
        return [row_arrow.encode_batch(page)] if as_columns else map(encode_json, PageBudget.AS_ROWS.split(page))

    async with aclosing(pages):
        page = await anext(pages, None)  # before the status, so that a refusal can still be reported
        # After a later error the stream lacks its end, and the receiver turns to another owner. The storage's errors
        # are in the log already.
        with suppress(ConnectionError, EtcdMetaError):
            await response.prepare(request)
            if beginning:
                await response.write(beginning)
            while page is not None:
                for content in encode(page):
                    await response.write(frame(content))
                page = await anext(pages, None)
            await response.write(END_OF_PAGES)
    return response


def _get_ticket_use(request: web.Request) -> TicketUse:
    text = request.query.get("use", "")
    try:
        return TicketUse(text)
    except ValueError:
        rule = f"it is one of {', '.join(TicketUse)}"
        raise InvalidInput(f"invalid use {text!r}", value=text, rule=rule, remedy="see `etcdmeta help wire`") from None
