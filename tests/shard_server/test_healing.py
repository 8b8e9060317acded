"""Lost, old and corrupt copies heal. Only a corrupt one is salvaged, and none is dropped."""

import errno
import shutil
from functools import partial
from unittest.mock import Mock

import pytest

from etcdmeta import errors
from etcdmeta.model.start_counts import find_start_count
from etcdmeta.report.leftover_notices import find_stuck_files
from tests.rigs.waiting import wait_until
from tests.shard_server.engine import GARBAGE, FileEngine
from tests.shard_server.rig import expect_refusal, fail, query, stored, write

ENTRIES = [b"%d," % number for number in range(150)]


@pytest.fixture
def last_copy(rig):
    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    write(server, shard, *ENTRIES)
    return shard


def corrupt(server, shard):
    with server.storage.file(shard.id).open("ab") as file:
        file.write(GARBAGE)


def put_back_older_image(rig, server, shard):
    """Returns the node's next server. The image lacks the entry b"late"."""
    server.stop()
    folder = server.storage.folder
    image = shutil.copytree(folder, folder.with_name("image"))
    count = find_start_count(rig.store.read_consistent(), server.node_id)
    server = rig.restart(server)
    # On a busy machine, the stop may not wait for its own count.
    rig.wait_for(lambda now: find_start_count(now, server.node_id) > count)
    shard.wait_until_all_serve()
    write(server, shard, b"late", first=1000)
    server.stop()
    shutil.rmtree(folder)
    image.rename(folder)
    return rig.restart(server)


def wait_for_damage(rig, shard, server):
    rig.wait_for(lambda now: now.shard(shard.id).owner(server.node_id).damage)


def wait_until_healed(rig, shard):
    rig.wait_for(lambda now: all(owner.has_intact_copy for owner in now.shard(shard.id).owners))


def test_lost_files_give_no_empty_answer_and_heal_by_merging_alone(rig, shard):
    owner = shard.owners[0]
    owner.storage.file(shard.id).unlink()
    assert query(owner, shard) == b"first"
    wait_until(lambda: stored(owner, shard) == [b"first"])
    wait_until_healed(rig, shard)
    assert {"salvage", "drop"}.isdisjoint(owner.storage.calls)


@pytest.mark.long
def test_a_write_inside_the_gate_does_not_hide_lost_files(shard):
    def lose_files_and_store(*arguments):
        merges._store = store
        owner.storage.file(shard.id).unlink()
        store(*arguments)

    owner, other = shard.owners
    merges = owner._serving.owner._merges
    store, merges._store = merges._store, lose_files_and_store
    write(other, shard, b"second", first=1)
    assert query(owner, shard) == b"firstsecond"
    wait_until(lambda: stored(owner, shard) == [b"first", b"second"])


@pytest.mark.long
def test_an_older_image_heals_by_merging_alone(rig, shard):
    owner = put_back_older_image(rig, shard.owners[0], shard)
    assert query(owner, shard) == b"firstlate"
    wait_until(lambda: stored(owner, shard) == [b"first", b"late"])
    assert {"salvage", "drop"}.isdisjoint(owner.storage.calls)


@pytest.mark.long
def test_a_wiped_folder_needs_consent_and_heals(rig, shard):
    owner = shard.owners[0]
    owner.stop()
    shutil.rmtree(owner.storage.folder)
    with pytest.raises(errors.GateFileLost):
        rig.restart(owner)
    owner = rig.restart(owner, shard_files="lost")
    shard.wait_until_all_serve()
    assert stored(owner, shard) == [b"first"]


@pytest.mark.long
@pytest.mark.parametrize("found_by", ["answer", "export", "store", "size"])
def test_a_corrupt_copy_is_salvaged_and_heals(rig, shard, found_by):
    def check_file(*arguments):
        if owner.storage.file(shard.id).exists():
            owner.storage.load(shard.id)
        return getattr(FileEngine, found_by)(owner.storage, *arguments)

    owner, (other,) = shard.owners[0], shard.others
    setattr(owner.storage, found_by, check_file)
    corrupt(owner, shard)
    if found_by == "export":
        rig.store.begin_copy(shard.id, owner.node_id, other.node_id)
    elif found_by == "store":
        write(other, shard, b"first")
    else:
        assert query(owner, shard) == b"first"
    wait_until(lambda: "salvage" in owner.storage.calls)
    rig.wait_for(lambda now: now.shard(shard.id).owner(owner.node_id).has_intact_copy)
    assert stored(owner, shard) == [b"first"]
    assert (owner.storage.calls.count("salvage"), owner.storage.calls.count("drop")) == (1, 0)


