"""A copy that may lack a tombstone confirms no write that the tombstone would delete when it returns."""

import shutil
from unittest.mock import Mock

import pytest

from etcdmeta import errors
from etcdmeta.commands.damage import AcceptDamage
from etcdmeta.copies.holder_pulling import HolderPulling
from etcdmeta.node import DataPoint, Selection
from tests.damage import faults
from tests.damage.reference_node import ReferenceNode
from tests.damage.shard_faults import delete_shard
from tests.rigs.nodes import NOW, make_points, times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak

pytestmark = pytest.mark.long

DAY = 24 * 3600


@pytest.fixture
def without_pulls(monkeypatch):
    """A pull can take long, and no write must wait for its rows."""
    monkeypatch.setattr(HolderPulling, "_plan", lambda _: {})


def write(node, shard, *, version=None):
    """Writes the deleted point again. With the version 1, the tombstone covers it."""
    point = DataPoint(NOW, "cpu", {"host": "a"}, {"load": "again"}, version=version)
    node.database.write(shard.database, [point], timeout=TIMEOUT)


def explain_refusal(node, shard):
    """The router would repeat the write until its timeout, so this asks the owner."""
    row = b'[[%d,"cpu,host=a","load",1,"again"]]' % NOW
    response, text = node.database.request("POST", f"/shard/write?ticket={shard.ticket(node.database)}", row)
    assert response.status == 503, text
    return text.decode()


def check_that_only_covered_writes_fail(node, shard):
    with pytest.raises(errors.NotAcknowledged, match="the deletion with the version"):
        write(node, shard, version=1)
    write(node, shard)


def delete_first_point(node, shard):
    node.database.delete(shard.database, NOW, NOW + 1, selection=Selection("cpu"), timeout=TIMEOUT)


def move_away(cluster, *, deletes=True):
    """Returns a shard, its former owner, and its only owner."""
    former = ReferenceNode(cluster, grace=DAY)
    shard = cluster.create_shard(replicas=1, points=3)
    if deletes:
        delete_first_point(former, shard)
    owner = ReferenceNode(cluster)
    shard.move(former.database, owner.database)
    cluster.wait_for(lambda now: now.leftovers(former.id))
    return shard, former, owner


def find_marker(node, shard, kind):
    return node.folder / "shards" / f"gate.{kind}" / str(shard.id)


def empty_tombstones(node, shard):
    faults.empty(find_marker(node, shard, "tombstones"))


def lose_rows(node, shard):
    delete_shard(node.path(shard))


def lose_rows_and_tombstones(node, shard):
    lose_rows(node, shard)
    for kind in "tombstones", "erased":
        find_marker(node, shard, kind).unlink()


def harm(cluster, node, shard, fault):
    node.stop()
    fault(node, shard)
    node.start()
    cluster.wait_for(lambda now: now.shard(shard.id).owner(node.id).damage)


def accept(cluster, node, shard):
    cluster.store.execute(AcceptDamage(shard_id=shard.id, node_id=node.id))
    cluster.wait_for(lambda now: now.shard(shard.id).owner(node.id).has_intact_copy)


def wait_for_pulls(cluster, shard):
    cluster.wait_for(lambda now: not any(owner.holders for owner in now.shard(shard.id).owners))


@pytest.mark.usefixtures("without_pulls")
@pytest.mark.parametrize("fault", [empty_tombstones, lose_rows_and_tombstones])
def test_a_last_copy_refuses_writes_until_it_has_the_tombstones_of_its_holders(cluster, fault):
    shard, former, owner = move_away(cluster)
    former.stop()
    harm(cluster, owner, shard, fault)
    assert f"etcdmeta shard repair {shard.id}" in explain_refusal(owner, shard)

    accept(cluster, owner, shard)
    owner.restart()
    assert f"may lack tombstones that are on n{former.id}" in explain_refusal(owner, shard)

    former.start(grace=DAY)
    check_that_only_covered_writes_fail(owner, shard)
    former.stop()
    owner.restart()
    write(owner, shard)


def test_a_repair_for_another_fault_also_restores_a_lost_file_of_tombstones(cluster):
    owner = ReferenceNode(cluster)
    shard = cluster.create_shard(replicas=1, points=3)
    delete_first_point(owner, shard)
    find_marker(owner, shard, "tombstones").unlink()
    owner.database._report_damage(shard.id, "it is suspect")
    cluster.wait_for(lambda now: now.shard(shard.id).owner(owner.id).damage)
    accept(cluster, owner, shard)
    owner.restart()
    check_that_only_covered_writes_fail(owner, shard)


def test_a_copy_of_such_an_owner_refuses_writes_until_the_holder_is_given_up(cluster):
    shard, former, owner = move_away(cluster)
    former.stop()
    harm(cluster, owner, shard, empty_tombstones)
    accept(cluster, owner, shard)
    successor = ReferenceNode(cluster)
    shard.move(owner.database, successor.database)
    assert f"etcdmeta node remove {former.id}" in explain_refusal(successor, shard)

    cluster.do(f"node remove {former.id} --yes")
    successor.database.store.read_consistent()
    write(successor, shard)


