"""`ClusterQuery`: gets one answer for each part of a query, and joins the answers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial

import pyarrow as pa

from etcdmeta.dataplane.asking.parallel import map_in_parallel
from etcdmeta.dataplane.query_limits import check_answer_size, check_request, run_with_deadline
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import InvalidQuery, QueriesUnsupported
from etcdmeta.node.asking.query_parts import divide
from etcdmeta.node.asking.reading import Part, RowReader, WantedRows
from etcdmeta.node.data.batches import key_at, last_key
from etcdmeta.node.data.queries import EDGES, Edge, Question
from etcdmeta.node.storage.answer_memory import report_memory, run_with_room
from etcdmeta.node.storage.query_calls import QueryCalls
from etcdmeta.node.wire.peers import Peers


class ClusterQuery:
    """One call of `DatabaseNode.query`. It runs on the node's event loop."""

    def __init__(
        self,
        reader: RowReader,
        peers: Peers,
        own_storage: QueryCalls,
        wanted: WantedRows,
        request: bytes,
        edge: Edge | None,
    ) -> None:
        check_request(request, "name the series in the selection, or split the query")
        _check_edge(edge)
        self._reader = reader
        self._peers = peers
        self._own_storage = own_storage
        self._wanted = wanted
        self._request = request
        self._edge = edge
        self._answer_bytes = 0

    async def run(self, timeout: float) -> pa.Table:
        return await run_query(partial(self._ask_all, timeout), timeout)

    async def _ask_all(self, timeout: float) -> pa.Table:
        self._answer_bytes = 0
        answers: list[pa.Table] = []
        for step in await self._find_steps():
            # Without any shard, the node's own storage answers for no rows. So the result still has its columns.
            parts = await divide(step, self._trim) or [step._replace(shards=[])]
            answers = await map_in_parallel(partial(self._collect_answer, timeout=timeout), parts)
            if any(map(_has_value, answers)):
                break
        return _join_answers(answers)

    async def _find_steps(self) -> Iterable[Part]:
        if self._edge is None:
            return [await self._reader.find_whole(self._wanted)]
        return await self._reader.find_from_edge(self._wanted, self._edge)

    async def _trim(self, part: Part) -> Part | None:
        trimmed = None
        async with aclosing(self._reader.read(self._wanted, part)) as pages:
            async for page in pages:
                start = key_at(page, 0).time if trimmed is None else trimmed.start
                trimmed = Part(part.shards, start, last_key(page).time + 1)
        return trimmed

    async def _collect_answer(self, part: Part, timeout: float) -> pa.Table:
        answer = await self._ask(part, timeout)
        self._answer_bytes += answer.nbytes
        check_answer_size(self._answer_bytes)
        report_memory(self, self._answer_bytes)
        return answer

    async def _ask(self, part: Part, timeout: float) -> pa.Table:
        question = Question(self._request, part.start, part.end, self._wanted.selection)
        if len(part.shards) == 1:
            (shard,) = part.shards
            ask_owner = partial(self._peers.query, question=question, timeout=timeout)
            return await self._reader.ask_owners(self._wanted, shard, ask_owner)
        read_merged = partial(self._reader.read, self._wanted, part)
        async with aclosing(self._own_storage.answer(question, read_merged)) as answering:
            while (answer := await anext(answering)) is WORKING:
                pass
        return answer


async def run_query(ask_all: Callable[[], Awaitable[pa.Table]], timeout: float) -> pa.Table:
    """Raises `QueryTimedOut`. ``ask_all`` runs a second time if it has had to wait for memory."""
    return await run_with_deadline(partial(run_with_room, ask_all), timeout)


def _check_edge(edge: object) -> None:
    if edge is not None and edge not in EDGES:
        rule, remedy = 'it is "first" or "last"', "leave it out to ask all shards"
        raise InvalidQuery(f"invalid value for find: {edge!r}", value=edge, rule=rule, remedy=remedy)


def _has_value(answer: pa.Table) -> bool:
    """For no rows, SQL's ``max(time)`` gives a row with a null."""
    return any(column.null_count < len(column) for column in answer.columns)


def _join_answers(answers: Sequence[pa.Table]) -> pa.Table:
    """Returns the answers as one table.

    An answer without rows does not count, because a storage may have had to guess its types.
    """
    first, *others = [answer for answer in answers if answer] or answers[:1]
    for other in others:
        if other.column_names != first.column_names:  # Arrow would fill a missing column with nulls.
            raise _disagreement(f"{first.column_names} and {other.column_names}")
    try:
        return pa.concat_tables([first, *others], promote_options="default")
    except (pa.ArrowInvalid, pa.ArrowTypeError) as error:
        raise _disagreement(str(error)) from None


def _disagreement(what: str) -> QueriesUnsupported:
    return QueriesUnsupported(
        f"the storages have answered with different columns: {what}",
        value=what,
        rule="all answers to a query have the same names and types of columns",
        remedy="give the answer fixed types, and run the same program on all nodes",
    )
