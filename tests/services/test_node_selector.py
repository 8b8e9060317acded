"""Nodes of two kinds on a real etcd: an operator's commands make the plans, and the services apply them."""

import shlex
from contextlib import closing

import pytest

from etcdmeta.commands.node import DrainNode
from etcdmeta.services.repair import RepairService
from etcdmeta.store.metastore import open_strategy
from tests.cli.conftest import cli, environ  # noqa: F401
from tests.reference.guide import start_etcd
from tests.services.applying.plans import HOUR
from tests.services.applying.test_new_targets import Scene
from tests.store.worlds import World

GROUPS = 3


class Site(Scene):
    """Nodes 1 to 5 have an SSD, and 6 to 8 have none. The databases ``fast`` and ``any`` begin on all of them."""

    def __init__(self, world, command_line, variables):
        super().__init__(world)
        self._command_line, self._variables = command_line, variables
        for number in range(1, 9):
            self.store.add_node(f"db-{number}:1", {"disk": "ssd" if number <= 5 else "hdd"})
        for database in ("fast", "any"):
            self.store.create_database(database, replicas=2, group_duration="1h")
            for hour in range(GROUPS):
                self.store.create_shard_group(database, "autogen", hour * HOUR)

    def type(self, line):
        result = self._command_line(*shlex.split(line), env=self._variables)
        assert result.code == 0, result.out + result.err
        self.store.read_consistent()
        return result

    def finish_plans(self):
        self.run()
        assert {plan.state for plan in self.store.latest().plans()} == {"done"}

    def drain(self, node_id):
        self.type(f"node drain {node_id} --yes --detach")
        self.finish_plans()
        assert node_id not in self.find_nodes("fast") | self.find_nodes("any")

    def rebalance(self):
        self.type("plan rebalance --detach")
        self.finish_plans()
        again = self.type("plan rebalance")
        assert "nothing to move" in again.out + again.err

    def list_owners(self, database):
        """Returns the nodes of each shard, and checks that it has two active owners."""
        shards = [shard for group in self.store.latest().policy(database).groups() for shard in group.shards]
        assert {tuple(owner.status for owner in shard.owners) for shard in shards} == {("active", "active")}
        return [{owner.node_id for owner in shard.owners} for shard in shards]

    def find_nodes(self, database):
        return set().union(*self.list_owners(database))

    def count_copies_on(self, *node_ids):
        return sum(len(owners.intersection(node_ids)) for owners in self.list_owners("fast"))

    def count_misplaced(self):
        summary = self.type("shard status --rp fast.autogen -o json").json["summary"]
        assert summary["verdict"] == "ok"
        return summary["misplaced"]


@pytest.fixture(params=["open", pytest.param("secured", marks=pytest.mark.long)])
def site(request, cli, etcd_binaries, tmp_path):  # noqa: F811
    """The secured etcd is that of the production guide, with TLS and an operator's password."""
    if request.param == "secured":
        installed = start_etcd(tmp_path, request.getfixturevalue("etcd_cluster_factory"))
        etcd, settings = installed.etcd, installed.client_settings()
    else:
        etcd, settings = request.getfixturevalue("etcd_cluster"), {"cluster": request.getfixturevalue("etcd_prefix")}
    variables = {f"ETCDMETA_{name.upper()}": value for name, value in settings.items()}
    variables |= {"ETCDMETA_ENDPOINTS": ",".join(etcd.endpoints), "ETCDMETA_TIMEOUT": "60s"}
    name = settings.pop("cluster")
    with closing(World("etcd", name, lambda: open_strategy(etcd.endpoints, **settings), etcd.compact)) as world:
        site = Site(world, cli, variables)
        with closing(site.rounds):
            yield site


def test_drains_repairs_and_new_labels_keep_a_policy_on_its_nodes(site, new_context):
    """Each step builds on the owners that the earlier ones have left."""
    site.type("rp alter fast.autogen --nodes disk=ssd")
    site.store.create_shard_group("fast", "autogen", GROUPS * HOUR)
    assert site.count_misplaced() == site.count_copies_on(6, 7, 8) == 3 * GROUPS
    unselected = site.list_owners("any")
    site.rebalance()
    assert (site.find_nodes("fast"), site.count_misplaced()) == ({1, 2, 3, 4, 5}, 0)
    assert site.list_owners("any") == unselected

    site.drain(1)
    assert site.find_nodes("fast") == {2, 3, 4, 5}

    site.kill(2)
    assert RepairService(delay=0.0).run(new_context(site.store, "repair")).startswith("started plan")
    new_context.release()
    site.finish_plans()
    assert (site.find_nodes("fast"), site.count_misplaced()) == ({3, 4, 5}, 0)

    site.type("node label 5 disk=hdd")
    site.type("node label 6 disk=ssd")
    assert site.count_misplaced() == site.count_copies_on(5) > 0
    site.rebalance()
    assert (site.find_nodes("fast"), site.count_misplaced()) == ({3, 4, 6}, 0)
    assert site.find_nodes("any") == {3, 4, 5, 6, 7, 8}

    # The target of a plan leaves before the first copy.
    site.type("node label 6 disk=hdd")
    site.type("node label 7 disk=ssd")
    site.type("plan rebalance --detach")
    snapshot = site.store.latest()
    assert any((move.from_node, move.to_node) == (6, 7) for move in snapshot.plan_moves(snapshot.plans()[-1].id))
    site.store.execute(DrainNode(node_id=7))
    site.finish_plans()
    assert site.find_nodes("fast") == {3, 4}

    # Only one matching node is left, and enough copies come first.
    site.drain(3)
    assert all(4 in owners for owners in site.list_owners("fast"))
    assert site.count_misplaced() == len(site.list_owners("fast"))

    site.type("node undrain 7")
    site.rebalance()
    assert (site.find_nodes("fast"), site.count_misplaced()) == ({4, 7}, 0)
