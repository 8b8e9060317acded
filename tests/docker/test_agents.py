"""The nodes of docker-compose.yml and their agents, also during network failures and restarts."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import time
import urllib.request
from collections.abc import Iterator, Sequence

import pytest

from etcdmeta.demo.writer import ask_node
from etcdmeta.errors import OutcomeUnknown, Unavailable
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import FollowerState, MetaStore
from tests.docker.agents import (
    DATABASE,
    SECONDS,
    Traffic,
    create,
    follows_etcd,
    never_goes_back,
    open_store,
    queries,
    wait_for,
)
from tests.docker.compose import AGENTS, NAMES, Compose, run
from tests.docs.pages import ROOT
from tests.store.worlds import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.soak, pytest.mark.xdist_group("docker-agents"), pytest.mark.timeout(600)]
"""The long timeout includes building the images."""

HEADER = (ROOT / "docker-compose.yml").read_text().partition("\n\n")[0]
INHERITED = "inherited"
"""A database whose shards the bare agents have owned."""
LOGIN = "u=admin&p=secret"
"""The nodes ask for it as soon as a test has created the admin."""


@pytest.fixture(scope="module")
def agents(own_compose: Compose) -> Iterator[Compose]:
    """Three nodes whose agents follow etcd. A test that breaks something must repair it.

    Bare agents have used the volumes of the first two, as they do in the file of release 0.2.0. The third is new.
    """
    compose = own_compose
    compose.add_network("side")
    try:
        compose.up_agents(*AGENTS[:2], bare=True)
        for name in AGENTS[:2]:
            wait_for(compose, name, follows_etcd)
        run_in(compose, "agent-1", f"etcdmeta db create {INHERITED} --replicas 2")
        run_in(compose, "agent-1", f"etcdmeta group create {INHERITED}.autogen --at 1970-01-01T00:00:00Z")
        compose.up_agents(*AGENTS)
        for name in AGENTS:
            wait_for(compose, name, follows_etcd)
            compose.wait_for_health(name)
        with open_store(compose) as store:
            store.create_database(DATABASE)
        yield compose
    finally:
        compose.remove_agents()
        # Only now: packets to an address of a removed network would leave the machine through the default route.
        compose.remove_network("side")


def run_in(compose: Compose, name: str, script: str) -> str:
    return compose.compose("exec", "-T", name, "sh", "-c", script)


@pytest.fixture
def store(agents: Compose) -> Iterator[MetaStore]:
    with open_store(agents) as opened:
        yield opened


@contextlib.contextmanager
def network_failure(compose: Compose) -> Iterator[contextlib.ExitStack]:
    """Provides a stack for functions that repair the network, and calls them after the block.

    Then waits until all agents follow etcd again. Fails if an agent has gone back to older data in between.
    """
    with never_goes_back(compose):
        with contextlib.ExitStack() as repairs:
            yield repairs
        for peer in AGENTS:
            wait_for(compose, peer, follows_etcd)


def disconnect(compose: Compose, repairs: contextlib.ExitStack, name: str, *networks: str) -> None:
    for network in networks:
        compose.disconnect(name, network)
        repairs.callback(compose.connect, name, network)


def connect_separately(compose: Compose, repairs: contextlib.ExitStack, *names: str) -> None:
    """Connects containers to an additional network of their own."""
    for name in names:
        compose.connect(name, "side")
        repairs.callback(compose.disconnect, name, "side")


def reachable_peers(compose: Compose, name: str) -> list[str]:
    """Returns the members and agents to which an agent's container can connect."""
    code = (
        "import socket, sys\n"
        "from concurrent.futures import ThreadPoolExecutor\n"  # each unreachable peer takes a timeout
        "def reach(address):\n"
        "    host, port = address.split(':')\n"
        "    try:\n"
        "        socket.create_connection((host, int(port)), 2).close()\n"
        "        return host\n"
        "    except OSError:\n"
        "        return ''\n"
        "print(*ThreadPoolExecutor(len(sys.argv)).map(reach, sys.argv[1:]))\n"
    )
    addresses = [*(f"{peer}:2379" for peer in NAMES), *(f"{peer}:8188" for peer in AGENTS if peer != name)]
    return run("docker", "exec", compose.container(name), "python", "-c", code, *addresses).split()


