"""The count of a node that cannot push, beside release 0.6.0. ``scripts/compat`` runs this."""

from dataclasses import replace

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.commands.damage import CountWithoutPush
from tests.compat.versions import SECONDS, V0_6
from tests.replication.test_any_engine import restart, wait_until_healed
from tests.rigs.log_store import LogStore
from tests.store.worlds import etcd_world


@pytest.fixture
def old(new, check_out):
    return replace(new, path=check_out(V0_6))


@pytest.fixture
def db(etcd, new):
    with LogStore(etcd_world(etcd, new.cluster), new.directory) as database:
        yield database


def test_the_release_does_not_take_the_count_for_the_ability_to_push(db, old):
    (node,) = db.create(nodes=1, replicas=1)
    restart(db, node)
    (verified,) = old.run("shard verify", check=False)
    assert (verified.code, "cannot compare rows" in verified.out) == (8, True)


def test_through_its_agent_a_node_heals_and_obeys_its_count_but_cannot_raise_it(db, old, new):
    node, _ = db.create(nodes=2, replicas=2)
    image = node.take_image()
    restart(db, node)
    db.write()
    node.put_back(image)
    count = db.store.read_consistent().node_starts(node.id).count
    with (
        old.agent("other") as agent,
        MetaStore.open(f"agent://{agent.address}", cluster=new.cluster, timeout=SECONDS) as store,
    ):
        with pytest.raises(errors.UnknownCommand):
            store.execute(CountWithoutPush(node_id=node.id, count=100))
        node.store = store
        node.open_gate()
        node.start(file_search=0.02)
        wait_until_healed(db, node)

        attempt = db.store.latest().shard(1).owner(node.id).attempt
        node.file(1).unlink()
        db.store.wait_for(lambda now: (own := now.shard(1).owner(node.id)).attempt > attempt and own.serves, SECONDS)
        db.check()
        node.stop()
    assert db.store.read_consistent().node_starts(node.id).count == count
