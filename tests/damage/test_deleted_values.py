"""A deleted value leaves every file, and nothing brings it back."""

import re
from unittest.mock import patch

import pyarrow.parquet as pq
import pytest

from etcdmeta import errors
from etcdmeta.commands.damage import AcceptDamage
from etcdmeta.node import DataPoint, Selection
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.backup.readers import Read, reading, wait_for_answers
from tests.damage.reference_node import ReferenceNode, on_both_storages
from tests.rigs.nodes import NOW, make_points, times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak

pytestmark = pytest.mark.long

SECRET = "occurs-nowhere-else"
DAY = 24 * 3600


def write(node, shard, value, **options):
    point = DataPoint(NOW, "cpu", {"host": "a"}, {"note": value}, **options)
    node.database.write(shard.database, [point], timeout=TIMEOUT)


def delete(node, shard):
    return node.database.delete(shard.database, selection=Selection("cpu", fields="note"), timeout=TIMEOUT)


def read_notes(node, shard):
    return [row.value for row in node.database.read(shard.database) if row.field == "note"]


def decode(path):
    """A Parquet file gives its whole dictionary, also the entries that no row uses."""
    content = path.read_bytes()
    if not content.startswith(b"PAR1"):
        return content
    values = pq.ParquetFile(path, read_dictionary=["value"]).read()["value"]
    return content + str([chunk.dictionary.to_pylist() for chunk in values.chunks]).encode()


def has_secret(folder):
    return any(SECRET.encode() in decode(path) for path in folder.rglob("*") if path.is_file())


def damage_and_heal(cluster, node, shard):
    attempt = shard.record().last_attempt
    path = node.file_with(shard, "1")
    path.write_bytes(b"XXXX" + path.read_bytes()[4:])
    read_notes(node, shard)
    cluster.wait_for(lambda now: now.shard(shard.id).last_attempt > attempt)
    shard.wait_until_all_serve()


@pytest.mark.parametrize("storage", [ParquetStorage, soak(Storage)])
def test_a_value_stays_deleted_through_a_return_a_move_a_verification_and_a_healing(cluster, storage):
    former, absent = (ReferenceNode(cluster, storage, grace=DAY) for _ in range(2))
    shard = cluster.create_shard(replicas=2, points=40)
    present, newcomer = (ReferenceNode(cluster, storage, grace=DAY) for _ in range(2))
    nodes = [former, absent, present, newcomer]
    write(former, shard, SECRET + ", overwritten")
    write(former, shard, SECRET)
    shard.move(former.database, present.database)
    absent.stop()
    assert [node for node in nodes if has_secret(node.database.storage.folder)] == [former, absent, present]

    result = delete(newcomer, shard)
    texts = {each.node_id: each.text for each in result.remaining}
    assert (result.series, result.values, set(texts)) == (1, 1, {former.id, absent.id})
    assert "until it is back" in texts[absent.id]
    assert not has_secret(present.database.storage.folder)

    absent.start(grace=DAY)
    assert read_notes(absent, shard) == []
    shard.wait_until_all_serve()
    assert not has_secret(absent.database.storage.folder)
    shard.move(present.database, newcomer.database)
    cluster.wait_for(lambda now: now.leftovers(former.id))
    assert "missing" not in cluster.do(f"shard verify {shard.id}")
    damage_and_heal(cluster, absent, shard)
    cluster.do(re.search("`etcdmeta (cluster delete-files .*)`", texts[former.id])[1] + " --yes")
    wait_until(lambda: not former.has_files(shard))

    for node in nodes:
        assert times(node.database.read(shard.database)) == times(make_points(40))
    with pytest.raises(errors.NotAcknowledged, match="deletion"):
        write(former, shard, SECRET, version=1)
    write(former, shard, "later")
    assert [read_notes(node, shard) for node in nodes] == [["later"]] * 4
    list(cluster.background.map(ReferenceNode.stop, nodes))
    assert not has_secret(cluster.folder)