def follows_another_agent(status: pb.StatusResponse) -> bool:
    return status.freshness.live and status.freshness.source == pb.Freshness.AGENT


def others(name: str) -> list[str]:
    return [peer for peer in AGENTS if peer != name]


def test_nodes_have_the_numbers_of_their_containers(agents: Compose) -> None:
    with open_store(agents) as store:
        assert [store.snapshot().node(f"{name}:8088").id for name in AGENTS] == [1, 2, 3]


def run_curl(compose: Compose, command: str) -> str:
    """Runs a command of the file's comment, with the ports of this project."""
    defaults = re.findall(r"ETCDMETA_NODE_PORT_\d:-(\d+)", (ROOT / "docker-compose.yml").read_text())
    addresses = dict(zip(defaults, compose.nodes.values(), strict=True))
    command = re.sub(r"localhost:(\d+)", lambda match: f"localhost:{addresses[match[1]].rpartition(':')[2]}", command)
    return run(*shlex.split(command), env={"no_proxy": "*"})


def test_the_comment_of_the_file_leads_to_a_stored_point_and_to_logins(agents: Compose) -> None:
    write, read, read_as_admin = re.findall(r"^#   (curl .+)", HEADER, re.MULTILINE)
    run_in(agents, *re.search(r"docker compose exec (\S+) (etcdmeta db .+)", HEADER).groups())
    assert run_curl(agents, write).startswith("HTTP/1.1 204")
    point = run_curl(agents, read)
    assert re.fullmatch(r"air,city=Oslo temperature=3\.5 \d+\n", point)

    name, command = re.search(r"docker compose exec (\S+) (etcdmeta user .+)", HEADER).groups()
    run_in(agents, name, f"echo secret | {command} --password-file -")
    with open_store(agents) as store:
        generation = store.read_consistent().generation
    for name, address in zip(AGENTS, agents.pages, strict=True):
        wait_for(agents, name, lambda status: status.generation >= generation)
        for path, text in (("/", b"<title>etcdmeta"), ("/api/v1/nodes", name.encode())):
            headers = {"Authorization": "Token admin:secret", "Host": "localhost:9188"}
            with urllib.request.urlopen(urllib.request.Request(f"http://{address}{path}", headers=headers)) as response:
                assert text in response.read()
        assert ask_node(address, f"/write?db={INHERITED}&{LOGIN}", "", timeout=SECONDS).status == 204
    assert run_curl(agents, write).startswith("HTTP/1.1 401")
    assert run_curl(agents, f"{read} -i").startswith("HTTP/1.1 401")
    assert run_curl(agents, read_as_admin.replace("--user admin", "--user admin:secret")) == point


def test_health_names_the_nodes_as_insecure(agents: Compose) -> None:
    assert "--insecure waives TLS and tokens on n1, n2, n3:" in run_in(
        agents, "agent-1", "etcdmeta health 2>&1 || true"
    )


def ask_until(compose: Compose, name: str, status: int, path: str, body: str | None = None) -> str:
    """Repeats a request, because owners may have to catch up after an earlier test."""
    deadline = time.monotonic() + SECONDS
    while (answer := ask_node(compose.nodes[name], f"{path}&{LOGIN}", body, timeout=SECONDS)).status != status:
        assert time.monotonic() < deadline, f"{name}: {answer}\n{compose.logs(name)}"
    return answer.text


def write_everywhere(compose: Compose, measurement: str) -> set[str]:
    """Writes a point through each node to both owners, and returns the lines."""
    lines = {name: f"{measurement},through={name} v=1i 1" for name in AGENTS}
    for name, line in lines.items():
        ask_until(compose, name, 204, f"/write?db={INHERITED}&min_copies=2", line)
    return set(lines.values())


