"""How a copy that has failed is recorded, so that plans and screens name the node that is at fault."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from etcdmeta.commands.base import Command
from etcdmeta.commands.shard import FailOwner
from etcdmeta.copies.copy_requests import RequestedCopy
from etcdmeta.errors import EtcdMetaError
from etcdmeta.replication.marks import format_reason, shorten_reason


class SourceFailed(Exception):
    """For `ShardTransfer.copy` to raise if the source has answered with an error, or has stopped sending.

    Plans then keep the target, and the screens name the source. The text is shown, so it must not contain secrets.
    """


def describe_failure(copy: RequestedCopy, error: BaseException) -> str:
    """The reason in the record of the owner."""
    if isinstance(error, SourceFailed):
        return shorten_reason(f"its source, node {copy.source}, failed: {str(error) or 'no reason given'}")
    return format_reason(error)


async def commit_failure(
    copy: RequestedCopy,
    node_id: int,
    error: BaseException,
    try_once: Callable[[Sequence[Command]], None],
    commit: Callable[[Command], Awaitable[None]],
) -> None:
    """Ends the attempt. ``try_once`` blocks. ``commit`` repeats a command until it is committed or refused."""
    reason = describe_failure(copy, error)
    command = FailOwner(shard_id=copy.shard.id, node_id=node_id, reason=reason, attempt=copy.attempt)
    if isinstance(error, SourceFailed):
        # An older agent refuses the field. The attempt must end all the same, and its reason still names the source.
        with suppress(EtcdMetaError):
            await asyncio.to_thread(try_once, [command.model_copy(update={"by_source": True})])
            return
    await commit(command)
