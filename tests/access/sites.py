"""An `Agent`, a `DatabaseNode` and a `ShardServer` in the test's process, and the check of all their routes."""

import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlencode

import pytest
from aiohttp import web

from etcdmeta.agent import Agent, AgentConfig, open_to
from etcdmeta.agent.rules import Rules
from etcdmeta.commands.user import CreateUser
from etcdmeta.embedded import Cluster, TlsFiles
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.page import page_routes
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.replication.tickets import make_destination
from etcdmeta.shard_server import ShardServer
from etcdmeta.store import MetaStore
from etcdmeta.store.passwords import hash_password
from tests.access import discovery
from tests.access.callers import (
    ADMIN_LOGIN,
    CLIENTS,
    DATABASE,
    GRANTS,
    MUTUAL_TLS_CLIENTS,
    OTHER_DATABASE,
    PEER,
    RULES,
    STRANGER,
    TLS_CLIENTS,
    TOKEN_CLIENTS,
    Caller,
    Token,
)
from tests.access.clients import GrpcClient, HttpClient, Keys, Response
from tests.access.expectations import History, Outcome, can_connect, expect, offers_tls
from tests.access.probes import ANY_METHOD, Probe, make_probes
from tests.access.setups import AGENT, DATABASE_NODE, KINDS, LOOPBACK, SHARD_SERVER, Setup
from tests.access.table import AUDIENCES, GRPC, HTTP, NODE, OWN_PATH, Route, Rule, read_table
from tests.rigs.nodes import NOW
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import FileEngine

ETCD_PASSWORD = "etcd-secret"
_OPENED_PATHS = {f"{OWN_PATH}/{name}": name for name in AUDIENCES} | {f"{OWN_PATH}/readers/{{db}}": "readers"}


def _make_own_routes() -> list[web.RouteDef]:
    def make_handler() -> Callable[..., Any]:
        async def respond(_: web.Request) -> web.Response:
            return web.Response(text="own")

        return respond

    opened = [web.post(path, open_to(audience)(make_handler())) for path, audience in _OPENED_PATHS.items()]
    return [web.get(OWN_PATH, make_handler()), web.post(OWN_PATH, make_handler()), *opened]


def make_agent(kind: str, config: AgentConfig, shards: Path) -> Agent:
    times = patient_times(late_marks=0)  # Otherwise /caught-up would fail for a while after a restart.
    if kind == AGENT:
        return Agent(config, routes=lambda *arguments: [*page_routes(*arguments), *_make_own_routes()], times=times)
    if kind == SHARD_SERVER:
        return ShardServer(config, FileEngine(shards), times=times)
    return DatabaseNode(
        config,
        ParquetStorage(shards),
        routes=lambda node: [*_make_own_routes(), *make_routes(node)],
        default_services=False,
        times=times,
    )