def assert_readable(compose: Compose, lines: set[str], names: Sequence[str] = AGENTS) -> None:
    for name in names:
        assert lines <= set(ask_until(compose, name, 200, f"/read?db={INHERITED}").splitlines())


def test_nodes_take_over_the_identities_and_shards_of_bare_agents(agents: Compose, store: MetaStore) -> None:
    ids = [wait_for(agents, name, follows_etcd).node_id for name in AGENTS]
    assert (sorted(ids[:2]), ids[2]) == ([1, 2], 3)
    assert_readable(agents, write_everywhere(agents, "taken_over"))
    [shard] = next(iter(store.read_consistent().policy(INHERITED).groups())).shards
    for name in AGENTS[:2]:
        assert ".parquet" in run_in(agents, name, f"ls shards/{shard.id}")


@pytest.mark.parametrize("network", ["etcd", "agents"])
def test_nodes_reach_each_other_without_one_network(agents: Compose, network: str) -> None:
    with network_failure(agents) as repairs:
        disconnect(agents, repairs, "agent-1", network)
        lines = write_everywhere(agents, f"without_{network}")
        assert_readable(agents, lines, others("agent-1"))  # a read needs etcd
    assert_readable(agents, lines)


def test_three_agents_form_one_cluster_of_live_nodes(agents: Compose, store: MetaStore) -> None:
    statuses = [wait_for(agents, name, follows_etcd) for name in AGENTS]
    assert len({status.node_id for status in statuses}) == len(AGENTS)
    assert len({status.cluster_id for status in statuses}) == 1
    assert [status.host for status in statuses] == [f"{name}:8088" for name in AGENTS]
    assert all(status.participates for status in statuses)
    snapshot = store.wait_for(
        lambda current: current if all(current.is_live(node.id) for node in current.nodes()) else None
    )
    assert sorted(node.id for node in snapshot.nodes()) == sorted(status.node_id for status in statuses)
    for name in AGENTS:
        agents.wait_for_health(name)


def test_an_agent_without_etcd_follows_a_peer(agents: Compose, store: MetaStore) -> None:
    with open_store(agents, "agent-1") as own_store:
        with network_failure(agents) as repairs:
            disconnect(agents, repairs, "agent-1", "etcd")
            assert reachable_peers(agents, "agent-1") == others("agent-1")
            status = wait_for(
                agents,
                "agent-1",
                lambda current: current.freshness.live and current.freshness.source == pb.Freshness.AGENT,
            )
            assert status.freshness.source_address in [f"{name}:8188" for name in others("agent-1")]
            generation = create(store, "meanwhile")
            own_store.wait_for(lambda current: current.generation >= generation, SECONDS)
            assert "meanwhile" in queries(own_store)
        create(own_store, "through it")
    assert store.read_consistent().database(DATABASE).find_query("through it")


def test_an_agent_without_peers_follows_etcd(agents: Compose, store: MetaStore) -> None:
    with open_store(agents, "agent-1") as own_store, network_failure(agents) as repairs:
        connect_separately(agents, repairs, "agent-1", *NAMES)
        disconnect(agents, repairs, "agent-1", "agents", "etcd")
        assert reachable_peers(agents, "agent-1") == list(NAMES)
        create(own_store, "written alone")
        assert store.read_consistent().database(DATABASE).find_query("written alone")
        generation = create(store, "written by others")
        own_store.wait_for(lambda current: current.generation >= generation, SECONDS)
        wait_for(agents, "agent-1", follows_etcd)


