"""`Failover`: gets the pages of a read or a query from one owner, and turns to another when that fails or stalls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Any, Generic, TypeVar

from etcdmeta import clock
from etcdmeta.dataplane.asking.slow_owners import SlowOwners
from etcdmeta.dataplane.streams import WORKING, ReadInterrupted, Working
from etcdmeta.errors import EtcdMetaError, InvalidQuery, QueriesUnsupported, ShardUnavailable, StaleRoute
from etcdmeta.replication import Destination, ShardRead

Page = TypeVar("Page")

FindOwners = Callable[[], Awaitable[Sequence[Destination]]]
"""Returns who serves the shard now. It may have moved since the read began."""

_closing_tasks: set[asyncio.Task[None]] = set()
"""Keeps references to the tasks that close abandoned streams, as asyncio requires."""


class _Stream(Generic[Page]):
    """The pages of one owner. A task fetches each of them, so that a reader can wait for several owners."""

    def __init__(
        self,
        owner: Destination,
        pages: AsyncGenerator[Page | Working, None],
        keep_new: Callable[[Page], Page | Working],
    ) -> None:
        self.owner = owner
        self._pages = pages
        self._keep_new = keep_new
        self.fetch_page()

    def fetch_page(self) -> None:
        """Starts the task ``page``. Its result is None at the end of the stream."""
        self.silent_since = clock.monotonic()
        self.page = asyncio.create_task(self._receive_page())

    async def _receive_page(self) -> Page | None:
        async for received in self._pages:
            page = received if received is WORKING else self._keep_new(received)
            if page is not WORKING:
                return page
            self.silent_since = clock.monotonic()
        return None

    async def close(self) -> None:
        """Closes the stream. It does not wait for a page, because a call of the storage cannot be interrupted."""
        if self.page.cancel():
            closing = asyncio.create_task(self._close_after_page())
            _closing_tasks.add(closing)
            closing.add_done_callback(_closing_tasks.discard)
        else:
            await self._close_after_page()

    async def _close_after_page(self) -> None:
        async with aclosing(self._pages):
            await asyncio.gather(self.page, return_exceptions=True)


class Failover(Generic[Page]):
    """One read or query of one shard. The whole answer to a query is one page.

    It asks one owner. If that is silent, it asks the next owner as well, and continues with the one that answers
    first. The other one is not given up, and is asked again if that becomes necessary.

    ``ask(owner)`` yields the pages of an owner. Use the object in `contextlib.aclosing`.
    """

    def __init__(
        self,
        shard: ShardRead,
        ask: Callable[[Destination], AsyncGenerator[Page | Working, None]],
        find_owners: FindOwners,
        slow_owners: SlowOwners,
        page_timeout: float,
    ) -> None:
        self._shard_id = shard.shard.id
        self._ask = ask
        self._find_owners = find_owners
        self._slow_owners = slow_owners
        self._page_timeout = page_timeout
        self._streams: list[_Stream[Page]] = []
        """In the order in which they were opened."""
        self._spare_owners = list(shard.owners)
        """Those that have no stream and have not failed."""
        self._failures: dict[Destination, EtcdMetaError] = {}
        self._has_stale_owners = False

    async def next_page(self) -> Page | None:
        """Returns the next page, or None at the end.

        Raises `InvalidQuery` at once, and `ShardUnavailable` or `QueriesUnsupported` when all owners have failed.
        """
        if self._streams:
            await self._fetch_next_page()
        return await self._wait_for_page()

    async def aclose(self) -> None:
        for stream in list(self._streams):
            await self._close(stream)

    def _keep_new(self, page: Page) -> Page | Working:
        """Returns the part of a page that the caller still lacks."""
        return page

    async def _wait_for_page(self) -> Page | None:
        """Waits until any owner has brought a page. Afterwards, its stream is the only one."""
        while True:
            await self._close_failed_streams()
            winner = next((stream for stream in self._streams if _has_page(stream)), None)
            if winner is not None:
                await self._keep_only(winner)
                return winner.page.result()
            if not self._spare_owners and (self._has_stale_owners or not self._streams):
                await self._add_new_owners()
            if not self._streams:
                self._open_first_stream()
            await self._wait_or_ask_another()

    async def _fetch_next_page(self) -> None:
        """Asks the same owner for more, unless it has stalled in another shard: not each shard should wait for it."""
        (stream,) = self._streams
        if any(self._last_stall(owner) < self._last_stall(stream.owner) for owner in self._spare_owners):
            await self._set_aside(stream)
        else:
            stream.fetch_page()

    # --- Asking owners

    def _last_stall(self, owner: Destination) -> float:
        """Returns the key by which owners are chosen. Those that have not stalled keep the router's order."""
        return self._slow_owners.last_stall(owner.node_id)

    def _open_first_stream(self) -> None:
        if not self._spare_owners:
            raise self._explain_failures()
        self._open(min(self._spare_owners, key=self._last_stall))

    def _open(self, owner: Destination) -> _Stream[Page]:
        self._spare_owners.remove(owner)
        stream = _Stream(owner, self._ask(owner), self._keep_new)
        self._streams.append(stream)
        return stream

    async def _wait_or_ask_another(self) -> None:
        """Makes an extra request if one is due. Otherwise waits until something may have changed."""
        silent_since = [stream.silent_since for stream in self._streams]
        awaited: set[asyncio.Future[Any]] = {stream.page for stream in self._streams}
        wake_at = min(silent_since) + self._page_timeout
        for owner in sorted(self._spare_owners, key=self._last_stall):
            if blocking := self._slow_owners.find_blocking_requests(owner.node_id):
                awaited |= blocking
                continue
            due_at = max(silent_since) + self._slow_owners.patience_before(owner.node_id)
            if due_at <= clock.monotonic():
                self._slow_owners.add_extra_request(owner.node_id, self._open(owner).page)
                return
            wake_at = min(wake_at, due_at)
            break
        await asyncio.wait(awaited, timeout=wake_at - clock.monotonic(), return_when=asyncio.FIRST_COMPLETED)

    async def _add_new_owners(self) -> None:
        self._has_stale_owners = False
        broken = {owner.node_id for owner, error in self._failures.items() if not isinstance(error, StaleRoute)}
        left_out = broken | {stream.owner.node_id for stream in self._streams}
        untried = [owner for owner in await self._find_owners() if owner not in self._failures]
        self._spare_owners = [owner for owner in untried if owner.node_id not in left_out]

    # --- Their answers

    async def _keep_only(self, winner: _Stream[Page]) -> None:
        seconds = clock.monotonic() - winner.silent_since
        for overtaken in self._streams[: self._streams.index(winner)]:
            self._slow_owners.record_stall(overtaken.owner.node_id)
        for extra in self._streams[1:]:
            self._slow_owners.record_extra_wait(extra.owner.node_id, seconds)
        for loser in [stream for stream in self._streams if stream is not winner]:
            await self._set_aside(loser)

    async def _close_failed_streams(self) -> None:
        for stream in list(self._streams):
            if _is_interrupted(stream):
                await self._set_aside(stream)
            elif (error := self._find_failure(stream)) is not None:
                self._failures[stream.owner] = error
                self._has_stale_owners |= isinstance(error, StaleRoute)
                await self._close(stream)

    def _find_failure(self, stream: _Stream[Page]) -> EtcdMetaError | None:
        if stream.page.done():
            try:
                stream.page.result()
            except InvalidQuery:  # Each other owner would say the same.
                raise
            except EtcdMetaError as error:
                return error
        elif clock.monotonic() >= stream.silent_since + self._page_timeout:
            self._slow_owners.record_stall(stream.owner.node_id)
            return ShardUnavailable(f"it gave no answer in {self._page_timeout:g} s")
        return None

    async def _set_aside(self, stream: _Stream[Page]) -> None:
        self._spare_owners.append(stream.owner)
        await self._close(stream)

    async def _close(self, stream: _Stream[Page]) -> None:
        self._streams.remove(stream)
        await stream.close()

    def _explain_failures(self) -> EtcdMetaError:
        messages = {owner.node_id: error.message for owner, error in self._failures.items()}
        problems = "; ".join(f"node {node_id}: {message}" for node_id, message in messages.items())
        if all(isinstance(error, QueriesUnsupported) for error in self._failures.values()):
            return QueriesUnsupported(f"cannot query shard {self._shard_id}: {problems}", value=self._shard_id)
        return ShardUnavailable(
            f"cannot read shard {self._shard_id}: {problems}",
            value=self._shard_id,
            remedy=f"read again; `etcdmeta shard explain {self._shard_id}` shows the owners",
        )


def _is_interrupted(stream: _Stream[Page]) -> bool:
    return stream.page.done() and isinstance(stream.page.exception(), ReadInterrupted)


def _has_page(stream: _Stream[Page]) -> bool:
    return stream.page.done() and stream.page.exception() is None
