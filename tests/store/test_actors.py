"""The history names etcd's user, and only if etcd has accepted that user's password."""

import pytest

from etcdmeta import MetaStore
from etcdmeta.placement import plan_rebalance
from etcdmeta.testing.stores import serve_agent
from tests.store.worlds import TIMEOUT

PASSWORD = "correct-horse"


def test_a_user_is_named_for_commands_and_plans_also_through_an_agent(etcd_cluster_factory):
    etcd = etcd_cluster_factory(1)
    etcd.enable_auth(PASSWORD)

    def sign_in(actor):
        return MetaStore.open(etcd.endpoints, user="root", password=PASSWORD, actor=actor, timeout=TIMEOUT)

    with sign_in("ann@laptop") as store, serve_agent(store) as agent, sign_in("x" * 300) as verbose:
        store.init_cluster()
        with MetaStore.open(f"agent://{agent.address}", actor="bob@desk", timeout=TIMEOUT) as client:
            client.create_database("through")
        plan = store.propose(plan_rebalance(store.read_consistent()))
        verbose.create_database("long")
        direct, delegated, proposed, long = (entry.actor for entry in store.history())

        assert direct == proposed == plan.author == store.actor == "ann@laptop as root"
        assert delegated.startswith("bob@desk via ")
        assert delegated.endswith(" as root")
        assert long.endswith("x as root")
        for name, count in [
            ("ann@laptop", 2),
            (store.actor, 2),
            ("bob@desk", 1),
            (delegated.removesuffix(" as root"), 1),
        ]:
            assert len(store.history(actors=[name])) == count
    assert PASSWORD not in etcd.etcdctl("get", "--prefix", "/", "--write-out", "fields")


@pytest.mark.long
@pytest.mark.parametrize("credentials", [{}, {"user": "root", "password": "never checked"}])
def test_no_user_is_named_while_authentication_is_off(etcd_cluster, etcd_prefix, credentials):
    with MetaStore.open(
        etcd_cluster.endpoints, cluster=etcd_prefix, actor="ann", timeout=TIMEOUT, **credentials
    ) as store:
        store.init_cluster()
        assert [entry.actor for entry in store.history()] == ["ann"]
