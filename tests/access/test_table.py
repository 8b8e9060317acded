"""All ports and routes against the table of access.md, in a cluster with an admin."""

from urllib.parse import urlencode

import pytest

from tests.access.callers import (
    ADMIN,
    ADMIN_LOGIN,
    BROWSERS,
    BROWSERS_WITH_TOKEN,
    CERTIFIED_ADMIN,
    CERTIFIED_READER,
    CERTIFIED_USERS,
    CERTIFIED_WRITER,
    DATABASE,
    FALSE_NODE,
    GUESSER,
    LOCAL_PROGRAM,
    NODE_BY_HOST,
    OTHER_DATABASE,
    PEER,
    RARE_CERTIFIED_USERS,
    READER,
    STRANGER,
    VISITOR,
    WRITER,
    WRITER_WITH_ADMINS_PASSWORD,
    WRONG_TOKEN,
)
from tests.access.probes import ANY_METHOD, POINT
from tests.access.setups import (
    ALL_READ,
    DATABASE_NODE,
    KINDS,
    LOOPBACK,
    LOOPBACK_SETUPS,
    MUTUAL_TLS,
    ONE_AUTHORITY,
    PLAIN,
    PUBLIC_INSECURE,
    PUBLIC_MUTUAL_TLS,
    PUBLIC_SETUPS,
    PUBLIC_VARIANTS,
    SECURED_BY_CERTIFICATE,
    SECURED_ETCD,
    SECURED_INSECURE,
    SECURED_SERVER_TLS,
    SERVER_TLS,
    VARIANTS,
    WITHOUT_RULES,
    on_setups,
)
from tests.access.sites import run_site
from tests.access.table import AUDIENCES, GRPC, HTTP, NODE, read_audiences
from tests.rigs.nodes import NOW

SECURED_SETUPS = (SECURED_ETCD, SECURED_INSECURE, SECURED_SERVER_TLS, SECURED_BY_CERTIFICATE)


@pytest.fixture(scope="module")
def site(request, tmp_path_factory, etcd_cluster):
    with run_site(request, tmp_path_factory.mktemp("access"), etcd_cluster) as running:
        running.create_admin()
        yield running


@on_setups(PLAIN, MUTUAL_TLS, long=PUBLIC_SETUPS)
def test_there_are_no_other_ports(site):
    for process in site.processes.values():
        assert process.sockets == set(process.addresses.values()), process.kind
        assert {route.port for route in process.routes} == set(process.addresses), process.kind


@on_setups(PLAIN)
def test_each_route_has_a_row_and_each_row_has_routes(site):
    routes = {route for process in site.processes.values() for route in process.routes if route.method != ANY_METHOD}
    assert sorted(str(route) for route in routes if site.find_rule(route) is None) == [], "add rows to access.md"
    assert sorted(map(str, set(site.table) - routes)) == [], "only access.md has these"
    assert read_audiences() == set(AUDIENCES)


@on_setups(
    PLAIN,
    MUTUAL_TLS,
    long=(SERVER_TLS, WITHOUT_RULES, *SECURED_SETUPS, *PUBLIC_SETUPS),
    soak=LOOPBACK_SETUPS + VARIANTS + PUBLIC_VARIANTS,
)
def test_clients_get_what_the_table_says(site):
    site.check(site.list_clients())


@on_setups(long=(WITHOUT_RULES,), soak=())
def test_without_rules_only_a_members_certificate_has_rights(site):
    site.check([VISITOR, NODE_BY_HOST, FALSE_NODE], ports=(GRPC, NODE))


@on_setups(MUTUAL_TLS, long=(PUBLIC_MUTUAL_TLS,), soak=(WITHOUT_RULES, ONE_AUTHORITY, ALL_READ))
def test_a_users_certificate_has_that_users_privileges(site):
    site.check(CERTIFIED_USERS, ports=(GRPC, NODE))
    site.check([CERTIFIED_ADMIN], ports=(HTTP,))


@on_setups(long=(MUTUAL_TLS,), soak=(WITHOUT_RULES, ONE_AUTHORITY, ALL_READ))
def test_a_users_certificate_with_other_names_rules_and_passwords(site):
    site.check(RARE_CERTIFIED_USERS, ports=(GRPC, NODE))


@on_setups(PLAIN, long=(PUBLIC_MUTUAL_TLS,))
def test_web_pages_reach_nothing(site):
    site.check(BROWSERS + BROWSERS_WITH_TOKEN * site.setup.asks_for_token)


def list_ports_with_logins(site):
    """Of the `DatabaseNode`. The HTTP port has none for other machines without TLS."""
    setup = site.setup
    return [NODE, HTTP] if setup.http_host == LOOPBACK or setup.has_tls or setup.is_insecure else [NODE]


def read_points(site):
    return site.send(DATABASE_NODE, NODE, READER, "GET", f"/read?db={DATABASE}").text.splitlines()


def query(site, kind, port, caller, statement):
    return site.send(kind, port, caller, "POST", f"/query?{urlencode({'db': DATABASE, 'q': statement})}")


