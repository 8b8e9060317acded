"""Backups are complete, and any damage to the file is found and reported with its position."""

from __future__ import annotations

import hashlib
import random
import struct
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from etcdmeta.backup.create import read_metadata, write_backup
from etcdmeta.backup.file import BLOCK_BYTES, MAGIC, ArchiveDamaged, encode_backup, is_backup, parse_backup
from etcdmeta.cache.metadata import load_metadata
from etcdmeta.errors import NotInitialised, RecordUnreadable, Refused
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_secret
from etcdmeta.records.pb import backup_pb2 as pb
from etcdmeta.records.pb import records_pb2
from etcdmeta.records.transaction import KeyValue, Put, Transaction
from etcdmeta.testing import local_store
from tests.backup.sample_cluster import NOW, fill_cluster, visible_lists

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.store import MetaStore

HEADER = pb.BackupHeader(cluster_id=7, generation=5)


@pytest.fixture(scope="module")
def store() -> Iterator[MetaStore]:
    with local_store() as filled:
        fill_cluster(filled)
        yield filled


@pytest.fixture(scope="module")
def backup(store: MetaStore, tmp_path_factory: pytest.TempPathFactory) -> bytes:
    path = tmp_path_factory.mktemp("b") / "b"
    write_backup(store, path, now=NOW)
    return path.read_bytes()


def required_records() -> list[KeyValue]:
    """The records that every backup must have."""
    cluster = records_pb2.Cluster(cluster_id=7, epoch=9, generation_base=2).SerializeToString()
    return [KeyValue(keys.CLUSTER, cluster), KeyValue(keys.GENERATION, b"", version=3)]


def test_a_backup_is_recognised(backup: bytes) -> None:
    assert is_backup(backup[:16])
    assert not is_backup(b'{"apiVersion": "etcdmeta/v1"')
    assert not is_backup(b"")


def test_a_backup_contains_all_metadata(store: MetaStore, backup: bytes) -> None:
    data, found = read_metadata(store), load_metadata(parse_backup(backup).records)
    assert visible_lists(found.snapshot) == visible_lists(data.snapshot)
    assert (found.password_hashes, found.max_ids) == (data.password_hashes, data.max_ids)
    assert found.max_ids["node"] == 4
    assert {user.name for user in found.snapshot.users()} == {"zoe", "ann", 'O\'Hara "q"'}
    assert all(hashed.startswith(b"$2a$") for hashed in found.password_hashes.values())
    shards = [shard for group in found.snapshot.groups() for shard in group.shards]
    assert {str(o.status) for shard in shards for o in shard.owners} == {"active", "copying", "leaving", "failed"}


def test_any_changed_bit_is_noticed(backup: bytes, rng: random.Random) -> None:
    offsets = (
        {rng.randrange(len(backup)) for _ in range(400)} | set(range(120)) | set(range(len(backup) - 120, len(backup)))
    )
    for at in sorted(offsets):
        damaged = bytearray(backup)
        damaged[at] ^= 1 << rng.randrange(8)
        with pytest.raises(ArchiveDamaged):
            parse_backup(bytes(damaged))


def test_a_truncated_file_is_noticed(backup: bytes, rng: random.Random) -> None:
    for end in sorted({rng.randrange(len(backup)) for _ in range(200)} | set(range(40))):
        with pytest.raises(ArchiveDamaged):
            parse_backup(backup[:end])
    with pytest.raises(ArchiveDamaged, match="continues after the end"):
        parse_backup(backup + b"\0")


def test_missing_and_swapped_blocks_are_noticed() -> None:
    many = [KeyValue(b"ids/%d" % n, bytes(BLOCK_BYTES)) for n in range(3)]
    backup = encode_backup(HEADER, [*many, *required_records()])
    offsets = [len(b"etcdmeta backup\n")]
    while offsets[-1] < len(backup):
        offsets.append(offsets[-1] + 8 + int.from_bytes(backup[offsets[-1] :][:4], "big"))
    _, one, two, three, *_ = offsets
    with pytest.raises(ArchiveDamaged, match="SHA-256"):
        parse_backup(backup[:one] + backup[two:])
    with pytest.raises(ArchiveDamaged, match="out of order"):
        parse_backup(backup[:one] + backup[two:three] + backup[one:two] + backup[three:])


@pytest.mark.parametrize(
    ("records", "message"),
    [
        ([], "missing or unreadable"),
        ([KeyValue(keys.CLUSTER, b"\xff", 1, 1, 1), required_records()[1]], "missing or unreadable"),
        (
            [*required_records(), KeyValue(b"state/live/0000000000000001", b"", 1, 1, 1)],
            "does not belong in a backup",
        ),
        (required_records()[:1], "does not match the header"),
    ],
)
def test_invalid_content_is_refused(records: list[KeyValue], message: str) -> None:
    with pytest.raises(ArchiveDamaged, match=message):
        parse_backup(encode_backup(HEADER, records))


def frame(**content) -> bytes:
    block = pb.BackupBlock(**content).SerializeToString()
    return struct.pack(">II", len(block), zlib.crc32(block, zlib.crc32(len(block).to_bytes(4, "big")))) + block


def test_a_newer_format_is_refused() -> None:
    with pytest.raises(ArchiveDamaged, match="format version 2, written by etcdmeta 9"):
        parse_backup(MAGIC + frame(header=pb.BackupHeader(oldest_reader=2, made_by="etcdmeta 9")))


