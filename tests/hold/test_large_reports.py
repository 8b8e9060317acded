"""File reports of 100,000 shards fit into a record and into the requests to an agent."""

import zlib

import pytest

from etcdmeta.agent.limits import Limits
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.errors import InvalidInput
from etcdmeta.model.files_after_restore_record import FileReport, MergeState
from etcdmeta.model.files_after_restore_rules import next_report
from etcdmeta.records import codec, keys
from etcdmeta.records.packed_reports import read_packed_lists
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.rpc.commands import command_from_wire, command_to_wire

SHARDS = 100_000
IDS = tuple(range(2**40, 2**40 + 900, 3))
STEPS = [(shard_id, source) for shard_id in IDS for source in (2, 2**63)]
MERGED, FAILED = STEPS[::3], STEPS[1::3]
REPORT = FileReport(
    node_id=1,
    epoch=7,
    shards=IDS,
    kept=IDS[:100],
    released=IDS[-50:],
    is_final=True,
    merge=MergeState.RUNNING,
    merged_shards=tuple(shard_id for shard_id, _ in MERGED),
    merged_sources=tuple(source for _, source in MERGED),
    failed_shards=tuple(shard_id for shard_id, _ in FAILED),
    failed_sources=tuple(source for _, source in FAILED),
    failure="no answer",
)


def decode(value):
    return codec.decode_record(FileReport, (value, 0, 0), (1,))


@pytest.fixture
def encode(monkeypatch):
    """Encodes a report as if records had a smaller limit. Returns the message."""

    def encode_within(report, limit):
        monkeypatch.setattr(codec, "_MAX_PLAIN_REPORT_BYTES", limit)
        value = codec.encode_record(report)
        assert decode(value).model_dump() == report.model_dump()
        return pb.FileReport.FromString(value)

    return encode_within


def test_a_report_is_packed_only_while_it_is_too_large(encode):
    plain = encode(REPORT, 1 << 20)
    assert (plain.packed, tuple(plain.merged_shards)) == (b"", REPORT.merged_shards)

    packed = encode(REPORT, 1000)
    assert (packed.kept, packed.merged_shards) == ([], [])
    assert encode(decode(packed.SerializeToString()), 1 << 20) == plain


def test_a_stored_report_of_which_only_the_steps_are_packed_is_read(encode):
    steps = read_packed_lists(encode(REPORT, 1000).packed)
    message = encode(REPORT, 1 << 20)
    message.packed = zlib.compress(pb.PackedLists(ids=steps.ids, steps=steps.steps).SerializeToString())
    for name in ("merged_shards", "merged_sources", "failed_shards", "failed_sources"):
        message.ClearField(name)
    assert decode(message.SerializeToString()).model_dump() == REPORT.model_dump()

    # A release that knew no packing has written over it.
    message.merged_shards.append(FAILED[0][0])
    message.merged_sources.append(FAILED[0][1])
    report = decode(message.SerializeToString())
    assert set(zip(report.merged_shards, report.merged_sources, strict=True)) == {*MERGED, FAILED[0]}
    assert list(zip(report.failed_shards, report.failed_sources, strict=True)) == FAILED[1:]
    message.merge = MergeState.REQUESTED
    assert decode(message.SerializeToString()).failed_shards == ()


@pytest.mark.parametrize(
    "packed",
    [
        b"not zlib",
        zlib.compress(pb.PackedLists(ids=[1]).SerializeToString())[:-2],
        zlib.compress(b"\xff"),
        zlib.compress(pb.PackedLists(ids=[1], epoch=1, kept=[1]).SerializeToString()),
        zlib.compress(pb.PackedLists(ids=[2**63, 2**63]).SerializeToString()),
    ],
)
def test_a_report_with_invalid_packed_lists_is_quarantined(packed):
    with pytest.raises(ValueError, match="not a valid FileReport"):
        codec.check_value(keys.RecordKind.FILE_REPORT, pb.FileReport(packed=packed).SerializeToString())


@pytest.mark.parametrize("gaps", [[], [-1], [1.5], ["x"], [None], "1"])
def test_invalid_gaps_are_refused(gaps):
    message = command_to_wire(ReportFiles(node_id=1, epoch=1))
    message.fields.update({"kept": {"gaps": gaps}})
    with pytest.raises(InvalidInput, match="kept"):
        command_from_wire(message)


def test_a_released_shard_is_forgotten_once_the_node_serves_it(site):
    store = site.store
    store.accept_restore()
    epoch = store.snapshot().position.epoch
    store.execute(ReportFiles(node_id=2, epoch=epoch, shards=(1, 2), kept=(1, 2), is_final=True))
    store.release_files(2, [1, 2])
    store.begin_copy(1, 1, 2)
    store.finish_copy(1, 2, attempt=1)
    snapshot = store.snapshot()
    assert next_report(snapshot, 2, snapshot.file_report(2), {1, 2}, 10**6).released == (2,)
    store.execute(ReportFiles(node_id=2, epoch=epoch, shards=(1, 2), is_final=True))
    assert store.snapshot().file_report(2).released == (2,)


@pytest.mark.long
def test_the_report_of_100_000_shards_with_the_largest_ids_fits(site, rng):
    """Random ids of 64 bits cannot be compressed, so this is the worst case."""
    ids = tuple(sorted({rng.getrandbits(64) for _ in range(SHARDS)}))
    site.store.accept_restore()
    message = command_to_wire(ReportFiles(node_id=1, epoch=site.store.snapshot().position.epoch, shards=ids, kept=ids))
    assert message.ByteSize() < Limits().max_request_bytes - 4096

    site.store.execute(command_from_wire(message), timeout=60)

    report = site.store.snapshot().file_report(1)
    assert (report.shards, report.kept) == (ids, ids)
