"""All ports and routes against the table of access.md, in a cluster with an admin."""

from contextlib import ExitStack
from urllib.parse import urlencode

import pytest

from etcdmeta.embedded import Cluster, TlsFiles
from etcdmeta.replication.tickets import make_destination
from tests.access.callers import (
    ADMIN,
    ADMIN_LOGIN,
    BROWSERS,
    DATABASE,
    GUESSER,
    OTHER_DATABASE,
    PEER,
    READER,
    STRANGER,
    VISITOR,
    WRITER,
)
from tests.access.clients import Keys
from tests.access.probes import ANY_METHOD, POINT
from tests.access.setups import (
    DATABASE_NODE,
    KINDS,
    LOOPBACK,
    MUTUAL_TLS,
    PLAIN,
    PUBLIC_INSECURE,
    PUBLIC_MUTUAL_TLS,
    PUBLIC_SETUPS,
    SERVER_TLS,
    WITHOUT_RULES,
    on_setups,
)
from tests.access.sites import ETCD_PASSWORD, Site
from tests.access.table import AUDIENCES, HTTP, NODE, read_audiences
from tests.rigs.nodes import NOW


@pytest.fixture(scope="module")
def site(request, tmp_path_factory, etcd_cluster, etcd_binaries):
    setup, folder, etcd = request.param, tmp_path_factory.mktemp("access"), etcd_cluster
    keys = Keys(setup, folder / "keys")
    with ExitStack() as stack:
        if setup is MUTUAL_TLS:
            files = TlsFiles(keys.of_agents.client_ca, keys.of_agents.cert, keys.of_agents.key)
            etcd = stack.enter_context(Cluster(1, tls=files, unsafe_no_fsync=True, binaries=etcd_binaries))
            etcd.enable_auth(ETCD_PASSWORD)
        running = stack.enter_context(Site(setup, folder, keys, etcd, is_thorough=request.config.getoption("--soak")))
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


@on_setups(PLAIN, MUTUAL_TLS, long=(SERVER_TLS, WITHOUT_RULES, *PUBLIC_SETUPS))
def test_clients_get_what_the_table_says(site):
    site.check(site.list_clients())


@on_setups(PLAIN, long=(PUBLIC_MUTUAL_TLS,))
def test_web_pages_reach_nothing(site):
    site.check(BROWSERS)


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


@on_setups(MUTUAL_TLS)
def test_a_valid_ticket_is_no_login(site):
    """The other tests send no ticket to the routes between nodes."""
    node = site.processes[DATABASE_NODE].agent
    snapshot = node.store.read_consistent()
    group = next(iter(snapshot.policy(DATABASE).groups()))
    target = f"/shard/read?ticket={make_destination(snapshot, group, group.shards[0], node.node_id).ticket}"
    for caller in (STRANGER, VISITOR, ADMIN, PEER):
        has_points = "Oslo" in site.send(DATABASE_NODE, NODE, caller, "GET", target).text
        assert has_points == (caller is PEER or not site.setup.is_mutual), caller.name
