"""Asks a node about one shard, as another node would. Only optional rules may use it, because the wire is optional."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TypeAlias

import pyarrow as pa

from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import EtcdMetaError, ShardUnavailable
from etcdmeta.node.wire.client import DeletionsUnknown, KnownPeers, NodeClient, PathUnknown
from etcdmeta.nodetest.results import NotOffered
from etcdmeta.replication import Destination

_NO_NODE = 0

OwnerAnswer: TypeAlias = pa.Table | EtcdMetaError


def ask_owner(owner: Destination, path: str, query: str, body: bytes | None, timeout: float) -> OwnerAnswer:
    """For a path that answers as a query does. Raises `NotOffered` if the node does not know the path."""
    known = KnownPeers(_NO_NODE)
    not_offered = NotOffered(f"the node does not know {path}")
    try:
        answer = asyncio.run(_ask(known, owner, path, query, body, timeout))
    except (PathUnknown, DeletionsUnknown):
        raise not_offered from None
    # A node with another wire may also hang up, or stay silent.
    if not known[owner.node_id].knows_columns:
        raise not_offered
    return answer


async def _ask(
    known: KnownPeers, owner: Destination, path: str, query: str, body: bytes | None, timeout: float
) -> OwnerAnswer:
    client = NodeClient(None, known)
    try:
        async with asyncio.timeout(timeout), aclosing(client.ask(owner, path, query, body)) as steps:
            [table] = [step async for step in steps if step is not WORKING]
    except TimeoutError:
        return ShardUnavailable(f"the answer has not ended in {timeout:.0f} s")
    except EtcdMetaError as error:
        return error
    finally:
        await client.close()
    return table
