"""``POST /query``: executes InfluxQL's ``DELETE``, ``DROP SERIES`` and ``DROP MEASUREMENT``.

Statements and their errors must not be logged, because a tag can name a person.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from functools import partial

from aiohttp import web

from etcdmeta.agent.http.auth import counting_refusal, get_user
from etcdmeta.agent.http.forms import Form, read_form
from etcdmeta.agent.http.query_forms import MAX_STATEMENTS, NOT_EXECUTED, encode_results, parse_form
from etcdmeta.commands.query import ONLY_STORED_NOTICE
from etcdmeta.dataplane.wire.encoding import encode_error, format_for_clients
from etcdmeta.dataplane.wire.port import encode_refusal
from etcdmeta.errors import (
    DeletionIncomplete,
    EtcdMetaError,
    InvalidInput,
    MessageTooLarge,
    PermissionDenied,
    StoreClosed,
)
from etcdmeta.influxql.deletions import DeletionScope, find_scope
from etcdmeta.influxql.results import Series, StatementResult, format_json, result_to_dict
from etcdmeta.influxql.statements import DataAccess, NewContinuousQuery, Statement
from etcdmeta.model.entities import User
from etcdmeta.model.times import MIN_TIME, CalendarTime, format_time
from etcdmeta.node import DatabaseNode, DeletionResult, RemainingFiles, Selection
from etcdmeta.node.asking.deletion.pausing import PausedDeletion
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.reference.parameters import check_deletion_parameters, get_database, get_min_copies
from etcdmeta.reference.senders import find_actor
from etcdmeta.threads import run_in_thread

_MAX_TOKENS = 200 * MAX_STATEMENTS
"""Parsing costs time for each token. This is enough for about 50 tags in each of the most statements."""
_SMALL_FORM_BYTES = 2**20


async def delete_points(node: DatabaseNode, request: web.Request, *, large_forms: asyncio.Lock) -> web.Response:
    """Checks the whole request, and only then executes its statements, up to the first that fails.

    ``large_forms``: lets one large request run at a time, because each takes several times its size in memory.
    """
    actor = find_actor(request)  # The certificate is no longer known once the client has disconnected.
    async with AsyncExitStack() as turn:
        if _may_be_large(request):
            await turn.enter_async_context(large_forms)
        posted = await read_form(request)
        if sum(map(len, posted.parameters.values())) <= _SMALL_FORM_BYTES:
            await turn.aclose()
        return await _delete(node, request, posted, actor)


def _may_be_large(request: web.Request) -> bool:
    if not request.body_exists:
        return False
    if request.content_length is None or "Content-Encoding" in request.headers:
        return True
    return request.content_length > _SMALL_FORM_BYTES


async def _delete(node: DatabaseNode, request: web.Request, posted: Form, actor: str) -> web.Response:
    form = posted.parameters
    # These come first, because an agent learns from their refusal that the node knows them.
    dry_run, min_copies = posted.is_dry_run(), get_min_copies(form)
    try:
        with counting_refusal(request):
            deletions = await run_in_thread(_parse, node, form, get_user(request))
    except PermissionDenied as refusal:
        return encode_refusal(refusal)
    check_deletion_parameters(form)
    deleter = _Deleter(node, database=get_database(form), min_copies=min_copies, dry_run=dry_run, actor=actor)
    try:
        await deleter.execute(deletions)
    except EtcdMetaError as error:
        return _encode_failure(error, deleter, len(deletions))
    return encode_results(request, form, deleter.results)


def _parse(node: DatabaseNode, form: Mapping[str, str], user: User | None) -> list[DeletionScope]:
    statements = parse_form(form, _MAX_TOKENS)
    if user is not None:
        for statement in statements:
            statement.authorize(user, node.store.latest())
    now = node.now()
    has_groups_before = partial(_has_groups_before, node, form)
    deletions = [_parse_statement(statement, now, has_groups_before) for statement in statements]
    count = sum(len(_list_measurements(deletion)) for deletion in deletions)
    if count > MAX_STATEMENTS:
        rule = f"the limit is {MAX_STATEMENTS}"
        raise MessageTooLarge(f"the query deletes from {count} measurements", value=count, rule=rule, remedy="split it")
    return deletions


def _has_groups_before(node: DatabaseNode, form: Mapping[str, str], time: int) -> bool:
    database = node.store.read_consistent().database(get_database(form))
    return any(next(policy.groups_between(MIN_TIME, time - 1), None) for policy in database.policies())


def _parse_statement(statement: Statement, now: int, has_groups_before: Callable[[int], bool]) -> DeletionScope:
    if not isinstance(statement.action, DataAccess):
        raise InvalidInput(
            "this port takes no statements about metadata",
            rule=ONLY_STORED_NOTICE if isinstance(statement.action, NewContinuousQuery) else None,
            remedy="send them to /query at the port of --metrics, or see `etcdmeta query --help`",
        )
    if not statement.deletes_points:
        raise InvalidInput(
            f"the reference node has no {statement.action.name}",
            value=statement.action.name,
            rule="its only statements about points are DELETE, DROP SERIES and DROP MEASUREMENT",
            remedy="read points with /read?db=NAME or /aggregate, "
            "and list names at /measurements, /tags, /tag-values and /fields",
        )
    scope = find_scope(statement, now, has_groups_before)
    # The node would refuse tags that are too large only after the earlier statements have deleted.
    make_tombstone(Selection(tags=scope.tags), scope.start, scope.end, version=now)
    return scope


def _list_measurements(scope: DeletionScope) -> Sequence[str | None]:
    """Returns one entry for each deletion that the node must run. None stands for all measurements."""
    if scope.is_empty:
        return []
    return scope.measurements or [None]


@dataclass
class _Deleter:
    """Executes the statements of one request."""

    node: DatabaseNode
    database: str
    min_copies: int | None
    dry_run: bool
    actor: str
    has_acknowledged_part: bool = False
    tried_statements: int = 0
    results: list[StatementResult] = field(default_factory=list)

    async def execute(self, deletions: Sequence[DeletionScope]) -> None:
        """Writes the tombstones of all statements before it waits for an erasure. So the owners need only one."""
        begun: list[list[PausedDeletion]] = []
        with ExitStack() as stack:
            try:
                for deletion in deletions:
                    self.tried_statements += 1
                    parts = [await self._begin(stack, deletion, name) for name in _list_measurements(deletion)]
                    begun.append(parts)
            except EtcdMetaError:
                await self._finish(begun)
                raise
            await self._finish(begun)

    async def _begin(self, stack: ExitStack, deletion: DeletionScope, measurement: str | None) -> PausedDeletion:
        # The parser has judged the units by how the times were written, so the node must not doubt them again.
        start, end = CalendarTime(deletion.start), CalendarTime(deletion.end)
        deleting = self.node.delete_async(
            self.database,
            start,
            end,
            selection=Selection(measurement, tags=deletion.tags),
            policy=None,
            min_copies=self.min_copies,
            dry_run=self.dry_run,
            actor=self.actor,
        )
        part = PausedDeletion(deleting)
        stack.callback(part.cancel)
        await part.begin()
        self.has_acknowledged_part = True
        return part

    async def _finish(self, statements: Sequence[Sequence[PausedDeletion]]) -> None:
        for parts in statements:
            self.results.append(_summarize([await part.finish() for part in parts], dry_run=self.dry_run))

    def may_have_deleted(self, error: EtcdMetaError) -> bool:
        """Whether points may be gone although ``error`` does not say so. A node that stops interrupts its deletions."""
        if self.dry_run:
            return False
        return self.has_acknowledged_part or isinstance(error, StoreClosed)


# --- Answers


def _summarize(parts: Sequence[DeletionResult], *, dry_run: bool) -> StatementResult:
    """The facts are in tables, because CSV and many of InfluxDB's libraries do not pass on messages."""
    series = sum(part.series for part in parts)
    values = sum(part.values for part in parts)
    tables = [Series("would_delete" if dry_run else "deleted", ["series", "values"], [[series, values]])]
    remaining = {files.text: files for part in parts for files in part.remaining}
    if remaining:
        tables.append(Series("remaining", ["node", "shards", "until"], [_to_row(each) for each in remaining.values()]))
    warnings = list(remaining)
    if refusing := [part for part in parts if part.refuses_writes_until is not None]:
        until = max(part.refuses_writes_until or 0 for part in refusing)
        tables.append(Series("refuses_writes", ["until"], [[format_time(until)]]))
    warnings += dict.fromkeys(part.warning for part in parts if part.warning)
    if not parts:
        warnings.append("no point can match: the range of time is empty, or AND joins two values of a tag; use OR")
    elif not values:
        warnings.append("no point matches; if some should, check the times; names after WHERE are tags, never fields")
    return StatementResult(tables, tuple(warnings))


def _to_row(files: RemainingFiles) -> list[object]:
    until = None if files.until is None else format_time(files.until)
    return [files.node_id, ",".join(map(str, files.shard_ids)), until]


def _encode_failure(error: EtcdMetaError, deleter: _Deleter, statements: int) -> web.Response:
    """InfluxDB would answer 200, which a script that checks only the status takes for a complete deletion."""
    finished = deleter.results
    # If the node stops during the erasure, several statements have been tried and have no result.
    results: list[StatementResult | str] = [*finished, *[str(error)] * (deleter.tried_statements - len(finished))]
    if deleter.may_have_deleted(error):
        failed = len(finished) + 1
        error = DeletionIncomplete(
            f"statement {failed} of {statements} failed, and the query may have deleted a part of its points",
            rule=str(error),
            remedy="send the query again",
        )
    results += [NOT_EXECUTED] * (statements - len(results))
    response = encode_error(error)
    items = [result_to_dict(*numbered) for numbered in enumerate(results)]
    response.text = format_json({"error": format_for_clients(error), "results": items})
    return response
