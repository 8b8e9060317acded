"""All routes beside a secured etcd while the cluster changes. `test_table` has them in a cluster with an admin."""

import pytest

from etcdmeta.commands.cluster import UpgradeSchema
from tests.access.callers import ADMIN, LOCAL_PROGRAM, MEMBER, READER, REMOVED_NODE, STRANGER, WRITER, WRONG_TOKEN
from tests.access.setups import (
    KINDS,
    SECURED_ALL_READ,
    SECURED_BY_CERTIFICATE,
    SECURED_ETCD,
    SECURED_INSECURE,
    SECURED_SERVER_TLS,
    on_setups,
)
from tests.access.sites import run_site
from tests.access.table import GRPC, HTTP, NODE
from tests.store.worlds import require_schema

SCHEMA_OF_0_7_0 = 1


@pytest.fixture
def site(request, tmp_path, etcd_cluster):
    with run_site(request, tmp_path, etcd_cluster) as running:
        yield running


def check_that_it_has_no_effect(site, caller):
    for kind in KINDS:
        for port in (GRPC, HTTP):
            assert not site.can_create_admin(kind, port, caller), f"{kind}, {port}, as {caller.name}"
    assert not site.can_read_with_ticket(caller), caller.name


@on_setups(SECURED_ETCD, soak=(SECURED_SERVER_TLS, SECURED_BY_CERTIFICATE, SECURED_ALL_READ))
def test_a_local_stranger_gets_nothing_before_and_after_the_first_admin(site):
    def check_callers():
        site.check([STRANGER, WRONG_TOKEN, WRITER, LOCAL_PROGRAM])
        for caller in (STRANGER, WRONG_TOKEN, WRITER):
            check_that_it_has_no_effect(site, caller)
        assert site.can_read_with_ticket(LOCAL_PROGRAM)

    check_callers()
    for kind in KINDS:
        assert site.can_create_admin(kind, HTTP, LOCAL_PROGRAM), kind
    site.create_admin()
    check_callers()
    site.check([ADMIN], ports=(HTTP, NODE))
    for kind in KINDS:
        assert site.can_create_admin(kind, GRPC, LOCAL_PROGRAM), kind


@on_setups(long=(SECURED_INSECURE,), soak=())
def test_before_the_first_admin_insecure_waives_the_token(site):
    site.check([STRANGER, WRONG_TOKEN, WRITER, LOCAL_PROGRAM])


@on_setups(long=(SECURED_ETCD,), soak=(SECURED_SERVER_TLS,))
def test_a_members_token_admits_until_its_node_is_removed(site):
    site.create_admin()
    with site.run_members():
        site.check([MEMBER])
        assert site.can_read_with_ticket(MEMBER)

    site.check([REMOVED_NODE])
    check_that_it_has_no_effect(site, REMOVED_NODE)


@on_setups(long=(SECURED_ETCD,), soak=(SECURED_SERVER_TLS,))
def test_only_the_nodes_port_waits_for_the_upgrade(site):
    callers = [STRANGER, READER, LOCAL_PROGRAM]
    site.change(lambda store: require_schema(store, SCHEMA_OF_0_7_0))
    site.history.is_upgraded = False
    site.check(callers)
    site.check([WRONG_TOKEN], ports=(GRPC, HTTP))  # The manual does not say whether an open port looks at a token.
    site.create_admin()
    site.check([*callers, WRONG_TOKEN, ADMIN])
    assert site.can_read_with_ticket(STRANGER), "a node of 0.7.0 sends no token"

    site.change(lambda store: store.execute(UpgradeSchema(version=SCHEMA_OF_0_7_0 + 1)))
    site.history.is_upgraded = True
    site.check([*callers, WRONG_TOKEN, ADMIN], ports=(NODE,))
    assert not site.can_read_with_ticket(STRANGER)
