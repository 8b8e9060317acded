"""duckdb.md works as it is printed. test_storage.py and tests/nodetest check its storage further."""

import pytest

from etcdmeta.errors import NotAcknowledged, PointsRefused
from etcdmeta.node import DataPoint, Row
from etcdmeta.node.data.batches import from_rows
from tests.docs.pages import DUCKDB_PAGE, load_program
from tests.docs.walkthrough import TUTORIAL, read_section
from tests.rigs.nodes import NOW, NodeRig
from tests.rigs.waiting import TIMEOUT
from tests.sizes import soak

pytestmark = pytest.mark.long
SPELLINGS = {
    "integer": ["0i", "-12i"],
    "float": ["4", "-1.50", ".5", "1.E-3"],
    "boolean": ["t", "FALSE"],
    "string": ['""', '"1i"', '"two\nlines"'],
}


def declare(**fields):
    """The storage class of a program that has these further fields."""
    program = load_program(DUCKDB_PAGE)
    program["FIELDS"].update(fields)
    return program["MyStorage"]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("with_node_test", [False, soak(True)])
def test_the_page_builds_a_database(follow, with_node_test):
    """In CI, tests/nodetest runs `node test` on this program."""
    *steps, node_test = read_section(DUCKDB_PAGE, "# A database on DuckDB", "## Limits of this example")
    assert node_test.text.startswith("etcdmeta node test ")
    if with_node_test:
        steps.append(node_test)
    follow([*read_section(TUTORIAL, "### Install", "### Start etcd"), *steps])


@pytest.mark.parametrize("kind", SPELLINGS)
def test_a_field_takes_only_its_type(tmp_path, kind):
    storage = declare(x=kind)(tmp_path)
    storage.create(1)
    valid = [Row(time, "air", "x", 1, value) for time, value in enumerate(SPELLINGS[kind])]
    others = [value for other, values in SPELLINGS.items() if other != kind for value in values]
    for value in [*others, "", '"', "1u", "1.5i", "nan"]:
        with pytest.raises(PointsRefused, match=f"only {kind}"):
            storage.merge(1, from_rows([*valid, Row(9, "air", "x", 1, value)]))
    storage.merge(1, from_rows(valid))


def test_a_field_that_is_written_too_early_stops_copies_until_all_nodes_have_it(etcd_cluster, etcd_prefix, tmp_path):
    old_storage, new_storage = declare(), declare(wind="float")
    known, early = (DataPoint(NOW, "cpu", {"host": "a"}, {field: "1"}) for field in ("temperature", "wind"))
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        (new,) = rig.start_nodes(1, storage=new_storage)
        (old,) = rig.start_nodes(1, storage=old_storage)
        shard = rig.create_shard(replicas=2)
        new.write(shard.database, [known])
        with pytest.raises(NotAcknowledged, match="'wind' is not declared"):
            new.write(shard.database, [early])
        assert len(shard.record().serving_owners()) == 2

        rig.store.remove_owner(shard.id, old.node_id, force=True, reason="it shall need a copy")
        new.write(shard.database, [early])
        rig.store.begin_copy(shard.id, new.node_id, old.node_id)
        rig.wait_for(lambda now: "'wind' is not declared" in now.shard(shard.id).owner(old.node_id).reason)

        old.stop(TIMEOUT)
        upgraded = rig.make_successor(old, storage=new_storage)
        upgraded.start()
        rig.do("shard repair --yes")
        shard.wait_until_all_serve()
        new.stop(TIMEOUT)
        assert [row.field for row in upgraded.read(shard.database)] == ["temperature", "wind"]