@on_setups(PLAIN, long=(PUBLIC_MUTUAL_TLS, PUBLIC_INSECURE))
def test_only_admitted_writes_and_deletions_have_an_effect(site):
    point = f"added value=1 {NOW}"
    for port in list_ports_with_logins(site):
        for caller in (STRANGER, VISITOR, GUESSER, READER, BROWSERS[0]):
            site.send(DATABASE_NODE, port, caller, "POST", f"/write?db={DATABASE}", point)
            query(site, DATABASE_NODE, port, caller, "DELETE FROM air")
            query(site, DATABASE_NODE, port, caller, "DROP MEASUREMENT air")
        query(site, DATABASE_NODE, port, WRITER, "DROP MEASUREMENT air")
        assert read_points(site) == [POINT], port

    site.send(DATABASE_NODE, NODE, WRITER, "POST", f"/write?db={DATABASE}", point)
    assert sorted(read_points(site)) == [point, POINT]
    query(site, DATABASE_NODE, list_ports_with_logins(site)[-1], ADMIN, "DROP MEASUREMENT added")
    assert read_points(site) == [POINT]


@on_setups(PLAIN, long=(PUBLIC_MUTUAL_TLS,))
def test_a_writer_reaches_no_other_database(site):
    """Each of these requests also names the database that the user has the privilege on."""
    node = site.processes[DATABASE_NODE].agent
    for port in list_ports_with_logins(site):
        for target in (
            f"/write?db={DATABASE}&db={OTHER_DATABASE}",
            f"/write?db={OTHER_DATABASE}&db={DATABASE}",
            f"/write?db={OTHER_DATABASE}&bucket={DATABASE}",
            f"/api/v2/write?bucket={OTHER_DATABASE}&db={DATABASE}",
        ):
            site.send(DATABASE_NODE, port, WRITER, "POST", target, POINT)
            assert list(node.read(OTHER_DATABASE)) == [], f"{port} {target}"


@on_setups(PLAIN, long=PUBLIC_SETUPS)
def test_only_an_admin_changes_databases_and_passwords(site):
    for kind in KINDS:
        store = site.processes[kind].agent.store
        for caller in (STRANGER, GUESSER, READER, WRITER, PEER, BROWSERS[0]):
            query(site, kind, HTTP, caller, f"DROP DATABASE {OTHER_DATABASE}")
            query(site, kind, HTTP, caller, f"SET PASSWORD FOR {ADMIN_LOGIN.user} = 'stolen'")
            assert store.read_consistent().find_database(OTHER_DATABASE), f"{kind}, as {caller.name}"
        assert store.verify_password(ADMIN_LOGIN.user, ADMIN_LOGIN.password)

        query(site, kind, HTTP, ADMIN, "CREATE DATABASE added")
        assert bool(store.read_consistent().find_database("added")) == (HTTP in list_ports_with_logins(site))


@on_setups(MUTUAL_TLS, soak=())
def test_a_writers_certificate_writes_only_to_its_database(site):
    point, node = f"added value=1 {NOW}", site.processes[DATABASE_NODE].agent
    for caller in (CERTIFIED_READER, FALSE_NODE):
        site.send(DATABASE_NODE, NODE, caller, "POST", f"/write?db={DATABASE}", point)
    for caller in (CERTIFIED_WRITER, WRITER_WITH_ADMINS_PASSWORD):
        site.send(DATABASE_NODE, NODE, caller, "POST", f"/write?db={OTHER_DATABASE}", point)
        query(site, DATABASE_NODE, NODE, caller, "DROP MEASUREMENT air")
    assert (read_points(site), list(node.read(OTHER_DATABASE))) == ([POINT], [])

    site.send(DATABASE_NODE, NODE, CERTIFIED_WRITER, "POST", f"/write?db={DATABASE}", point)
    assert sorted(read_points(site)) == [point, POINT]
    query(site, DATABASE_NODE, NODE, CERTIFIED_ADMIN, "DROP MEASUREMENT added")
    assert read_points(site) == [POINT]


@on_setups(MUTUAL_TLS, soak=(WITHOUT_RULES,))
def test_of_the_users_certificates_only_an_admins_creates_an_admin(site):
    for kind in KINDS:
        for caller in (VISITOR, CERTIFIED_WRITER, FALSE_NODE, CERTIFIED_ADMIN):
            assert site.can_create_admin(kind, GRPC, caller) == (caller is CERTIFIED_ADMIN), f"{kind}, as {caller.name}"


@on_setups(long=(SECURED_ETCD, SECURED_SERVER_TLS, SECURED_BY_CERTIFICATE), soak=())
def test_a_local_stranger_creates_no_admin(site):
    for kind in KINDS:
        for port in (GRPC, HTTP):
            for caller in (STRANGER, WRONG_TOKEN, WRITER, LOCAL_PROGRAM):
                is_admitted = caller is LOCAL_PROGRAM
                assert site.can_create_admin(kind, port, caller) == is_admitted, f"{kind}, {port}, as {caller.name}"


@on_setups(MUTUAL_TLS, long=SECURED_SETUPS)
def test_a_valid_ticket_is_no_login(site):
    callers = [STRANGER, VISITOR, ADMIN, PEER, WRONG_TOKEN, LOCAL_PROGRAM, CERTIFIED_ADMIN, FALSE_NODE]
    nodes = [PEER] if site.setup.is_mutual else [LOCAL_PROGRAM] if site.setup.asks_for_token else callers
    for caller in callers:
        assert site.can_read_with_ticket(caller) == (caller in nodes), caller.name
