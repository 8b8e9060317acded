"""Passwords that are remembered: across commits and outages, but not after they have changed."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest.mock import Mock

import bcrypt
import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.commands.damage import RaiseStartCount
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.user import SetPassword
from etcdmeta.store.logins import Logins
from etcdmeta.store.passwords import hash_password
from tests.agent.test_liveness_reports import Heartbeats
from tests.store.conftest import runs_on
from tests.store.worlds import wait_until


@pytest.fixture(autouse=True)
def checks(monkeypatch):
    monkeypatch.setattr(bcrypt, "checkpw", Mock(wraps=bcrypt.checkpw))
    return bcrypt.checkpw


@pytest.mark.long
@runs_on("agent")
def test_only_a_new_password_costs_bcrypt(world, checks):
    store = world.open()
    store.init_cluster()
    store.create_user("ann", "one")
    logins, together = Logins(store), threading.Barrier(8, timeout=60)
    with ThreadPoolExecutor(8) as pool:
        assert {*pool.map(lambda _: (together.wait(), logins.check("ann", "one").name)[1], range(8))} == {"ann"}
    store.create_database("unrelated")
    assert logins.check("ann", "one")
    assert checks.call_count == 1
    assert logins.check("ann", "guess") is logins.check("bob", "one") is None
    assert logins.find("ann", "one")
    store.set_password("ann", "two")
    assert logins.check("ann", "one") is None
    assert logins.check("ann", "two")
    store.drop_user("ann")
    assert logins.check("ann", "two") is None


def test_the_reports_of_nodes_cause_no_check(local, monkeypatch):
    store = local.open()
    node_id = store.add_node("db-1:8088").id
    store.create_user("ann", "one")
    logins = Logins(store)
    assert logins.check("ann", "one")
    for count in (1, 2):
        store.execute(RaiseStartCount(node_id=node_id, count=count))
        wait_until(lambda: logins.find("ann", "one"), "the login is still valid")

    monkeypatch.setattr(logins, "_read_later", lambda unread: None)  # the login must end before the ledger is read
    new_password = SetPassword(name="ann", password_hash=hash_password("two"))
    store.execute_all([RaiseStartCount(node_id=node_id, count=3), new_password])
    store.execute(RaiseStartCount(node_id=node_id, count=4))
    assert logins.find("ann", "one") is None


def test_outage(etcd_cluster, etcd_prefix, proxy_factory):
    proxy, names = proxy_factory(etcd_cluster.endpoints[0]), ["kept", "changed", "batch", "replaced"]
    with ExitStack() as stack:
        store = stack.enter_context(MetaStore.open(proxy.address, cluster=etcd_prefix, sync=False, timeout=60))
        store.init_cluster()
        logins, strict = Logins(store), Logins(store, grace=0)
        for name in names:
            store.create_user(name, "pw")
            assert logins.check(name, "pw") == strict.check(name, "pw") is not None
        store.set_password("changed", "new")
        store.execute_all([CreateDatabase(name="d"), SetPassword(name="batch", password_hash=hash_password("new"))])
        store.drop_user("replaced")
        store.create_user("replaced", "new")
        wait_until(lambda: not any(logins.find_earlier(name, "pw") for name in names[1:]), "the changes are noticed")
        store.internal._timeout = 0.05
        proxy.cut()
        assert logins.check("kept", "pw")
        wait_until(lambda: store.freshness().state != "live", "the outage is noticed")
        assert logins.find("kept", "pw")
        for checker, name, password in [(strict, "kept", "pw"), (logins, "kept", "x"), (logins, "changed", "pw")]:
            with pytest.raises(errors.Unavailable):
                checker.check(name, password)


@pytest.mark.long
@pytest.mark.parametrize("is_large", [False, True])
def test_a_password_that_was_changed_during_one_outage_is_invalid_in_the_next(
    etcd_cluster_factory, proxy_factory, is_large
):
    """The nodes of a large cluster forget all logins, instead of reading the ledger."""
    etcd = etcd_cluster_factory(members=1)
    proxy = proxy_factory(etcd.endpoints[0])
    with (
        MetaStore.open(etcd.endpoints, timeout=60) as admin,
        MetaStore.open(proxy.address, sync=False, timeout=60) as store,
    ):
        store.init_cluster()
        Heartbeats(admin, 21 if is_large else 0)
        logins = Logins(store)
        for name in ("kept", "changed"):
            store.create_user(name, "first")
            store.set_password(name, "pw")
            assert logins.check(name, "pw")
        proxy.cut()
        admin.set_password("changed", "new")
        admin.create_database("one")
        admin.create_database("two")
        etcd.compact(etcd.revision())
        proxy.heal()
        wait_until(lambda: not logins.find_earlier("changed", "pw"), "the change is noticed")
        assert (logins.find_earlier("kept", "pw") is None) is is_large


def test_a_wrong_password_is_hashed_once_and_works_as_soon_as_it_is_set(local, checks):
    store = local.open()
    store.init_cluster()
    store.create_user("ann", "one")
    logins = Logins(store)
    for _ in range(2):
        assert [logins.check(name, "two") for name in ("ann", "bob", "eve")] == [None] * 3
    assert checks.call_count == 3  # With fewer, the time of a refusal would show that bob and eve are both unknown.
    store.set_password("ann", "two")
    store.create_user("bob", "two")
    assert [logins.check(name, "two").name for name in ("ann", "bob")] == ["ann", "bob"]


@pytest.mark.long
def test_guesses_displace_no_password_that_keeps_coming(local, checks, monkeypatch):
    monkeypatch.setattr("etcdmeta.store.passwords.MAX_WRONG_PASSWORDS", 2)
    store = local.open()
    store.init_cluster()
    store.create_user("ann", "right")
    for password in ("right", "old", "guess 1", "old", "guess 2", "old", "right", "guess 1"):
        assert store.verify_password("ann", password) is (password == "right")
    assert [call.args[0] for call in checks.call_args_list] == [b"right", b"old", b"guess 1", b"guess 2", b"guess 1"]