FILES, LATER = keys.file_report(1), b"state/later/1"


def foreign_backup(counted, counts, *, uncounted=(), total=None):
    """The file of another release, with the required records and further keys."""
    records = sorted([*required_records(), *(KeyValue(key, b"") for key in counted)])
    block = pb.BackupRecords(
        records=[{"key": r.key, "value": r.value, "version": r.version} for r in records],
        uncounted=[{"key": key} for key in uncounted],
    )
    content = MAGIC + frame(header=HEADER) + frame(records=block)
    counts = {"cluster": 1, "generation": 1, **counts}
    end = pb.BackupEnd(sha256=hashlib.sha256(content).digest(), records=total or len(records), counts=counts)
    return content + frame(end=end)


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(foreign_backup([FILES, LATER], {"other": 2}), id="88be9b4 knows neither kind"),
        pytest.param(foreign_backup([FILES, LATER], {"file report": 1, "other": 1}), id="db753f9 knows one"),
        pytest.param(foreign_backup([FILES, LATER], {"file report": 1, "later": 1}), id="the writer knows both"),
        pytest.param(foreign_backup([], {}, uncounted=[FILES, LATER]), id="the writer counts neither"),
    ],
)
def test_a_backup_opens_whichever_kinds_its_writer_knows(content):
    backup = parse_backup(content)
    assert [record.key for record in backup.records] == [keys.CLUSTER, FILES, keys.GENERATION, LATER]
    assert backup.end.records == 4
    assert backup.end.counts == {"cluster": 1, "file report": 1, "generation": 1, "other": 1}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (foreign_backup([FILES], {"other": 2}), "does not match its summary"),
        (foreign_backup([FILES], {"node": 1}), "does not match its summary"),
        (foreign_backup([FILES], {}), "does not match its summary"),
        (foreign_backup([FILES], {"other": 1}, total=4), "does not match its summary"),
        (foreign_backup([], {"other": 1}, uncounted=[FILES], total=3), "does not match its summary"),
        (foreign_backup([FILES], {"other": 1}, uncounted=[FILES]), "out of order"),
        (foreign_backup([], {}, uncounted=[LATER, FILES]), "out of order"),
        (foreign_backup([], {}, uncounted=[keys.liveness(1)]), "does not belong in a backup"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_wrong_counts_and_wrong_uncounted_records_are_damage(content, message):
    with pytest.raises(ArchiveDamaged, match=message):
        parse_backup(content)


def test_file_reports_are_stored_whole_and_checked():
    reports = [KeyValue(keys.file_report(n), bytes([n]) * (BLOCK_BYTES // 2), n, n + 1, 2) for n in range(1, 6)]
    records = sorted([*required_records(), *reports])
    content = encode_backup(HEADER, records)
    assert parse_backup(content).records == records
    with pytest.raises(ArchiveDamaged, match="checksum"):
        parse_backup(content.replace(b"\3\3\3\3", b"\3\3\3\4", 1))


def test_unreadable_records_are_kept_and_listed(tmp_path: Path) -> None:
    with local_store() as store:
        store.create_database("a")
        key = store.keyspace.absolute(b"state/node/00000000000000ff")
        generation = store.keyspace.absolute(keys.GENERATION)
        value = records_pb2.Generation(nonce=1).SerializeToString()
        store.strategy.transact(Transaction((), (Put(key, b"\xff\xff"), Put(generation, value))), deadline=float("inf"))
        store.wait_for(lambda snapshot: snapshot.unreadable)
        written = write_backup(store, tmp_path / "b", now=NOW)
        assert written.unreadable == [b"state/node/00000000000000ff"]
        with pytest.raises(RecordUnreadable, match="1 records cannot be decoded"):
            load_metadata(written.records)


def test_a_backup_works_after_compaction(tmp_path: Path) -> None:
    """Other programs write to the same etcd, and the revision of the cluster's last change is compacted."""
    with local_store() as store:
        store.create_user("u", "a password")
        cluster = store.strategy.cluster  # type: ignore[attr-defined]
        for number in range(9):
            store.strategy.transact(Transaction((), (Put(b"/other/%d" % number, b""),)), deadline=float("inf"))
        cluster.compact(cluster.revision)
        assert len(read_metadata(store).password_hashes) == 1
        assert write_backup(store, tmp_path / "b", now=NOW).end.counts["secret"] == 1


def test_an_existing_file_is_only_replaced_on_request(tmp_path: Path) -> None:
    path = tmp_path / "b"
    with local_store(init=False) as empty:
        with pytest.raises(NotInitialised):
            write_backup(empty, path, now=NOW)
        assert list(tmp_path.iterdir()) == []
    with local_store() as store:
        path.write_text("mine")
        with pytest.raises(Refused, match="already exists"):
            write_backup(store, path, now=NOW)
        assert path.read_text() == "mine"
        write_backup(store, path, now=NOW, overwrite=True)
        assert [entry.name for entry in tmp_path.iterdir()] == ["b"]


def test_password_hashes_are_in_the_backup_but_not_in_the_repr(store: MetaStore, backup: bytes) -> None:
    data = read_metadata(store)
    (first, *_) = data.password_hashes.values()
    assert first in backup
    assert first.decode() not in repr(data)
    assert decode_secret(records_pb2.Secret(bcrypt_hash=first).SerializeToString()) == first