def test_an_older_image_of_the_last_copy_refuses_writes(cluster, tmp_path):
    owner, other = (ReferenceNode(cluster) for _ in range(2))
    shard = cluster.create_shard(replicas=2, points=3)
    owner.stop()
    shutil.copytree(owner.folder, tmp_path / "image")
    owner.start()
    delete_first_point(owner, shard)
    other.stop()
    owner.database.write(shard.database, make_points(1, first=3), timeout=TIMEOUT)

    def put_image_back(*_):
        shutil.rmtree(owner.folder)
        (tmp_path / "image").rename(owner.folder)

    harm(cluster, owner, shard, put_image_back)
    assert f"etcdmeta shard repair {shard.id}" in explain_refusal(owner, shard)
    accept(cluster, owner, shard)
    assert f"bring node {other.id} back" in explain_refusal(owner, shard)

    other.start()
    wait_for_pulls(cluster, shard)
    shard.wait_until_all_serve()
    attempt = shard.record().last_attempt
    assert times(owner.database.read(shard.database)) == [NOW + 1, NOW + 2]
    check_that_only_covered_writes_fail(owner, shard)
    assert (shard.record().last_attempt, len(shard.record().intact_owners())) == (attempt, 2)


@pytest.mark.parametrize("deletes", [True, soak(False)])
def test_a_last_copy_that_has_lost_no_tombstone_takes_writes_while_its_holder_is_down(cluster, deletes):
    shard, former, owner = move_away(cluster, deletes=deletes)
    former.stop()
    harm(cluster, owner, shard, lose_rows)
    accept(cluster, owner, shard)
    write(owner, shard)


def test_a_copy_takes_writes_if_no_other_node_can_have_its_lost_tombstones(cluster):
    owner = ReferenceNode(cluster)
    shard = cluster.create_shard(replicas=1, points=3)
    delete_first_point(owner, shard)
    harm(cluster, owner, shard, empty_tombstones)
    write(owner, shard, version=1)
    accept(cluster, owner, shard)
    assert times(owner.database.read(shard.database)) == [NOW, NOW + 1, NOW + 2]


@pytest.mark.usefixtures("without_pulls")
def test_a_forced_owner_gets_the_tombstones_before_its_first_write(cluster):
    behind, other = (ReferenceNode(cluster) for _ in range(2))
    shard = cluster.create_shard(replicas=2, points=3)
    cluster.store.fail_owner(shard.id, behind.id, "by hand")
    delete_first_point(other, shard)
    cluster.store.fail_owner(shard.id, other.id, "by hand", force=True)
    cluster.store.set_owner_status(shard.id, behind.id, "active", reason="by hand", force=True)
    behind.database.store.read_consistent()
    check_that_only_covered_writes_fail(behind, shard)


def test_a_holder_with_damaged_rows_gives_its_tombstones_before_it_pushes(cluster, monkeypatch):
    monkeypatch.setattr("etcdmeta.copies.hand_over.HandOver.choose", lambda *_: {})
    shard, former, owner = move_away(cluster)
    former.stop()
    faults.empty(former.file(shard))
    harm(cluster, owner, shard, empty_tombstones)
    accept(cluster, owner, shard)
    former.start(grace=DAY)
    cluster.wait_for(lambda now: former.id in now.shard(shard.id).damaged_holders)
    check_that_only_covered_writes_fail(owner, shard)
    assert f"awaits n{former.id}" in cluster.run("shard status").text  # Its rows are still missing.


def test_the_owner_pulls_rows_and_tombstones_from_all_holders_and_creates_no_files_there(cluster):
    former, failed = (ReferenceNode(cluster, grace=DAY) for _ in range(2))
    shard = cluster.create_shard(replicas=2, points=3)
    owner, emptied = (ReferenceNode(cluster) for _ in range(2))
    delete_first_point(former, shard)
    shard.move(former.database, emptied.database)
    shard.move(emptied.database, owner.database)
    wait_until(lambda: not emptied.has_files(shard))
    owner.database.write(shard.database, make_points(2, first=3), timeout=TIMEOUT)
    owner.database.delete(shard.database, NOW + 1, NOW + 2, selection=Selection("cpu"), timeout=TIMEOUT)
    failed.stop()
    cluster.store.fail_owner(shard.id, failed.id, "by hand")
    harm(cluster, owner, shard, lose_rows_and_tombstones)

    create = emptied.database.storage.create = Mock(wraps=emptied.database.storage.create)
    accept(cluster, owner, shard)
    cluster.wait_for(lambda now: now.shard(shard.id).owner(owner.id).holders == (failed.id,))
    assert times(owner.database.read(shard.database)) == [NOW + 1, NOW + 2]
    assert find_marker(owner, shard, "tombstones").read_text().count('"version"') == 1
    create.assert_not_called()
    assert list((emptied.folder / "shards").glob(f"gate.*/{shard.id}")) == []

    failed.start()
    wait_for_pulls(cluster, shard)
    assert times(owner.database.read(shard.database)) == [NOW + 2, NOW + 3, NOW + 4]
