"""A reader that stops reading holds up neither healing nor deleting, and never gets a short answer."""

import asyncio
from contextlib import AsyncExitStack, aclosing, closing
from unittest.mock import Mock

import pytest

from etcdmeta import errors
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows, key_at
from etcdmeta.node.data.digests import Comparison
from etcdmeta.node.data.pages import PAGE_ROWS
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.owner.row_gate import RowGate
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.replication.tickets import make_destination
from tests.damage import faults
from tests.damage.checked_shards import CheckedShard
from tests.damage.reference_node import ReferenceNode
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW

POINTS = 2 * PAGE_ROWS + 1


@pytest.mark.parametrize("kind", ["read", "export", "read_differences", "export_differences"])
def test_a_stream_outlives_its_owner_but_not_the_files(meta_store, tmp_path, kind):
    meta_store.add_node("db-1:8088")
    meta_store.create_database("metrics")
    group = meta_store.create_shard_group("metrics", "", NOW)
    ticket = make_destination(meta_store.snapshot(), group, group.shards[0], 1).ticket
    rows = [Row(number, "cpu", "load", 1, "1") for number in range(POINTS)]

    async def open_pages(guarded, stack):
        begin = getattr(guarded, kind)
        if kind.endswith("differences"):
            return (await stack.enter_async_context(begin(ticket, Comparison(FIRST_KEY, [], to_end=True)))).pages
        return await stack.enter_async_context(aclosing(begin(ticket, 0, POINTS)))

    async def stall(gate):
        async with AsyncExitStack() as stack:
            shards = stack.enter_context(closing(LocalShards(MemoryStorage(tmp_path), on_damage=Mock())))
            guarded = GuardedShards(gate, shards)
            await guarded.write(ticket, from_rows(rows))
            pages = await open_pages(guarded, stack)
            first_page = await anext(pages)
            assert key_at(first_page, 0).time == 0
            meta_store.drop_database("metrics")
            assert key_at(await anext(pages), 0).time == len(first_page)
            async with gate.drop(ticket.shard_id):
                await shards.drop(ticket.shard_id)
            with pytest.raises(errors.StaleRoute, match="removed"):
                await anext(pages)

    with RowGate(meta_store, 1, tmp_path / "gate") as gate:
        asyncio.run(stall(gate))


@pytest.mark.long
def test_a_copy_heals_under_a_stalled_read_which_then_gets_every_point(cluster):
    victim, intact = ReferenceNode(cluster), ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    shard.write(victim, range(POINTS))

    with closing(victim.database.read(shard.database)) as stalled:
        first = next(stalled)
        faults.cut_in_half(victim.file(shard))
        shard.check_reads()
        shard.wait_until_complete_on(victim, intact)
        assert [(tuple(row.key), row.value) for row in (first, *stalled)] == sorted(shard.acknowledged.items())


@pytest.mark.long
def test_a_shard_moves_away_under_a_read_that_is_stalled_on_the_wire(cluster):
    owner = ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    for start in range(0, 3200, 800):  # 32 MB are more than fits into the buffers of the connection
        shard.write(owner, range(start, start + 800), value_bytes=10_000)
    reader = ReferenceNode(cluster)

    with closing(reader.database.read(shard.database)) as stalled:
        first = next(stalled)
        cluster.do(f"node drain {owner.id} --yes")
        shard.wait_until_deleted_on(owner)
        assert [(tuple(row.key), row.value) for row in (first, *stalled)] == sorted(shard.acknowledged.items())
