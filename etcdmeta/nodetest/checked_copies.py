"""The scenarios for nodes that notice damage and push their rows. Both are optional, so others are not tested."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from etcdmeta.admin.verification import verify_shards
from etcdmeta.commands.leftovers import DeleteLeftovers
from etcdmeta.errors import Refused
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.nodetest.files import MARKED_VALUE, ShardFiles, list_files
from etcdmeta.nodetest.machines import Machine
from etcdmeta.nodetest.results import NotTestable, RuleBroken
from etcdmeta.nodetest.shard import CountedShard
from etcdmeta.nodetest.stage import Stage, format_answer

_LATER_POINTS = 250
"""They fill several blocks of a file."""


class Fault(NamedTuple):
    """``is_evident``: each storage can notice it. Otherwise rows may vanish without a trace, as from a torn log."""

    inflict: Callable[[ShardFiles], str]
    is_evident: bool


_WHILE_STOPPED = (
    Fault(ShardFiles.delete, is_evident=True),
    Fault(ShardFiles.empty, is_evident=True),
    Fault(ShardFiles.cut_in_half, is_evident=False),
    Fault(ShardFiles.zero_a_block, is_evident=False),
    Fault(ShardFiles.change_a_value, is_evident=False),
    Fault(ShardFiles.put_back_older_version, is_evident=False),
)


class ExposedShard(CountedShard):
    """A shard on ``victim`` and ``other``, whose files on ``victim`` are known. There may be none."""

    def __init__(self, stage: Stage, victim: Machine, other: Machine) -> None:
        before = list_files(victim.folder)
        with stage.without_notes():
            super().__init__(stage, victim, other)
            self.files = ShardFiles(victim.folder, before, self.id)
            self.files.save_as_older_version()
            self.write_value(victim, MARKED_VALUE)
            self.write(via=victim, count=_LATER_POINTS)
            self.wait_until_all_serve([victim, other])
        self.files.look()
        self.victim = victim
        self.may_lack_points = False
        """Until the next verification."""

    def damage(self, fault: Fault) -> None:
        self._stage.note(f"shard {self.id}: {fault.inflict(self.files)}")
        self.may_lack_points = not fault.is_evident


def verify_different_copies(stage: Stage) -> None:
    a, b, _ = stage.machines
    _require_sharing(stage)
    shard = CountedShard(stage, a, b)
    shard.serve_only_from(b)
    shard.write(via=b)
    shard.overwrite(b, shard.first_points)
    shard.serve_only_from(a)
    shard.write(via=a)
    shard.serve_also_from(b)
    _verify(stage, [shard])
    shard.count_on(a, b)


def remove_an_owner_with_more_points(stage: Stage) -> None:
    a, b, _ = stage.machines
    _require_sharing(stage)
    shard = ExposedShard(stage, b, a)
    stage.note(f"create shard {shard.id} on {a} and {b}, and write to it")
    shard.serve_only_from(b)
    shard.write(via=b)
    shard.serve_only_from(a)
    had_files = shard.files.exist()
    stage.note(f"remove {b} from the owners, and end the grace period of its files")
    stage.store.remove_owner(shard.id, b.id)

    def find_problem() -> str:
        epoch = stage.store.read_consistent().position.epoch
        stage.store.execute(DeleteLeftovers(node_id=b.id, epoch=epoch, shard_ids=(shard.id,)))
        shard.files.look()
        if had_files and not shard.files.exist():
            shard.read_and_compare(a, f"{b} has deleted its files of shard {shard.id}, but {a}")
            return ""
        try:
            shard.read_and_compare(a, str(a))
        except RuleBroken as lack:
            return f"{b} has not handed over shard {shard.id}: {lack.problem}"
        return ""

    stage.wait_until(find_problem)


def damage_files(stage: Stage) -> None:
    """Each fault has a shard of its own, so that they all share one restart."""
    a, b, _ = stage.machines
    deleted, changed, *stopped = shards = _create_exposed_shards(stage, a, b, count=2 + len(_WHILE_STOPPED))
    stage.note(f"damage files of {a} while it runs")
    deleted.damage(Fault(ShardFiles.delete, is_evident=True))
    deleted.write(via=b)  # this must not create the files again, as if the shard were new
    changed.damage(Fault(ShardFiles.change_a_value, is_evident=False))
    stage.note(f"kill -9 {b}, so that only {a} can answer")
    stage.kill(b)
    _read_damaged(stage, [deleted, changed])
    stage.note(f"kill -9 {a}, and damage more of its files")
    stage.kill(a)
    for shard, fault in zip(stopped, _WHILE_STOPPED, strict=True):
        shard.damage(fault)
    stage.note(f"start {a} again")
    stage.start(a)
    _read_damaged(stage, shards)
    stage.note(f"start {b} again, and wait until {a} has healed")
    stage.start(b)
    _verify(stage, shards)
    stage.note(f"count the points of each shard on {a} and on {b}")
    with stage.without_notes():
        for shard in shards:
            shard.count_on(a, b)


def copy_from_a_damaged_source(stage: Stage) -> None:
    """The source keeps running, because it would find the damage by itself after a start."""
    a, b, c = stage.machines
    shards = _create_exposed_shards(stage, a, b, count=2)
    for shard, inflict in zip(shards, (ShardFiles.delete, ShardFiles.change_a_value), strict=True):
        shard.damage(Fault(inflict, is_evident=True))
        with suppress(Refused):  # the source has reported the damage already
            shard.begin_copy(a, c)
    stage.note(f"if a copy fails, begin it again from {b}")
    for shard in shards:
        shard.finish_copy(b, c)
        shard.count_on(c)


def _require_sharing(stage: Stage) -> None:
    reason = (
        "the node cannot push its rows, so its copies are never compared, and damage to its files may spread; "
        "it needs can_salvage and can_share in WatchTasks, or ShardTransfer.share in Python"
    )
    stage.require_of_all_nodes(Snapshot.verification, NotTestable(reason))


def _create_exposed_shards(stage: Stage, victim: Machine, other: Machine, count: int) -> list[ExposedShard]:
    _require_sharing(stage)
    with stage.without_notes():
        CountedShard(stage, victim, other)  # files that all shards use appear with the first one
    shards = []
    for _ in range(count):
        shards.append(shard := ExposedShard(stage, victim, other))
        if not shard.files.exist():
            raise NotTestable(
                "a new shard gets no file of its own in {folder}, so the test cannot damage one shard; "
                "test yourself what the node does with damaged files"
            )
    stage.note(f"create shards {shards[0].id} to {shards[-1].id} on {victim} and {other}, and write to them")
    return shards


def _read_damaged(stage: Stage, shards: Sequence[ExposedShard]) -> None:
    """Each read must be right, or the node must report the damage. A read may wait for the other owner."""
    stage.note(f"read {len(shards)} shards through {shards[0].victim}")
    reads = {shard: shard.begin_read(via=shard.victim) for shard in shards}
    stage.give_time(lambda: all(read.done() for read in reads.values()))
    last_answers: dict[ExposedShard, str] = {}

    def find_problem() -> str:
        for shard, read in list(reads.items()):
            if read.done() and read.result().is_success:
                where = f"the read of shard {shard.id} through {shard.victim}"
                shard.compare_damaged(read.result().text, where, may_lack_points=shard.may_lack_points)
                del reads[shard]
            elif not shard.is_served_by(shard.victim):
                del reads[shard]
            elif read.done():
                last_answers[shard] = f"; its last answer: {format_answer(read.result())}"
                reads[shard] = shard.begin_read(via=shard.victim)
        if not reads:
            return ""
        shard = next(iter(reads))
        return f"{shard.victim} neither serves shard {shard.id} nor reports its damage{last_answers.get(shard, '')}"

    stage.wait_until(find_problem)


def _verify(stage: Stage, shards: Sequence[CountedShard]) -> None:
    """Verifies until it succeeds, because a verification gives up on a healing that pauses for too long."""
    stage.note("run `etcdmeta shard verify` until it succeeds")
    remaining = {shard.id: shard for shard in shards}

    def find_problem() -> str:
        for shard in remaining.values():
            shard.wait_until_all_serve(shard.first_owners)
        result = verify_shards(stage.store, list(remaining), patience=stage.step_limit, timeout=stage.seconds_left())
        for shard_id in result.verified:
            if all(map(remaining[shard_id].is_served_by, remaining[shard_id].first_owners)):
                del remaining[shard_id]
        if not remaining:
            return ""
        shard_id = min(remaining)
        return f"shard {shard_id} is not verified: {result.problems.get(shard_id, 'an owner does not serve it')}"

    stage.wait_until(find_problem)
