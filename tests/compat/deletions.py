"""A node of a release that knows no deletions brings no deleted point back. ``scripts/compat`` runs this file."""

import json
from urllib.parse import urlencode

import pytest

from etcdmeta import MetaStore
from etcdmeta.commands.shard import BeginCopy, FinishCopy
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import ask_node
from etcdmeta.model.deletions import can_delete_points
from tests.compat.versions import REFERENCE_PROGRAM, SECONDS, V0_3

pytestmark = pytest.mark.parametrize("release", [V0_3])

DELETED = "cpu,host=a v=1 1"
KEPT = "cpu,host=b v=2 2"
WITH_LOW_VERSIONS = (
    "-c",
    "import etcdmeta.reference, etcdmeta.node.writing as writing\n"
    "writing.PointWriter._reserve_versions = lambda self, count: 1\n"
    "etcdmeta.reference.main()",
)
"""The release's reference node, which writes as if its clock were far behind."""


@pytest.fixture
def store(new):
    with MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store:
        yield store


@pytest.fixture
def nodes(new, store):
    """The first runs today's code, and owns the only shard. The second has not joined yet."""
    with reference_nodes(2, new.directory) as (owner, other):
        start(owner, new)
        store.create_database("mixed", replicas=1)
        assert write(owner, f"{DELETED}\n{KEPT}").status == 204
        yield owner, other


def start(node, version, program=REFERENCE_PROGRAM):
    options = "--endpoints", version.endpoints[0], "--cluster", version.cluster, "--ttl", "60"
    version.start_node(node, *options, program=program)
    node.wait_until_ready()


def write(node, lines):
    return ask_node(node.host, "/write?db=mixed", lines, timeout=SECONDS)


def read(node):
    answer = ask_node(node.host, "/read?db=mixed", timeout=SECONDS)
    assert answer.status == 200, answer
    return answer.text.splitlines()


def delete(node):
    parameters = urlencode({"db": "mixed", "q": "DELETE FROM cpu WHERE host = 'a'"})
    return ask_node(node.host, f"/query?{parameters}", "", timeout=SECONDS)


def test_a_deletion_is_refused_beside_an_older_node(old, new, store, nodes):
    """That node has run today's code before, so the release's start must also withdraw the offer in etcd."""

    def assert_refused(reason):
        answer = delete(owner)
        assert answer.status == 501, answer
        assert f"node {older.id} ({older.host}) {reason}" in answer.text
        assert read(owner) == [DELETED, KEPT]
        assert store.history(commands=["begin deletion"]) == []

    owner, older = nodes
    start(older, new)
    store.wait_for(lambda snapshot: can_delete_points(snapshot, older.id), SECONDS)
    start(older, old)
    assert_refused("does not know deletions")
    store.wait_for(lambda snapshot: snapshot.verification(older.id).starts > 1, SECONDS)
    older.stop()
    assert_refused("does not answer")


@pytest.mark.soak
def test_an_older_node_that_joins_later_neither_writes_nor_copies_past_a_deletion(old, store, nodes):
    owner, older = nodes
    (result,) = json.loads(delete(owner).text)["results"]
    assert "error" not in result
    start(older, old, WITH_LOW_VERSIONS)
    assert read(older) == [KEPT]

    (shard,) = store.create_shard_group("mixed", "", 1).shards
    store.begin_copy(shard.id, owner.id, older.id)
    store.wait_for(lambda snapshot: snapshot.shard(shard.id).owner(older.id).status != "copying", SECONDS)
    target = store.latest().shard(shard.id).owner(older.id)
    assert target.status == "failed"
    assert "does not know deletions" in target.reason

    # A router marks an owner only if another serving one has stored the points. So the older node is made one.
    begin = BeginCopy(shard_id=shard.id, source=owner.id, target=older.id)
    store.execute_all([begin, FinishCopy(shard_id=shard.id, node_id=older.id, attempt=target.attempt + 1)])
    refusal = write(older, DELETED)
    assert refusal.status == 400, refusal
    assert "the deletion with the version" in refusal.text
    assert store.history(commands=["mark missed writes"]) == []
    assert read(owner) == [KEPT]
