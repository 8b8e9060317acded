"""The record of a node's leftover files: its size, and the commands that change it."""

import pytest

from etcdmeta.commands.leftovers import DeleteLeftovers, DiscardShardFiles, ReportLeftovers
from etcdmeta.errors import InvalidInput, Refused
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.leftover_files_rules import OTHER_PROBLEM, Fate, make_batches
from etcdmeta.records.codec import encode_record
from tests.leftovers.steps import leftovers_rig, report
from tests.store.worlds import NOW, agent_world, local_world

MINUTE = 60 * 10**9


@pytest.fixture
def site(tmp_path):
    with leftovers_rig(local_world("test"), tmp_path) as site:
        yield site


def epoch(site):
    return site.store.snapshot().position.epoch


@pytest.mark.long
def test_the_size_is_bounded():
    dropped = make_batches(dict.fromkeys(range(1_000_000, 1_100_000), Fate(NOW)))
    record = Leftovers(node_id=1, epoch=1, batches=dropped)
    assert len(record.shard_ids) == 100_000
    assert len(encode_record(record)) < 310_000

    first = 2**63
    fates = {first + i: Fate(NOW + i * MINUTE, f"{i:500}" if i % 9 == 0 else "") for i in range(100_000)}
    record = Leftovers(node_id=1, epoch=1, batches=make_batches(fates, preferred={first + 99_998}))
    listed = tuple(record.shard_ids)
    assert encode_record(record.model_copy(update={"due": listed, "discarded": listed}))
    assert first + 99_998 in listed
    assert OTHER_PROBLEM in {batch.problem for batch in record.batches}
    assert all(batch.delete_at >= fates[shard_id].delete_at for batch in record.batches for shard_id in batch.shards)


def test_requests_apply_only_to_listed_leftovers_and_end_with_them(site):
    site.move(1)
    report(site, 1, 1, 2, 98)  # it owns shard 2 again
    site.store.execute(DeleteLeftovers(node_id=1, epoch=epoch(site), shard_ids=(1, 2, 98, 99), discard=True))
    record = site.store.snapshot().leftovers(1)
    assert (record.due, record.discarded) == ((1, 98), (1,))

    rest = {"node_id": 1, "epoch": epoch(site), "shards": [[98]], "delete_at": [None], "problems": [""]}
    with pytest.raises(Refused, match="was changed in the meantime"):
        site.store.execute(ReportLeftovers(seen=record.create_revision, **rest))
    site.store.execute(ReportLeftovers(seen=record.mod_revision, **rest))
    record = site.store.snapshot().leftovers(1)
    assert (record.due, record.discarded) == ((98,), ())


def test_bad_requests(site):
    with pytest.raises(Refused, match="restored"):
        site.store.execute(DeleteLeftovers(node_id=1, epoch=epoch(site) + 1, shard_ids=(1,)))
    with pytest.raises(Refused, match="node 1 owns shard 1"):
        site.store.execute(DiscardShardFiles(node_id=1, epoch=epoch(site), shard_id=1))
    good = {"node_id": 1, "epoch": epoch(site), "shards": [[9]], "delete_at": [NOW], "problems": [""]}
    for bad in ({"shards": [[-1]]}, {"delete_at": [2**63]}, {"problems": ["a\nb"]}, {"problems": []}, {"grace": -1}):
        with pytest.raises(InvalidInput):
            site.store.execute(ReportLeftovers(**good | bad))


def test_the_record_is_removed_with_its_node(site):
    report(site, 3, 99)
    site.store.remove_node(3)
    tables = site.store.snapshot().tables
    assert (len(tables.leftovers), len(tables.verifications)) == (0, 0)


@pytest.mark.long
def test_a_full_list_passes_through_an_agent(tmp_path):
    with leftovers_rig(agent_world("test", agents=1), tmp_path) as site:
        dropped = tuple(range(1_000_000, 1_100_000))
        report(site, 1, *dropped, grace=None)
        report(site, 1, 2**63, delete_at=NOW + 1, problem="123")
        site.store.execute(DeleteLeftovers(node_id=1, epoch=epoch(site), shard_ids=dropped))
        record = site.store.snapshot().leftovers(1)
        last = LeftoverBatch(shards=(2**63,), delete_at=NOW + 1, problem="123")
        assert (record.batches, record.due) == ((LeftoverBatch(shards=dropped), last), dropped)