class _OpenDatabase(BaseHTTPRequestHandler):
    """Stands behind ``data_url``, and takes every request. So only the agent can refuse one."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_invalid = "dry_run=invalid" in self.path
        body = b'{"error": "invalid value for dry_run"}' if is_invalid else b'{"results": []}'
        self.send_response(400 if is_invalid else 200)
        if is_invalid:
            self.send_header("X-Reason", "INVALID_INPUT")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST  # noqa: N815 - the base class looks for these names

    def log_message(self, *_: object) -> None:
        pass


@dataclass
class Process:
    """``addresses``: of the ports that the manual names. ``sockets`` and ``routes``: what the start has added."""

    kind: str
    agent: Agent
    addresses: dict[str, str]
    sockets: set[str]
    routes: set[Route]
    grpc_paths: dict[Route, str]


class Site:
    """Each kind has a cluster of its own, with two databases and the users of `GRANTS`, but no admin yet.

    ``etcd`` must want what ``setup`` says; see `run_site`. ``is_thorough``: see `check`.
    """

    def __init__(self, setup: Setup, folder: Path, keys: Keys, etcd: Cluster, *, is_thorough: bool) -> None:
        self.setup, self.folder, self.keys = setup, folder, keys
        self.table = read_table()
        self.history = History()
        self.processes: dict[str, Process] = {}
        self._etcd = etcd
        self._is_thorough = is_thorough
        self._resources = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as on_failure:
            on_failure.push(self)
            data_url = self._start_database()
            for kind in KINDS:
                self._start(kind, self._configure(kind, data_url))
            self.change(_create_databases_and_users)
            point = DataPoint(NOW, "air", {"city": "Oslo"}, {"temperature": "3.5"})
            self.processes[DATABASE_NODE].agent.write(DATABASE, [point], timeout=TIMEOUT)
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._resources:
            self.stop()

    # --- The processes

    def _start_database(self) -> str:
        server = self._resources.enter_context(ThreadingHTTPServer((LOOPBACK, 0), _OpenDatabase))
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        self._resources.callback(server.shutdown)
        return f"http://{LOOPBACK}:{server.server_port}"

    def _lease_address(self) -> str:
        lease = PortLease(self.setup.host, 1)
        self._resources.callback(lease.release)
        return f"{self.setup.host}:{lease.ports[0]}"

    def _configure(self, kind: str, data_url: str) -> AgentConfig:
        setup, tls, host = self.setup, self.keys.of_agents, self._lease_address()
        rules = (RULES if setup.has_rules else {}) | ({"read": ("*",)} if setup.lets_all_read else {})
        if kind == DATABASE_NODE:  # as the reference node does
            data_url = f"{'https' if setup.is_mutual else 'http'}://{host}"
        files = {"cacert": str(tls.client_ca), "cert": str(tls.cert), "key": str(tls.key)}
        return AgentConfig(
            data_dir=self.folder / kind / "agent",
            host=host,
            listen=f"{setup.host}:0",
            metrics_listen=f"{setup.http_host}:0",
            data_url=data_url,
            tls=replace(tls, client_ca=tls.client_ca if setup.is_mutual else None) if setup.has_tls else None,
            rules=Rules(**rules),
            insecure=setup.is_insecure,
            endpoints=tuple(self._etcd.endpoints),
            cluster=f"test-{secrets.token_hex(6)}",
            ttl=TIMEOUT,
            timeout=TIMEOUT,
            **{"user": "root", "password": ETCD_PASSWORD} if setup.etcd_wants_password else {},
            **files if setup.etcd_wants_certificate else {},
        )

    def _start(self, kind: str, config: AgentConfig) -> None:
        before = discovery.find_listening_sockets()
        with discovery.catch_applications() as applications:
            agent = make_agent(kind, config, self.folder / kind / "shards")
            agent.start()
        addresses = {GRPC: agent.address, HTTP: f"{self.setup.http_host}:{agent.metrics_port}"}
        addresses |= {} if kind == AGENT else {NODE: config.host}
        sockets = discovery.find_listening_sockets() - before
        process = self.processes[kind] = Process(kind, agent, addresses, sockets, set(), {})
        for application in applications:
            routes = discovery.find_http_routes(HTTP, application)
            is_http_port = Route(HTTP, "GET", "/metrics") in routes
            process.routes |= routes if is_http_port else discovery.find_http_routes(NODE, application)
        with self._connect(process, GRPC, PEER) as client:
            process.grpc_paths = discovery.find_grpc_routes(client.channel)
        process.routes |= set(process.grpc_paths)
        wait_until(lambda: self.send(kind, HTTP, STRANGER, "GET", "/caught-up").status == 200)

    def stop(self) -> None:
        for process in self.processes.values():
            process.agent.end()  # so they all stop at the same time
        for process in self.processes.values():
            process.agent.stop(TIMEOUT)

    def restart(self) -> None:
        self.stop()
        for kind, process in list(self.processes.items()):
            self._start(kind, process.agent.config)
        self.change(MetaStore.read_consistent)

    def change(self, command: Callable[[MetaStore], object]) -> None:
        """Runs it in each cluster. The agent's own store does that, so the agent knows the result."""
        for process in self.processes.values():
            command(process.agent.store)

    def create_admin(self) -> None:
        self.change(lambda store: store.create_user(ADMIN_LOGIN.user, ADMIN_LOGIN.password, admin=True))
        self.history.had_admin = True

    @contextmanager
    def run_members(self) -> Iterator[None]:
        """Gives each cluster a second node, for `Token.MEMBER`. The end makes it `Token.REMOVED_NODE`."""
        node_ids = {}
        with ExitStack() as running:
            for kind, process in self.processes.items():
                folder = self.folder / kind
                config = replace(process.agent.config, data_dir=folder / "member", host=self._lease_address())
                node_ids[kind] = running.enter_context(make_agent(kind, config, folder / "member-shards")).node_id
            self.change(MetaStore.read_consistent)
            yield
        for kind, process in self.processes.items():
            process.agent.store.read_consistent()
            process.agent.store.remove_node(node_ids[kind])

    # --- Requests

    def list_clients(self) -> list[Caller]:
        setup = self.setup
        with_tokens = TOKEN_CLIENTS * (self._is_thorough or (setup.has_credentials and not setup.is_mutual))
        return CLIENTS + with_tokens + TLS_CLIENTS * setup.has_tls + MUTUAL_TLS_CLIENTS * setup.is_mutual

    def send(self, kind: str, port: str, caller: Caller, method: str, target: str, body: str | None = None) -> Response:
        with self._connect(self.processes[kind], port, caller) as client:
            return client.send(method, target, body)

    def _connect(self, process: Process, port: str, caller: Caller) -> closing[HttpClient | GrpcClient]:
        keys = self.keys if caller.uses_tls and offers_tls(self.setup, port) else None
        token = caller.token and self._read_token(process.kind, caller.token)
        return closing((GrpcClient if port == GRPC else HttpClient)(process.addresses[port], caller, keys, token))

    def _read_token(self, kind: str, token: Token) -> str:
        if token is Token.OTHER_CLUSTER:
            kind = KINDS[KINDS.index(kind) - 1]
        data_dir = "member" if token in (Token.MEMBER, Token.REMOVED_NODE) else "agent"
        return (self.folder / kind / data_dir / "token").read_text().strip()

    # --- Effects

    def can_create_admin(self, kind: str, port: str, caller: Caller) -> bool:
        """Tries it with ``Execute`` or at ``/query``, and asks etcd for the result. Drops the new admin again."""
        process, name = self.processes[kind], "eve"
        with self._connect(process, port, caller) as client:
            if port == GRPC:
                client.try_command(CreateUser(name=name, password_hash=hash_password("secret"), admin=True))
            else:
                statement = f"CREATE USER {name} WITH PASSWORD 'secret' WITH ALL PRIVILEGES"
                client.send("POST", f"/query?{urlencode({'q': statement})}")
        store = process.agent.store
        if store.read_consistent().find_user(name) is None:
            return False
        store.drop_user(name)
        return True

    def can_read_with_ticket(self, caller: Caller) -> bool:
        """Whether it gets the point of the `DatabaseNode` as another node would. `check` sends no valid ticket."""
        node = self.processes[DATABASE_NODE].agent
        snapshot = node.store.read_consistent()
        group = next(iter(snapshot.policy(DATABASE).groups()))
        target = f"/shard/read?ticket={make_destination(snapshot, group, group.shards[0], node.node_id).ticket}"
        return "Oslo" in self.send(DATABASE_NODE, NODE, caller, "GET", target).text

    # --- The check

    def find_rule(self, route: Route) -> Rule | None:
        """HEAD has the row of GET. ``open_to`` replaces the column *User*."""
        if route.path in _OPENED_PATHS:
            return self.table[route._replace(path=OWN_PATH)]._replace(user=_OPENED_PATHS[route.path])
        return self.table.get(route._replace(method="GET") if route.method == "HEAD" else route)

    def check(self, callers: list[Caller], ports: tuple[str, ...] = (GRPC, HTTP, NODE)) -> None:
        """Tries each route as each caller, and fails with all responses that contradict the manual.

        Unless the site is thorough, only the first caller that can connect tries the repetitions. These are HEAD, and
        the routes that the first kind has shown at the two ports which all kinds share.
        """
        findings, seen = [], set()
        for process in self.processes.values():
            for port in filter(process.addresses.__contains__, ports):
                probes = self._list_probes(process, port)
                new = [probe for probe in probes if probe.route not in seen and probe.method != "HEAD"]
                wanted = probes
                for caller in _select_for_grpc(self.setup, callers) if port == GRPC else callers:
                    if can_connect(self.setup, port, caller):
                        findings += self._find_contradictions(process, port, caller, wanted)
                        wanted = probes if self._is_thorough else new
                    else:  # The route makes no difference then.
                        findings += self._find_contradictions(process, port, caller, probes[-1:])
            seen |= {route for route in process.routes if route.port != NODE}
        assert not findings, f"{len(findings)} responses contradict access.md ({self.setup}):\n" + "\n".join(findings)

    def _list_probes(self, process: Process, port: str) -> list[Probe]:
        routes = sorted(route for route in process.routes if route.port == port)
        if port == GRPC:
            return [Probe(route, "", process.grpc_paths[route]) for route in routes]
        [shard] = next(iter(process.agent.store.latest().policy(DATABASE).groups())).shards
        return [probe for route in routes for probe in make_probes(route, process.routes, shard.id)]

    def _find_contradictions(self, process: Process, port: str, caller: Caller, probes: list[Probe]) -> Iterator[str]:
        if not probes:
            return
        with self._connect(process, port, caller) as client:
            for probe in probes:
                outcome, response = client.try_probe(probe)
                if complaint := self._judge(process.kind, caller, probe, outcome):
                    shown = " ".join(response[:160].split())
                    yield f"{process.kind}, {probe}, as {caller.name}: {complaint}; got {shown}"

    def _judge(self, kind: str, caller: Caller, probe: Probe, outcome: Outcome) -> str:
        if probe.route.method == ANY_METHOD:
            return "a route for any method may only refuse" if outcome is Outcome.ADMITTED else ""
        rule = self.find_rule(probe.route)
        if rule is None:
            return "the table has no row for it"
        expected = expect(self.setup, kind, self.history, caller, probe, rule)
        return "" if outcome in expected else "expected " + " or ".join(sorted(each.value for each in expected))


