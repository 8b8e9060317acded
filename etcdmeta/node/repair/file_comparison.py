"""Finds the times whose rows a push must compare. In the others, whole files prove that the owners lack nothing."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from typing import NamedTuple

from etcdmeta.copies.sharing import ShareJob
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.whole_files import CheckedWindow
from etcdmeta.node.data.windows import EMPTY_DIGEST, TimeRange, Windows
from etcdmeta.node.owner.whole_files import CheckedWindows
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.storage.window_check import CheckRequest, WindowCheck
from etcdmeta.node.wire.peers import Peers


class FileComparison(NamedTuple):
    """What is left to compare after this node and the owners have checked the files of their whole copies.

    - ``ranges``: the times whose rows may differ. None if one of the nodes could not check its copy by its files.
    - ``lacks_own_files``: that node is this one, because it has no usable files now.
    """

    ranges: list[TimeRange] | None = None
    lacks_own_files: bool = False


class _Answer:
    """What one owner has said so far."""

    def __init__(self, parts: CheckedWindows) -> None:
        self.results: list[CheckedWindow] = []
        self._parts = parts

    async def wait_for(self, index: int, job: ShareJob) -> bool:
        """Returns whether the owner has described this window."""
        while len(self.results) <= index:
            part = await anext(self._parts, None)
            if part is None:
                return False
            if part is WORKING:
                await job.report(0)
            else:
                self.results += part
        return True


async def compare_files(shards: LocalShards, peers: Peers, job: ShareJob, windows: Windows) -> FileComparison:
    """Compares this node's files with those of the owners. Damage of its own copy is only reported."""
    check = None
    with suppress(ShardDamaged):
        check = await shards.files.begin_check(job.shard_id, windows)
    if check is None:
        return FileComparison(lacks_own_files=True)
    request = CheckRequest(windows, check.fingerprints, is_urgent=job.is_requested)
    async with AsyncExitStack() as stack:
        streams = [aclosing(peers.files.check(owner, request)) for owner in job.compare_with]
        answers = [_Answer(await stack.enter_async_context(stream)) for stream in streams]
        if not await _check_alongside(shards, check, answers, job) or check.unexplained_damage is not None:
            return FileComparison()
    if check.is_outdated:
        return FileComparison(lacks_own_files=True)
    await shards.digests.write_file()
    differing = [
        index
        for index in range(windows.total)
        if not all(_is_within(check, index, answer.results[index]) for answer in answers)
    ]
    return FileComparison(windows.join_neighbours(differing))


def _is_within(check: WindowCheck, index: int, theirs: CheckedWindow) -> bool:
    """Returns whether an owner is known to have all rows that this node has in the window."""
    ours = check.results[index]
    if ours.digest == EMPTY_DIGEST:
        return True
    if ours.fingerprint is not None and check.fingerprints.has(index, theirs.fingerprint):
        return True
    return ours.digest is not None and ours.digest == theirs.digest


async def _check_alongside(shards: LocalShards, check: WindowCheck, answers: Sequence[_Answer], job: ShareJob) -> bool:
    """Checks each window after the owners, which shows whether it needs a digest. Returns False if one cannot."""

    def wants_digest(index: int) -> bool:
        theirs = (answer.results[index] for answer in answers)
        with_other_files = (each for each in theirs if not check.fingerprints.has(index, each.fingerprint))
        return any(each.digest not in (None, EMPTY_DIGEST) for each in with_other_files)

    while not check.is_done:
        for answer in answers:
            if not await answer.wait_for(len(check.results), job):
                return False
        stop = min([len(check.fingerprints.wide), *(len(answer.results) for answer in answers)])
        rows = 0
        with suppress(ShardDamaged):
            rows = await shards.files.continue_check(job.shard_id, check, stop, wants_digest)
        await job.report(rows)
    return True