def test_an_agent_without_etcd_and_peers_serves_old_data(agents: Compose) -> None:
    with open_store(agents, "agent-1") as own_store, open_store(agents, *others("agent-1")) as other_store:
        create(other_store, "before")
        own_store.wait_for(lambda current: current.database(DATABASE).find_query("before"), SECONDS)
        with network_failure(agents) as repairs:
            disconnect(agents, repairs, "agent-1", "agents", "etcd")
            assert reachable_peers(agents, "agent-1") == []
            create(other_store, "not seen")
            first = wait_for(agents, "agent-1", lambda current: not current.freshness.live)
            age = first.freshness.age
            later = wait_for(agents, "agent-1", lambda current: current.freshness.age > age + 1)
            assert not later.freshness.live
            assert (later.generation, later.node_id) == (first.generation, first.node_id)
            assert queries(own_store)[-1] == "before"
            wait_until(
                lambda: own_store.freshness().state is FollowerState.STALE, "the client knows of the failure", SECONDS
            )
            wait_until(lambda: own_store.freshness().age > age, "the client's data gets older, too", SECONDS)
            with pytest.raises((Unavailable, OutcomeUnknown)):
                create(own_store, "refused", timeout=3.0)
        own_store.wait_for(lambda current: current.database(DATABASE).find_query("not seen"), SECONDS)
        own_store.wait_live()


def leader(compose: Compose) -> str:
    """Returns the leader of etcd. Waits for the end of an election."""
    deadline = time.monotonic() + SECONDS
    while True:
        statuses = json.loads(compose.etcdctl("endpoint", "status", "--write-out=json"))
        for status in statuses:
            if status["Status"].get("leader") == status["Status"]["header"]["member_id"]:
                return next(name for name in NAMES if compose.endpoints[name] == status["Endpoint"])
        assert time.monotonic() < deadline, f"no leader: {statuses}"


def test_an_agent_that_only_reaches_an_isolated_etcd_leader(agents: Compose) -> None:
    member = leader(agents)
    with open_store(agents, "agent-1") as own_store, open_store(agents, *others("agent-1")) as other_store:
        create(other_store, "together")
        own_store.wait_for(lambda current: current.database(DATABASE).find_query("together"), SECONDS)
        with network_failure(agents) as repairs:
            connect_separately(agents, repairs, "agent-1", member)
            disconnect(agents, repairs, member, "etcd")
            disconnect(agents, repairs, "agent-1", "agents", "etcd")
            assert reachable_peers(agents, "agent-1") == [member]
            generation = create(other_store, "by the majority")
            status = wait_for(agents, "agent-1", lambda current: not current.freshness.live)
            assert status.generation < generation
            with pytest.raises((Unavailable, OutcomeUnknown)) as caught:
                create(own_store, "by the minority", timeout=3.0)
            assert queries(own_store)[-1] == "together"
        agents.wait_for_health(member)
        own_store.wait_for(lambda current: current.generation >= generation, SECONDS)
        assert "by the majority" in queries(own_store)
        found = other_store.read_consistent().database(DATABASE).find_query("by the minority")
        if isinstance(caught.value, Unavailable):  # this error means that it was not committed
            assert found is None


def test_rolling_restarts_with_active_clients(agents: Compose) -> None:
    points = write_everywhere(agents, "before_restarts")
    with never_goes_back(agents), Traffic(agents) as traffic:
        traffic.wait_for_more()
        for name in NAMES:
            agents.docker("stop", name)
            traffic.wait_for_more()
            agents.docker("start", name)
            agents.wait_for_health(name)
        for name in AGENTS:
            before = wait_for(agents, name, follows_etcd)
            agents.docker("stop", name)
            assert agents.exit_code(name) == 0
            traffic.wait_for_more()
            agents.docker("start", name)
            after = wait_for(agents, name, follows_etcd)
            assert after.node_id == before.node_id
        traffic.wait_for_more()
    written = [name for name in traffic.written if name.startswith("traffic-")]
    for name in AGENTS:
        with open_store(agents, name) as own_store:
            own_store.read_consistent()
            found = [query for query in queries(own_store) if query.startswith("traffic-")]
            assert sorted(found) == sorted(written)
    assert_readable(agents, points | write_everywhere(agents, "after_restarts"))