def test_an_owner_that_a_restore_has_brought_back_takes_writes_and_shows_no_deleted_value(cluster):
    old = ReferenceNode(cluster, grace=DAY)
    shard = cluster.create_shard(replicas=1, points=40)
    write(old, shard, SECRET)
    new = ReferenceNode(cluster)
    cluster.do(f"backup {cluster.folder / 'backup'}")
    shard.move(old.database, new.database)
    delete(new, shard)
    list(cluster.background.map(ReferenceNode.stop, [old, new]))
    cluster.restore(cluster.folder / "backup")
    old.start()

    (point,) = make_points(1, first=40)
    with (  # The absent node may have greater versions. The write gives up at once, and not only at its timeout.
        patch("etcdmeta.node.asking.batch_router.backoff_delay", return_value=TIMEOUT),
        pytest.raises(errors.NotAcknowledged, match="etcd was restored, and the shard waits for"),
    ):
        old.database.write(shard.database, [point], timeout=TIMEOUT)
    old.database.write(shard.database, [point._replace(version=old.database.now())], timeout=TIMEOUT)
    reads = [Read("the read", lambda: times(old.database.read(shard.database)), times(make_points(41)))]
    with reading(reads):
        wait_for_answers(reads, "are reported")
        new.start()
        wait_for_answers(reads)
    old.database.write(shard.database, [point], timeout=TIMEOUT)
    old.stop()
    assert not has_secret(old.folder)


def test_a_deletion_that_a_restore_has_undone_can_be_repeated_and_the_screens_say_so(cluster):
    node = ReferenceNode(cluster, grace=DAY)
    shard = cluster.create_shard(replicas=1, points=40)
    write(node, shard, SECRET)
    cluster.do(f"backup {cluster.folder / 'backup'}")
    cluster.store.drop_policy(shard.database, "autogen")
    cluster.store.create_policy(shard.database, "short", duration="7d", default=True)
    delete(node, shard)
    node.stop()
    assert "deleted after the backup" in cluster.do(f"restore {cluster.folder / 'backup'} --dry-run --cluster trial")
    cluster.restore(cluster.folder / "backup")
    node.start(grace=DAY)

    step = "repeat the deletions of points"
    assert step in cluster.run("health").text
    assert step in cluster.do("cluster files")
    cluster.do("cluster merge")
    with pytest.raises(errors.ClusterHeld):
        delete(node, shard)
    assert step in cluster.do("cluster release --yes")
    assert read_notes(node, shard) == [SECRET]

    assert delete(node, shard).remaining == ()
    assert times(node.database.read(shard.database)) == times(make_points(40))
    node.stop()
    assert not has_secret(cluster.folder)


@on_both_storages
def test_files_that_were_set_aside_lose_the_value(cluster, storage):
    node, other = (ReferenceNode(cluster, storage) for _ in range(2))
    shard = cluster.create_shard(replicas=2, points=40)
    write(node, shard, SECRET)
    damage_and_heal(cluster, node, shard)
    assert has_secret(node.database.storage.folder / f"{shard.id}.damaged")

    assert delete(other, shard).remaining == ()
    assert not has_secret(node.database.storage.folder)


def test_the_last_copy_keeps_its_tombstones_through_a_salvage(cluster, monkeypatch):
    def fail(*_):
        raise OSError

    node = ReferenceNode(cluster)
    shard = cluster.create_shard(replicas=1, points=40)
    write(node, shard, SECRET)
    with monkeypatch.context() as patch:
        patch.setattr(ParquetStorage, "erase_rows", fail)
        delete(node, shard)
        node.file_with(shard, "1").write_bytes(b"XXXX")
        assert cluster.run(f"shard verify {shard.id}").code != 0
    cluster.wait_for(lambda now: not now.shard(shard.id).intact_owners())
    cluster.store.execute(AcceptDamage(shard_id=shard.id, node_id=node.id))
    cluster.wait_for(lambda now: now.shard(shard.id).intact_owners())

    assert read_notes(node, shard) == []
    assert delete(node, shard).values == 0
    assert not has_secret(node.database.storage.folder)
