"""`shard repair` waits for the pulls after a loss. The nodes are `ShardServer`s, which cannot push."""

import pytest

from etcdmeta import errors
from etcdmeta.admin import pull_wait
from etcdmeta.commands.replication import MarkMissedWrites
from tests.shard_server.engine import GARBAGE
from tests.shard_server.rig import ServerRig, fail, query, stored, write

pytestmark = pytest.mark.long

ENTRIES = [b"%d," % number for number in range(1000)]


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with ServerRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        yield rig


@pytest.fixture
def shard(rig):
    rig.start_servers(2, grace=3600)
    shard = rig.create_shard(replicas=2)
    write(shard.owners[0], shard, *ENTRIES, min_copies=2)
    return shard


def stop(rig, server):
    server.stop()
    rig.wait_for(lambda now: now.is_live(server.node_id) is False)


def lose_last_copy(rig, shard, last, marked):
    """Leaves ``marked`` stopped."""
    stop(rig, marked)
    rig.store.execute(MarkMissedWrites(node_id=marked.node_id, marks=((shard.id, 0, last.node_id),), reason="silent"))
    last.storage.file(shard.id).unlink()
    with pytest.raises(errors.ShardUnavailable):
        query(last, shard)
    rig.wait_for(lambda now: now.shard(shard.id).owner(last.node_id).damage)


def test_after_a_repair_both_owners_have_all_entries(rig, shard):
    last, marked = shard.owners
    lose_last_copy(rig, shard, last, marked)
    marked = rig.restart(marked)
    rig.wait_for(lambda now: now.is_live(marked.node_id))
    assert "merged the copies of 1 shard" in rig.do(f"shard repair {shard.id} --yes")
    assert stored(last, shard) == stored(marked, shard) == ENTRIES


def test_a_repair_heals_a_second_damaged_owner_and_then_waits_for_its_points(rig, shard):
    last, failed = shard.owners
    rig.store.fail_owner(shard.id, failed.node_id, "by hand")
    file = failed.storage.file(shard.id)
    intact = file.read_bytes()
    file.write_bytes(intact + GARBAGE)
    failed.storage.salvage = lambda _shard_id: file.write_bytes(intact)
    last.storage.file(shard.id).unlink()
    with pytest.raises(errors.ShardUnavailable):
        query(last, shard)
    rig.wait_for(lambda now: now.shard(shard.id).owner(last.node_id).damage)

    rig.do(f"shard repair {shard.id} --yes")
    assert stored(last, shard) == stored(failed, shard) == ENTRIES


def remove_all_owners(rig, shard):
    """Keeps the group alive, which would be deleted with its last serving owner."""
    for server in shard.owners:
        rig.store.fail_owner(shard.id, server.node_id, "by hand", force=True)
    for server in shard.owners:
        rig.store.cancel_copy(shard.id, server.node_id)


def test_a_new_owner_pulls_and_is_copied_in_one_go_unless_its_pull_keeps_failing(rig, shard, monkeypatch):
    _, holder = shard.owners
    remove_all_owners(rig, shard)
    (new,) = rig.start_servers(1)
    holder.storage.before["export"] = fail
    with monkeypatch.context() as patch:
        patch.setattr(pull_wait, "PATIENCE_SECONDS", 0)
        repair = rig.run(f"shard repair {shard.id} --owner {new.node_id} --yes")
    assert (repair.code, "a pull fails" in repair.text, rig.store.latest().plans()) == (8, True, ())

    del holder.storage.before["export"]
    rig.do(f"shard repair {shard.id} --yes")
    assert [stored(server, shard) for server in shard.owners] == [ENTRIES] * 2


def test_the_advice_gives_up_a_holder_that_is_down_and_has_not_listed_its_files(rig, shard):
    last, marked = shard.owners
    lose_last_copy(rig, shard, last, marked)
    rig.do(f"rp alter {shard.database}.autogen --replicas 1 --yes")
    repair = rig.run(f"shard repair {shard.id} --yes")
    assert (repair.code, f"node {marked.node_id} is down, and must be started" in repair.text) == (8, True)
    assert "have not pulled from" in rig.do(f"node remove {marked.node_id} --force --reason lost --dry-run")
    discard = f"cluster delete-files {marked.node_id} --shard {shard.id} --discard"
    assert discard in rig.do(f"shard explain {shard.id}")
    assert rig.run(f"shard repair {shard.id}").code == 8
    dry_run = rig.do(f"{discard} --dry-run")
    assert ("will not hand over" in dry_run, "no such leftover files" in dry_run) == (True, False)
    rig.run(f"{discard} --yes")
    rig.do(f"shard repair {shard.id}")


def test_a_repair_names_a_former_owner_that_is_down(rig, shard):
    last, former = shard.owners
    stop(rig, former)
    rig.store.remove_owner(shard.id, former.node_id, force=True, reason="down")
    last.storage.file(shard.id).unlink()
    with pytest.raises(errors.ShardUnavailable):
        query(last, shard)
    rig.wait_for(lambda now: now.shard(shard.id).owner(last.node_id).damage)
    assert f"start n{former.node_id} first, if you can" in rig.run(f"shard repair {shard.id} --dry-run").text


def test_a_repair_says_that_a_first_owner_pulls_and_when_it_has(rig, shard):
    remove_all_owners(rig, shard)
    assert "and cannot pull is lost" in rig.do(f"shard repair {shard.id} --owner 1 --dry-run")
    said = rig.do(f"shard repair {shard.id} --yes")
    assert ("gets what former owners still have (n1, n2)" in said, "this data is lost" in said) == (True, False)
    assert "pulled what the former owners had of 1 shard" in said
