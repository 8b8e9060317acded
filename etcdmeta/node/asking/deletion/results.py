"""What a deletion tells its caller: how much it covers, and which files may still have the values."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from etcdmeta.model.leftover_files_record import LeftoverBatch
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.quoting import quote_arguments

_MAX_NAMED_SHARDS = 5


@dataclass(frozen=True, kw_only=True)
class RemainingFiles:
    """Files of one node that may still have deleted values. No read or query returns those.

    ``until``: when the node deletes the files by itself, in nanoseconds since 1970. None if that has no fixed time, or
    is not known. ``text`` says all this in a sentence, with the command that helps.
    """

    node_id: int
    shard_ids: tuple[int, ...]
    until: int | None
    text: str


@dataclass(frozen=True, kw_only=True)
class DeletionResult:
    """How many ``series`` had selected ``values``, not counting replicas, and how many ``shards`` were searched.

    ``remaining`` is empty if the values have left the files of all nodes. A dry run lists the files that may have
    selected values besides the counted ones, such as those of an earlier deletion that are not erased yet.

    ``refuses_writes_until`` is None, unless selected points have versions of their own, or from 0.7.0, that are ahead
    of the clock. The deletion then also refuses new writes of the selected series and times, until this time in
    nanoseconds since 1970. ``warning`` says that in a sentence, with the way around it. It also says if only
    writes with their own versions are refused, because automatic versions of the selected points are ahead.
    """

    series: int
    values: int
    shards: int
    remaining: tuple[RemainingFiles, ...] = ()
    refuses_writes_until: int | None = None
    warning: str = ""


def warn_of_refused_versions(until: int, *, is_dry_run: bool) -> str:
    effect = "would refuse" if is_dry_run else "refuses"
    return (
        f"some selected points have versions that are ahead of the clock, so the deletion {effect} points of the "
        f"selected series and times that bring their own versions, such as a job's, unless these are above {until} "
        f"({format_time(until)}); other writes are stored"
    )


def warn_of_refused_writes(until: int, *, policies: Sequence[str], covers_future: bool, is_dry_run: bool) -> str:
    """``policies``: those to truncate, as ``DB.POLICY``. ``covers_future``: whether new points can be in the range."""
    effect = "would refuse" if is_dry_run else "refuses"
    text = (
        f"some selected points have versions that are ahead of the clock, so the deletion {effect} writes of the "
        f"selected series and times until {format_time(until)}"
    )
    if not covers_future or not (policies or is_dry_run):
        return f"{text}; write such points after that time"
    if is_dry_run:
        return f"{text}; to keep taking new points, end it at the present, as with WHERE time < now()"
    commands = (f"`etcdmeta group truncate {quote_arguments(policy, options='--at now')}`" for policy in policies)
    return f"{text}; to take new points, begin new shards: {', '.join(commands)}"


class _Reason(NamedTuple):
    """``is_leftover``: the node does not own the shard, so that ``cluster delete-files`` ends the wait."""

    text: str
    is_leftover: bool = False


class NodeFiles:
    """Judges the files of one node.

    - ``present``: the shards of which it has files. None if it has not said so.
    - ``erasures``: for each shard whose tombstone it has stored, why it has not confirmed the erasure; else empty.
      In a dry run, it has the shards in which the node has counted.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        node_id: int,
        present: Collection[int] | None,
        erasures: Mapping[int, str],
        *,
        is_dry_run: bool,
    ) -> None:
        self._snapshot = snapshot
        self._node_id = node_id
        self._present = present
        self._erasures = erasures
        self._is_dry_run = is_dry_run

    def find_remaining(self, concerned: Collection[int]) -> Iterator[RemainingFiles]:
        """``concerned``: the shards whose rows the deletion selects, also those of deleted groups."""
        files = {*concerned, *self._listed, *self._kept} if self._present is None else self._present
        by_reason: defaultdict[_Reason, list[int]] = defaultdict(list)
        for shard_id in sorted(files):
            if (reason := self._find_reason(shard_id, is_concerned=shard_id in concerned)) is not None:
                by_reason[reason].append(shard_id)
        for reason, shard_ids in by_reason.items():
            yield self._describe(reason, shard_ids)

    def _find_reason(self, shard_id: int, *, is_concerned: bool) -> _Reason | None:
        # Of a shard that the metadata has forgotten, nobody knows the database or the times.
        is_forgotten = shard_id not in self._snapshot.tables.shards
        if not is_concerned and not is_forgotten:
            return None
        if shard_id in self._kept:
            return _Reason("in files from before a restore, until those are released; see `etcdmeta cluster files`")
        if find_live_shard(self._snapshot, shard_id) is None:
            return _Reason("in files of expired or dropped data", is_leftover=True)
        return self._judge_live_shard(shard_id)

    def _judge_live_shard(self, shard_id: int) -> _Reason | None:
        owner = self._snapshot.shard(shard_id).owner(self._node_id)
        has_answered = self._present is not None
        if owner is None:
            if has_answered or shard_id in self._listed:
                return _Reason("as a former owner", is_leftover=True)
            return _Reason("if it has owned them before; when it answers again, see `etcdmeta cluster files`")
        # Only an owner's confirmation counts. On another node, a drop that has failed may have ended the erasure.
        if problem := self._erasures.get(shard_id):
            return _Reason(f"until it has erased them, which it keeps trying ({problem})")
        if shard_id in self._erasures:
            return None
        if not has_answered:
            return _Reason("until it is back and has caught up")
        if not owner.serves:
            return _Reason("until it has caught up; see `etcdmeta shard status`")
        if self._is_dry_run:
            return _Reason("in files that it has not counted; see `etcdmeta shard status`, and repeat the dry run")
        return None  # An owner that serves by now has erased the values during its copy.

    def _describe(self, reason: _Reason, shard_ids: Sequence[int]) -> RemainingFiles:
        named = shard_ids if len(shard_ids) <= _MAX_NAMED_SHARDS else ()
        shards = pluralize(len(shard_ids), "shard")
        if named:
            shards = f"{'shard' if len(named) == 1 else 'shards'} {', '.join(map(str, named))}"
        text = f"node {self._node_id} may keep the values of {shards} {reason.text}"
        until = None
        if reason.is_leftover:
            until = self._find_end_of_grace(shard_ids)
            end = "its grace period ends" if until is None else format_time(until)
            options = "".join(f" --shard {shard_id}" for shard_id in named)
            text += f", until {end}; `etcdmeta cluster delete-files {self._node_id}{options}` deletes them sooner"
        return RemainingFiles(node_id=self._node_id, shard_ids=tuple(shard_ids), until=until, text=text)

    def _find_end_of_grace(self, shard_ids: Sequence[int]) -> int | None:
        times = []
        for shard_id in shard_ids:
            batch = self._listed.get(shard_id)
            if batch is None or batch.problem or batch.delete_at is None:
                return None
            times.append(batch.delete_at)
        return max(times)

    @cached_property
    def _listed(self) -> dict[int, LeftoverBatch]:
        record = self._snapshot.leftovers(self._node_id)
        return {} if record is None else {shard_id: batch for batch in record.batches for shard_id in batch.shards}

    @cached_property
    def _kept(self) -> set[int]:
        report = self._snapshot.file_report(self._node_id)
        return set() if report is None else set(report.kept)
