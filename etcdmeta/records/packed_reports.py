"""Packs the lists of a file report that would otherwise be too large for one record.

`PackedLists` in ``schemas/etcdmeta/v1/records.proto`` has the format.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, chain, pairwise

from google.protobuf.message import DecodeError

from etcdmeta.records.pb import records_pb2 as pb

_SHARD_LISTS = ("shards", "kept", "released", "unnoted")
_MAX_UNPACKED_BYTES = 16 << 20
"""Enough for millions of shards. It keeps a record of 1 MiB from filling the memory of every reader."""

_Step = tuple[int, int]
"""A shard id and a source node."""


def pack_report(report: pb.FileReport, max_bytes: int) -> None:
    """Packs a report if it has more than ``max_bytes``. Its plain lists must be complete."""
    report.ClearField("packed")
    if report.ByteSize() <= max_bytes:
        return
    merged, failed = _read_steps(report)
    _write_steps(report, [], [])
    report.packed = _pack(merged, failed, {name: getattr(report, name)[:] for name in _SHARD_LISTS}, report.epoch)
    for name in ("epoch", *_SHARD_LISTS):
        report.ClearField(name)


def unpack_report(report: pb.FileReport) -> None:
    """Adds the packed lists of a report to its plain ones. Raises DecodeError."""
    if not report.packed:
        return
    packed = read_packed_lists(report.packed)
    ids = list(accumulate(packed.ids[:]))

    def find_ids(gaps: Sequence[int]) -> list[int]:
        return [ids[position] for position in accumulate(gaps[:])]

    # Releases up to 0.7.0 could pack the steps alone. One that knew no packing can then have added steps to the plain
    # lists, or have cleared them for a new request.
    merged, failed = _read_steps(report)
    for steps in packed.steps:
        source = steps.source
        merged.update((shard_id, source) for shard_id in find_ids(steps.merged))
        if report.merge != "requested":
            failed.update((shard_id, source) for shard_id in find_ids(steps.failed))
    _write_steps(report, sorted(merged), sorted(failed - merged))
    if packed.epoch:
        report.epoch = packed.epoch
        for name in _SHARD_LISTS:
            getattr(report, name)[:] = find_ids(getattr(packed, name))
    report.ClearField("packed")


def read_packed_lists(content: bytes) -> pb.PackedLists:
    """Raises DecodeError unless the content is complete, and all ids and positions in it are valid."""
    decompressor = zlib.decompressobj()
    try:
        packed = pb.PackedLists.FromString(decompressor.decompress(content, _MAX_UNPACKED_BYTES))
    except zlib.error as error:
        raise DecodeError(f"its packed lists are damaged: {error}") from None
    if not decompressor.eof:
        raise DecodeError("its packed lists are incomplete or too large")
    lists = [packed.shards, packed.kept, packed.released, packed.unnoted]
    lists += [gaps for steps in packed.steps for gaps in (steps.merged, steps.failed)]
    if sum(packed.ids) >= 2**64 or any(gaps and sum(gaps) >= len(packed.ids) for gaps in lists):
        raise DecodeError("its packed lists have an invalid id or position")
    return packed


def _pack(merged: set[_Step], failed: set[_Step], lists: Mapping[str, Sequence[int]], epoch: int) -> bytes:
    merged_from, failed_from = _group_by_source(merged), _group_by_source(failed)
    ids = sorted(set(chain(*merged_from.values(), *failed_from.values(), *lists.values())))
    positions = {shard_id: position for position, shard_id in enumerate(ids)}

    def find_gaps(shard_ids: Iterable[int]) -> list[int]:
        return _to_gaps(sorted(positions[shard_id] for shard_id in shard_ids))

    packed = pb.PackedLists(ids=_to_gaps(ids), epoch=epoch)
    for name, shard_ids in lists.items():
        getattr(packed, name)[:] = find_gaps(shard_ids)
    for source in sorted({*merged_from, *failed_from}):
        packed.steps.add(source=source, merged=find_gaps(merged_from[source]), failed=find_gaps(failed_from[source]))
    return zlib.compress(packed.SerializeToString(deterministic=True))


def _to_gaps(ascending: Iterable[int]) -> list[int]:
    return [later - earlier for earlier, later in pairwise(chain([0], ascending))]


def _group_by_source(steps: Iterable[_Step]) -> defaultdict[int, list[int]]:
    shard_ids = defaultdict(list)
    for shard_id, source in steps:
        shard_ids[source].append(shard_id)
    return shard_ids


def _read_steps(report: pb.FileReport) -> tuple[set[_Step], set[_Step]]:
    """The merged and the failed steps in the plain lists."""
    merged = set(zip(report.merged_shards[:], report.merged_sources[:], strict=False))
    failed = set(zip(report.failed_shards[:], report.failed_sources[:], strict=False))
    return merged, failed


def _write_steps(report: pb.FileReport, merged: Sequence[_Step], failed: Sequence[_Step]) -> None:
    report.merged_shards[:] = [shard_id for shard_id, _ in merged]
    report.merged_sources[:] = [source for _, source in merged]
    report.failed_shards[:] = [shard_id for shard_id, _ in failed]
    report.failed_sources[:] = [source for _, source in failed]