@pytest.mark.long
def test_a_copy_is_salvaged_although_the_disk_had_no_room_to_record_that(shard):
    owner = shard.owners[0]
    owner._engine._unreadable.add = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    corrupt(owner, shard)
    assert query(owner, shard) == b"first"
    wait_until(lambda: "salvage" in owner.storage.calls)


@pytest.mark.long
def test_a_last_copy_from_an_older_image_keeps_its_entries(rig, last_copy):
    server = put_back_older_image(rig, last_copy.owners[0], last_copy)
    wait_for_damage(rig, last_copy, server)
    with pytest.raises(errors.ShardUnavailable, match="older image"):
        query(server, last_copy)
    rig.run(f"shard repair {last_copy.id} --yes")
    wait_until_healed(rig, last_copy)
    assert query(server, last_copy) == b"".join(ENTRIES)


@pytest.mark.long
def test_a_corrupt_last_copy_is_salvaged_only_with_consent_and_also_after_a_restart(rig, last_copy):
    (server,) = last_copy.owners
    corrupt(server, last_copy)
    content = server.storage.file(last_copy.id).read_bytes()
    with pytest.raises(errors.ShardUnavailable, match="a line is garbage"):
        query(server, last_copy)
    wait_for_damage(rig, last_copy, server)
    assert "salvage" not in server.storage.calls
    server = rig.restart(server)
    server.storage.before["salvage"] = lambda: server.storage.before.pop("salvage") and fail()
    rig.run(f"shard repair {last_copy.id} --yes")
    wait_until_healed(rig, last_copy)
    assert server.storage.calls.count("salvage") == 2
    assert query(server, last_copy) == b""
    assert (server.storage.folder / f"{last_copy.id}.aside").read_bytes() == content

    # The end of the damage is durable, so that later news of an older image leads to no salvage.
    write(server, last_copy, b"new")
    server = put_back_older_image(rig, server, last_copy)
    wait_for_damage(rig, last_copy, server)
    rig.run(f"shard repair {last_copy.id} --yes")
    wait_until_healed(rig, last_copy)
    assert query(server, last_copy) == b"new"
    rig.store.drop_database(last_copy.database)
    wait_until(lambda: not list(server.storage.folder.glob(f"{last_copy.id}.*")))


@pytest.mark.long
def test_a_former_owner_keeps_the_last_intact_copy_and_the_repair_brings_it_back(rig):
    servers = rig.start_servers(2, grace=3600)
    shard = rig.create_shard(replicas=1)
    (former,) = shard.owners
    (owner,) = set(servers) - {former}
    write(former, shard, *ENTRIES)
    rig.store.begin_copy(shard.id, former.node_id, owner.node_id)
    shard.wait_until_all_serve()
    rig.store.remove_owner(shard.id, former.node_id)
    owner.storage.file(shard.id).unlink()
    with pytest.raises(errors.ShardUnavailable):
        query(owner, shard)
    wait_for_damage(rig, shard, owner)

    former = rig.restart(former, grace=0)
    rig.wait_for(lambda now: find_stuck_files(now, former.node_id))
    assert stored(former, shard) == ENTRIES
    rig.do(f"shard repair {shard.id} --yes")
    assert query(owner, shard) == b"".join(ENTRIES)
    wait_until(lambda: stored(former, shard) is None)


@pytest.mark.long
def test_nothing_is_created_on_a_missing_disk(rig, last_copy):
    rig.unexpected_errors = None
    (server,) = last_copy.owners
    folder = server.storage.folder
    away = folder.rename(folder.with_name("away"))
    folder.mkdir()
    expect_refusal(partial(write, server, last_copy, b"refused"), "disk is missing")
    folder.rmdir()  # This fails if anything was written to the mount point.
    away.rename(folder)
    assert query(server, last_copy) == b"".join(ENTRIES)