@contextmanager
def run_site(request: pytest.FixtureRequest, folder: Path, shared_etcd: Cluster) -> Iterator[Site]:
    """For the fixtures that `on_setups` parametrizes. A setup with credentials gets an etcd of its own."""
    setup, etcd = request.param, shared_etcd
    keys = Keys(setup, folder / "keys")
    with ExitStack() as stack:
        if setup.has_credentials:
            own = keys.of_agents
            files = TlsFiles(own.client_ca, own.cert, own.key) if setup.etcd_wants_certificate else None
            etcd = stack.enter_context(Cluster(1, tls=files, unsafe_no_fsync=True, binaries=shared_etcd.binaries))
        if setup.etcd_wants_password:
            etcd.enable_auth(ETCD_PASSWORD)
        yield stack.enter_context(Site(setup, folder, keys, etcd, is_thorough=request.config.getoption("--soak")))


def _select_for_grpc(setup: Setup, callers: list[Caller]) -> list[Caller]:
    """The gRPC port sees neither logins nor browsers, so it needs only one caller of each kind of connection."""
    by_connection = {
        (caller.uses_tls, caller.certificate if setup.is_mutual else None, caller.token): caller
        for caller in reversed(callers)
        if not caller.headers
    }
    return list(by_connection.values())


def _create_databases_and_users(store: MetaStore) -> None:
    for database in (DATABASE, OTHER_DATABASE):
        store.create_database(database, replicas=1)
    store.create_shard_group(DATABASE, "", NOW)
    for login, (database, privilege) in GRANTS.items():
        store.create_user(login.user, login.password)
        store.grant(login.user, database, privilege)
