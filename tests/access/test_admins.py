"""All routes before the first admin, and after the last one."""

from dataclasses import replace

import pytest

from tests.access.callers import (
    ADMIN,
    ADMIN_LOGIN,
    BROWSERS,
    CERTIFIED_ADMIN,
    CERTIFIED_READER,
    CERTIFIED_WRITER,
    DATABASE,
    OF_ADMIN,
    PEER,
    READER,
    VISITOR,
)
from tests.access.setups import (
    MUTUAL_TLS,
    PLAIN,
    PUBLIC_INSECURE,
    PUBLIC_MUTUAL_TLS,
    SERVER_TLS,
    WITHOUT_RULES,
    on_setups,
)
from tests.access.sites import run_site
from tests.access.table import GRPC, NODE

DEMOTED = replace(ADMIN, name="the demoted admin", login=replace(ADMIN_LOGIN, audiences=frozenset({"users"})))
DROPPED = replace(ADMIN, name="the dropped admin", login=replace(ADMIN_LOGIN, audiences=frozenset()))


@pytest.fixture
def site(request, tmp_path, etcd_cluster):
    with run_site(request, tmp_path, etcd_cluster) as running:
        yield running


@on_setups(PLAIN, long=(SERVER_TLS, PUBLIC_MUTUAL_TLS, PUBLIC_INSECURE))
def test_the_first_admin_closes_the_ports_for_good(site):
    site.check([VISITOR, READER, BROWSERS[0], *[PEER] * site.setup.is_mutual])
    site.create_admin()
    site.change(lambda store: store.drop_user(ADMIN_LOGIN.user))
    site.check([VISITOR])


@on_setups(long=(PLAIN,))
@pytest.mark.parametrize("former_admin", [DEMOTED, DROPPED], ids=["demoted", "dropped"])
def test_users_sign_in_after_the_last_admin_and_a_restart(site, former_admin):
    site.create_admin()
    for kind, process in site.processes.items():  # so that each port has seen the password
        for port in process.addresses.keys() - {GRPC}:
            site.send(kind, port, ADMIN, "GET", f"/read?db={DATABASE}")
    if former_admin is DEMOTED:
        site.change(lambda store: store.set_admin(ADMIN_LOGIN.user, False))
    else:
        site.change(lambda store: store.drop_user(ADMIN_LOGIN.user))
    site.check([former_admin])
    site.restart()
    site.check([VISITOR, READER, former_admin])


@on_setups(long=(MUTUAL_TLS,), soak=(WITHOUT_RULES, PUBLIC_MUTUAL_TLS))
def test_a_certificate_follows_its_user(site):
    def check_admins_certificate(state, *audiences):
        certificate = replace(OF_ADMIN, audiences=frozenset(audiences))
        site.check(
            [replace(CERTIFIED_ADMIN, name=f"the certificate of {state}", certificate=certificate)], (GRPC, NODE)
        )

    site.check([CERTIFIED_WRITER, CERTIFIED_READER])
    check_admins_certificate("a future admin")
    site.create_admin()
    check_admins_certificate("an admin", *ADMIN_LOGIN.audiences)
    site.change(lambda store: store.set_admin(ADMIN_LOGIN.user, False))
    check_admins_certificate("a demoted admin", "users")
    site.change(lambda store: store.drop_user(ADMIN_LOGIN.user))
    check_admins_certificate("a dropped admin")
    site.create_admin()
    check_admins_certificate("a new admin with the same name", *ADMIN_LOGIN.audiences)
