"""`ShardServer`: what opaque entries add to a `BaseNode`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from contextlib import aclosing
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.dataplane.asking.failover import Failover
from etcdmeta.dataplane.asking.parallel import map_in_parallel
from etcdmeta.dataplane.asking.slow_owners import SlowOwners
from etcdmeta.dataplane.base_node import BaseNode, EngineParts
from etcdmeta.dataplane.loop_calls import LoopCalls
from etcdmeta.dataplane.query_limits import (
    DEFAULT_QUERY_TIMEOUT_SECONDS,
    check_answer_size,
    check_request,
    run_with_deadline,
)
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.wire.access import PortAccess
from etcdmeta.model.times import AnyTime, to_time
from etcdmeta.replication import AsyncRouter, Destination, Gate, ShardRead
from etcdmeta.replication.gate_start import ShardFiles
from etcdmeta.replication.reads import find_current_owners
from etcdmeta.replication.write import DEFAULT_WRITE_TIMEOUT_SECONDS
from etcdmeta.shard_server.engine import Engine, Entry
from etcdmeta.shard_server.engine_calls import EngineCalls
from etcdmeta.shard_server.entry_format import check_entries
from etcdmeta.shard_server.owner import GuardedEngine, Question
from etcdmeta.shard_server.transfer import EntryTransfer
from etcdmeta.shard_server.wire import EntryPeers, EntryPort
from etcdmeta.store.async_store import AsyncMetaStore

_DEFAULT_TIMES = DataPlaneTimes()


class _Serving(NamedTuple):
    """The parts that exist once the node has joined."""

    owner: GuardedEngine
    peers: EntryPeers
    router: AsyncRouter[Entry]
    calls: LoopCalls


class ShardServer(BaseNode):
    """A node that keeps entries in ``engine``. It starts like an `Agent`. Then any event loop may write and query."""

    _require_serving: Callable[[], _Serving]
    _wait_until_serving: Callable[[], Coroutine[Any, Any, _Serving]]

    def __init__(
        self,
        config: AgentConfig,
        engine: Engine,
        *,
        grace: float = DEFAULT_GRACE_SECONDS,
        shard_files: ShardFiles | None = None,
        times: DataPlaneTimes = _DEFAULT_TIMES,
    ) -> None:
        """`Copying` describes ``grace``, and `Gate` describes ``shard_files``. ``times`` is for etcdmeta's tests."""
        super().__init__(config, engine.folder, grace, times, shard_files)
        self._shard_exists = engine.exists
        self._engine = engine
        self._slow_owners = SlowOwners(times)

    async def write(
        self, database: str, policy: str, entries: Iterable[Entry], *, timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS
    ) -> None:
        """Stores entries on all owners that serve their shards. An empty ``policy`` means the default one.

        Raises the errors of `Router.write`. After `PointsRefused` for an invalid entry, and after `MessageTooLarge` for
        more than 25 MB, nothing is stored.
        """
        serving, listed = self._require_serving(), list(entries)
        check_entries(listed)
        writing = serving.router.write(database, policy, listed, timeout=timeout, series=attrgetter("series"))
        await serving.calls.call_async(writing)

    async def query(
        self,
        database: str,
        policy: str,
        start: AnyTime,
        end: AnyTime,
        request: bytes,
        *,
        timeout: float = DEFAULT_QUERY_TIMEOUT_SECONDS,
    ) -> list[bytes]:
        """Returns one owner's `Engine.answer` for each shard, those of the oldest shard groups first.

        Raises `ShardUnavailable` if no owner of a shard answers, and `QueryTimedOut`. Raises `InvalidQuery` if an
        engine refuses the request, if that has more than 1 MB, or if the answers have more than 100 MB.
        """
        check_request(request, "split the query")
        serving, question = self._require_serving(), Question(request, to_time(start), to_time(end))
        ask_all = partial(self._ask_all, serving, database, policy, question)
        return await serving.calls.call_async(run_with_deadline(ask_all, timeout))

    async def _ask_all(self, serving: _Serving, database: str, policy: str, question: Question) -> list[bytes]:
        find_shards = partial(serving.router.shards_between, database, policy)
        ask_owner = partial(serving.peers.query, question=question)
        answer_bytes = 0

        async def ask(shard: ShardRead) -> bytes:
            nonlocal answer_bytes
            find_owners = partial(find_current_owners, shard, question.start, question.end, find_shards)
            failover = Failover[bytes](shard, ask_owner, find_owners, self._slow_owners, self._times.page_timeout)
            async with aclosing(failover):
                answer = await failover.next_page()
            assert answer is not None  # An owner's stream brings an answer or an error.
            answer_bytes += len(answer)
            check_answer_size(answer_bytes)
            return answer

        return await map_in_parallel(ask, await find_shards(question.start, question.end))

    # --- The parts for entries, in the order in which `BaseNode` asks for them

    def _open_storage(self) -> EngineCalls:
        return EngineCalls(self, self._note_storage_failure, self._times)

    def _make_port(self, certificates: ServerCertificates | None, access: PortAccess | None) -> EntryPort:
        async def wait_for_owner() -> GuardedEngine:
            return (await self._wait_until_serving()).owner

        return EntryPort(wait_for_owner, (), certificates, access)

    async def _make_parts(
        self, gate: Gate, storage: EngineCalls, certificates: ServerCertificates | None
    ) -> EngineParts:
        owner = GuardedEngine(gate, self._engine, storage, self._times)
        peers = EntryPeers(owner, certificates)
        self._parts.push_async_callback(peers.close)

        async def start_serving(calls: LoopCalls) -> _Serving:
            return _Serving(owner, peers, self._make_router(peers), calls)

        transfer = EntryTransfer(self._engine, storage, peers)
        return EngineParts(peers, transfer, searched_shards=None, start_serving=start_serving)

    def _make_router(self, peers: EntryPeers) -> AsyncRouter[Entry]:
        async def send(to: Destination, entries: list[Entry]) -> None:
            await peers.write(to, entries, partial(router.note_progress, to))

        store = AsyncMetaStore(self.store)
        router = AsyncRouter(store, send, local_node=self.node_id, send_timeout=self._times.send_timeout)
        return router
