"""``etcdmeta agent status`` with scripted agents: output, errors, and agents of several clusters."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import grpc
import pytest

from etcdmeta import MetaStore
from etcdmeta.cli.commands.agent_status import make_agent_item
from etcdmeta.embedded import Cluster
from etcdmeta.errors import Defect, TooManyRequests, Unavailable
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.report.agents import find_cluster_warnings
from etcdmeta.report.nodes import find_agent_nodes
from etcdmeta.rpc.errors import DETAILS_KEY, error_to_status
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb.agent_pb2_grpc import MetadataServicer, add_MetadataServicer_to_server
from etcdmeta.store.agent_status import read_agent_statuses
from tests.cli.conftest import Cli
from tests.report.snapshots import ClusterBuilder
from tests.sizes import soak

UNREACHABLE = "127.0.0.1:1"

HEALTHY = pb.StatusResponse(
    version="0.1.0",
    cluster="prod",
    cluster_id=2**63 + 5,
    node_id=3,
    host="h3:8088",
    address="h3:8188",
    revision=2000,
    generation=1284,
    state="live",
    freshness=pb.Freshness(age=0.25, live=True, source=pb.Freshness.ETCD, source_address="e1:2379"),
    etcd_endpoints=["e1:2379", "e2:2379"],
    agents=["h1:8188"],
    streams=500,
    requests=2,
    quarantined=1,
    started=1795392000000000000,
    participates=True,
    counters={"relists": 2},
)


class ScriptedAgent(MetadataServicer):
    """An agent that answers only the call Status, with the given function."""

    def __init__(self, answer: Callable[[grpc.ServicerContext], pb.StatusResponse]) -> None:
        self._answer = answer

    def Status(self, request: pb.StatusRequest, context: grpc.ServicerContext) -> pb.StatusResponse:
        return self._answer(context)


@contextmanager
def run_scripted_agent(answer: Callable[[grpc.ServicerContext], pb.StatusResponse]) -> Iterator[str]:
    """Run a `ScriptedAgent` and yield its address."""
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool)
        add_MetadataServicer_to_server(ScriptedAgent(answer), server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(0).wait(20)


def answer_with(status: pb.StatusResponse) -> Callable[[grpc.ServicerContext], pb.StatusResponse]:
    return lambda context: status


@pytest.fixture
def serve() -> Iterator[Callable[[pb.StatusResponse], str]]:
    with ExitStack() as stack:
        yield lambda status: stack.enter_context(run_scripted_agent(answer_with(status)))


Serve = Callable[[pb.StatusResponse], str]


def test_json_output(cli: Cli, serve: Serve) -> None:
    address = serve(HEALTHY)
    result = cli("agent", "status", address, "-o", "json")
    assert result.code == 0
    assert result.items == [
        {
            "address": address,
            "answers": True,
            "nodeId": "3",
            "host": "h3:8088",
            "cluster": "prod",
            "clusterId": "9223372036854775813",
            "state": "live",
            "generation": 1284,
            "revision": 2000,
            "ageSeconds": 0.25,
            "live": True,
            "source": "etcd",
            "sourceAddress": "e1:2379",
            "streams": 500,
            "requests": 2,
            "quarantined": 1,
            "version": "0.1.0",
            "started": "2026-11-23T00:00:00Z",
            "participates": True,
            "etcdEndpoints": ["e1:2379", "e2:2379"],
            "agents": ["h1:8188"],
            "counters": {"relists": 2},
            "problem": None,
            "services": [],
            "jobs": [],
            "history": None,
        }
    ]
    assert result.json["summary"] == {"agents": 1, "answering": 1}


def test_table_output(cli: Cli, serve: Serve) -> None:
    cached = pb.StatusResponse(version="0.2.0", state="stale", problem="etcd was restored", generation=7)
    cached.freshness.source = pb.Freshness.CACHE
    healthy, stale = serve(HEALTHY), serve(cached)
    result = cli("agent", "status", healthy, f"{stale},{UNREACHABLE}")
    assert result.code == 10
    rows = [line.split() for line in result.lines]
    assert rows[0] == ["NODE", "ADDRESS", "STATE", "GENERATION", "AGE", "SOURCE", "STREAMS", "VERSION", "PROBLEM"]
    assert rows[1] == f"n3 {healthy} live 1284 0.2 s etcd e1:2379 500 0.1.0".split()
    assert rows[2] == f"- {stale} stale 7 - cache 0 0.2.0 etcd was restored".split()
    assert rows[3][:8] == f"- {UNREACHABLE} unreachable - - - - -".split()
    assert "refused the connection" in result.lines[3]
    wide = cli("agent", "status", healthy, "-o", "wide").lines
    assert wide[0].split()[-5:] == ["HOST", "REVISION", "REQUESTS", "QUARANTINED", "STARTED"]
    assert wide[1].split()[-5:] == ["h3:8088", "2000", "2", "1", "2026-11-23T00:00:00Z"]


LEADING = pb.ServiceStatus(
    name="retention",
    leads=True,
    leader="agent h3:8188",
    since=1795392000000000000,
    every=1800,
    passes=7,
    failures=1,
    pass_began=1795395600000000000,
    pass_ended=1795395601000000000,
    did="marked 10 expired shard groups deleted",
    did_at=1795395601000000000,
    problem="etcd was away",
    problem_at=1795393800000000000,
    notes=[pb.ServiceStatus.Note(text="retention is held back by its cap", things=213)],
)


def with_services(*services: pb.ServiceStatus, node_id: int = 3) -> pb.StatusResponse:
    status = pb.StatusResponse()
    status.CopyFrom(HEALTHY)
    status.node_id = node_id
    status.services.extend(services)
    return status


def not_leading(name: str, leader: str, since: int = 1795392000000000000) -> pb.ServiceStatus:
    return pb.ServiceStatus(name=name, leader=leader, since=since)


def test_services_are_listed_with_leader_and_last_run(cli: Cli, serve: Serve) -> None:
    under_way = pb.ServiceStatus(
        name="plans", leads=True, leader="x", since=1795392000000000000, pass_began=1795392001000000000
    )
    failing = pb.ServiceStatus(
        name="ledger", leads=True, leader="x", since=1795392000000000000, pass_began=1795392001000000000, failures=2,
        failing=True, problem="etcd is away", problem_at=1795392002000000000,
    )  # fmt: skip
    leading = serve(with_services(LEADING, under_way, failing))
    other = serve(
        with_services(
            *(not_leading(name, "agent h3:8188") for name in ("retention", "plans", "ledger")),
            not_leading("precreation", f"agent {UNREACHABLE}"),  # it does not answer
            pb.ServiceStatus(name="repair"),
            node_id=4,
        )
    )
    result = cli("agent", "status", leading, other, UNREACHABLE)
    rows = {line.split()[0]: line for line in result.lines[result.lines.index("") + 1 :]}
    assert rows["SERVICE"].split() == ["SERVICE", "LEADER", "SINCE", "LAST", "PASS", "DID", "PROBLEM"]
    since = "2026-11-23T00:00:00Z"
    done = f"retention n3 {since} 2026-11-23T01:00:01Z AGE ago: marked 10 expired shard groups deleted 213 waiting"
    assert re.sub(r"\d+ \w+ ago", "AGE ago", rows["retention"]).split() == done.split()
    assert rows["plans"].split() == f"plans n3 {since} 2026-11-23T00:00:01Z running -".split()
    assert rows["ledger"].split() == f"ledger n3 {since} 2026-11-23T00:00:02Z failed - etcd is away".split()
    assert rows["precreation"].split() == f"precreation agent {UNREACHABLE} {since} - -".split()
    assert rows["repair"].split() == ["repair", "none", "-", "-", "-"]
    assert "warning: service retention: retention is held back by its cap" in result.err
    assert "warning: no agent runs the service repair" in result.err
    wide = cli("agent", "status", leading, other, "-o", "wide")
    assert "2026-11-23T00:30:00Z etcd was away" in wide.out
    result = cli("agent", "status", leading, other, "-o", "json")
    assert result.json["warnings"] == [
        "no agent runs the service repair",
        "the service ledger failed on n3 at 2026-11-23T00:00:02Z: etcd is away",
        "service retention: retention is held back by its cap",
    ]
    assert result.items[0]["services"][0] == {
        "name": "retention",
        "leads": True,
        "leader": "agent h3:8188",
        "since": since,
        "everySeconds": 1800.0,
        "passes": 7,
        "failures": 1,
        "passBegan": "2026-11-23T01:00:00Z",
        "passEnded": "2026-11-23T01:00:01Z",
        "did": "marked 10 expired shard groups deleted",
        "didAt": "2026-11-23T01:00:01Z",
        "problem": "etcd was away",
        "problemAt": "2026-11-23T00:30:00Z",
        "failing": False,
        "notes": [{"text": "retention is held back by its cap", "things": 213}],
        "waitsForEtcd": False,
        "failuresInARow": 0,
    }
    assert result.items[1]["services"][-1]["leader"] is None
    assert "retention=leads,plans=leads" in cli("agent", "status", leading, "-o", "csv").out


def test_the_last_change_has_its_own_time(cli: Cli, serve: Serve) -> None:
    now = time.time_ns()
    downtime = pb.ServiceStatus(name="downtime", leads=True, pass_began=now, pass_ended=now)
    downtime.did, downtime.did_at = "node 6 went down", now - 5 * 3600 * 10**9
    plans = pb.ServiceStatus(name="plans", leads=True, pass_began=now, did="3 steps of plans")
    lines = cli("agent", "status", serve(with_services(downtime, plans))).lines
    assert lines[-2].endswith("  5 h ago: node 6 went down")
    assert lines[-1].endswith("  so far: 3 steps of plans")


def failed(name: str, problem: str, **fields: object) -> pb.ServiceStatus:
    return pb.ServiceStatus(name=name, failing=True, problem=problem, problem_at=1795392002 * 10**9, **fields)


def cut_off(*services: pb.ServiceStatus, node_id: int) -> pb.StatusResponse:
    status = with_services(*services, node_id=node_id)
    status.state, status.problem = "stale", "etcd has no majority"
    status.freshness.CopyFrom(pb.Freshness(age=30, source=pb.Freshness.CACHE))
    return status


def test_waiting_for_etcd_is_said_once(cli: Cli, serve: Serve) -> None:
    """The leader that these agents saw last may be gone, and one that they cannot see may exist."""
    gone = f"agent {UNREACHABLE}"
    first = cut_off(
        failed("plans", "no leader", waits_for_etcd=True, leader=gone), not_leading("ledger", gone), node_id=1
    )
    second = cut_off(not_leading("plans", gone), failed("ledger", "timeout", waits_for_etcd=True), node_id=2)
    result = cli("agent", "status", serve(first), serve(second))
    assert result.err == "warning: the services plans, ledger wait for etcd on n1, n2\n"
    assert [line.split()[:3] for line in result.lines[-2:]] == [["plans", "unknown", "-"], ["ledger", "unknown", "-"]]


def test_a_full_etcd_still_shows_that_there_is_no_leader(cli: Cli, serve: Serve) -> None:
    address = serve(with_services(failed("plans", "database space exceeded", waits_for_etcd=True)))
    assert cli("agent", "status", address).lines[-1].split()[:2] == ["plans", "none"]


AT = "at 2026-11-23T00:00:02Z"


@pytest.mark.parametrize(
    ("fields", "warnings"),
    [
        pytest.param(
            {"leads": True, "waits_for_etcd": False, "failures_in_a_row": 5},
            [f"the services a, b failed on n3 {AT}: why"],
            id="the leader fails",
        ),
        pytest.param(
            {"leads": True, "waits_for_etcd": True},
            [f"the services a, b wait for etcd on n3; the last try failed {AT}: why"],
            id="etcd is full",
        ),
        pytest.param(
            {"waits_for_etcd": False},
            ["no agent runs the services a, b", f"the services a, b failed on n3 {AT}: why"],
            id="the election is refused",
        ),
    ],
)
def test_services_with_the_same_trouble_share_a_warning(
    cli: Cli, serve: Serve, fields: dict[str, object], warnings: list[str]
) -> None:
    address = serve(with_services(failed("a", "why", **fields), failed("b", "why", **fields)))
    result = cli("agent", "status", address, "-o", "json")
    assert result.json["warnings"] == warnings
    assert result.items[0]["services"][0]["waitsForEtcd"] == fields["waits_for_etcd"]


def test_services_are_listed_for_each_cluster(cli: Cli, serve: Serve) -> None:
    """Two clusters have the same name, and one agent has no data yet."""
    mine = serve(with_services(not_leading("plans", "agent h9:8188"), pb.ServiceStatus(name="ledger"), node_id=4))
    leads = serve(with_services(LEADING))
    theirs = with_services(pb.ServiceStatus(name="retention"), not_leading("plans", f"agent {UNREACHABLE}"), node_id=3)
    theirs.cluster_id = 77
    other = serve(theirs)
    starting = pb.StatusResponse(cluster="lab", state="cold")
    lab, early = serve(pb.StatusResponse(cluster="lab", cluster_id=5)), serve(starting)
    result = cli("agent", "status", mine, other, leads, UNREACHABLE)
    here, there = "prod (9223372036854775813)", "prod (77)"
    rows = [line.split("  ") for line in result.lines]
    assert result.lines[0].split()[:3] == ["NODE", "ADDRESS", "CLUSTER"]
    assert [there in line for line in result.lines[1:5]] == [False, True, False, False]
    assert [here in line for line in result.lines[1:5]] == [True, False, True, False]
    below = [[cell.strip() for cell in row if cell.strip()] for row in rows[rows.index([""]) + 1 :]]
    assert [row[:3] for row in below] == [
        ["CLUSTER", "SERVICE", "LEADER"],
        [here, "plans", "agent h9:8188"],
        [here, "ledger", "none"],
        [here, "retention", "n3"],
        [there, "retention", "none"],
        [there, "plans", f"agent {UNREACHABLE}"],
    ]
    warnings = cli("agent", "status", mine, other, leads, "-o", "json").json["warnings"]
    assert warnings == [
        f"these agents belong to 2 clusters, each with its own services: {here}: {mine}, {leads}; {there}: {other}",
        f"cluster {here}: no agent runs the service ledger",
        f"cluster {here}: service retention: retention is held back by its cap",
        f"cluster {there}: no agent runs the service retention",
    ]
    assert (
        cli("agent", "status", lab, early, "-o", "json").json["warnings"] == []
    )  # `early` is assigned to the only cluster of that name
    (warning,) = cli("agent", "status", early, mine, "-o", "json").json["warnings"][:1]
    assert warning.endswith(f"lab (id unknown): {early}; {here}: {mine}")
    assert "CLUSTER" not in cli("agent", "status", mine, leads).out


@pytest.mark.parametrize("format_", ["csv", "name", "wide", *map(soak, ["json", "jsonl", "yaml", "tsv", "table"])])
def test_every_output_format(format_: str, cli: Cli, serve: Serve) -> None:
    address = serve(HEALTHY)
    result = cli("agent", "status", address, UNREACHABLE, "-o", format_)
    assert result.code == 10
    assert address in result.out
    assert UNREACHABLE in result.out


def test_exit_code_is_11_if_no_agent_answers(cli: Cli) -> None:
    result = cli("agent", "status", UNREACHABLE, "-o", "json")
    assert result.code == 11
    (item,) = result.items
    assert (item["answers"], item["state"], item["version"]) == (False, None, None)
    assert "refused the connection" in item["problem"]


def test_unknown_values_from_a_newer_agent(cli: Cli, serve: Serve) -> None:
    unknown = pb.StatusResponse(state="dreaming\x1b[2J", node_id=2**64 - 1)
    unknown.freshness.source = 77  # type: ignore[assignment]
    address = serve(unknown)
    (item,) = cli("agent", "status", address, "-o", "json").items
    assert (item["source"], item["ageSeconds"], item["nodeId"]) == ("unknown", None, str(2**64 - 1))
    assert "\x1b" not in cli("agent", "status", address).out


def test_error_from_agent_is_shown(cli: Cli) -> None:
    def refuse(context: grpc.ServicerContext) -> pb.StatusResponse:
        status = error_to_status(Defect("the agent met an error of its own", remedy="look for f00d"))
        context.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
        context.abort(grpc.StatusCode.INTERNAL, status.message)

    with run_scripted_agent(refuse) as address:
        result = cli("agent", "status", address, "-o", "json")
    assert result.code == 11
    assert result.items[0]["problem"] == "the agent met an error of its own"


def test_overloaded_agent_is_busy(cli: Cli) -> None:
    def refuse(context: grpc.ServicerContext) -> pb.StatusResponse:
        status = error_to_status(TooManyRequests("64 requests are in flight at this agent"))
        context.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
        context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, status.message)

    with run_scripted_agent(refuse) as address:
        (item,) = cli("agent", "status", address, "-o", "json").items
        row = cli("agent", "status", address).lines[1].split()
    assert (item["state"], item["answers"]) == ("busy", False)
    assert row[:3] == ["-", address, "busy"]
    assert " ".join(row).endswith("64 requests are in flight at this agent")


def test_long_problem_is_cut_at_a_word(cli: Cli, serve: Serve) -> None:
    address = serve(pb.StatusResponse(state="stale", problem="reason " * 100))
    assert cli("agent", "status", address).lines[1].endswith("reason …")


@pytest.mark.long
def test_hanging_agent_does_not_delay_the_others(cli: Cli, serve: Serve) -> None:
    asked, released = threading.Event(), threading.Event()

    def sleep(context: grpc.ServicerContext) -> pb.StatusResponse:
        asked.set()
        released.wait(30)
        return HEALTHY

    healthy = serve(HEALTHY)
    with run_scripted_agent(sleep) as silent:
        try:
            result = cli("agent", "status", silent, healthy, "--timeout", "4s", "-o", "json")
        finally:
            released.set()
    assert asked.is_set()
    assert result.code == 10
    assert [item["answers"] for item in result.items] == [False, True]
    assert "in time" in result.items[0]["problem"]


@pytest.mark.parametrize("address", ["http://[::1", "a b", "h1:99999", "h1:"])
def test_invalid_address_is_a_usage_error(address: str, cli: Cli) -> None:
    result = cli("agent", "status", address)
    assert (result.code, result.out) == (2, "")
    assert "is not a list of agents" in result.err


def test_unreadable_certificate_is_a_usage_error(cli: Cli) -> None:
    assert cli("agent", "status", UNREACHABLE, "--cacert", "/nonexistent.pem").code == 2


# --- Agents that the nodes have reported.


def test_find_agent_nodes_returns_agents_of_live_nodes() -> None:
    builder = ClusterBuilder()
    for node_id, live in ((1, True), (2, False), (3, True), (4, True)):
        builder.node(node_id, live=live)
    for node_id, address in ((1, "h1:8188"), (3, ""), (4, "h4:8188")):
        builder.put(keys.liveness(node_id), Liveness(node_id=node_id, instance=1, since=1, agent_address=address))
    assert find_agent_nodes(builder.snapshot()) == {"h1:8188": 1, "h4:8188": 4}


def test_unreachable_agent_keeps_the_node_that_reported_it() -> None:
    item = make_agent_item("h1:8188", Unavailable("gone"), 7)
    assert (item.node_id, item.answers, item.problem) == (7, False, "gone")
    item = make_agent_item("h1:8188", pb.StatusResponse(), 7)
    assert item.node_id is None  # the answer of the agent takes precedence


def test_without_addresses_asks_agents_of_live_nodes(
    etcd_cli: Cli, serve: Serve, etcd_cluster: Cluster, etcd_prefix: str
) -> None:
    assert etcd_cli("cluster", "init").code == 0
    result = etcd_cli("agent", "status")
    assert (result.code, result.err) == (0, "no agents\n")
    healthy = serve(HEALTHY)
    _report_agents(etcd_cluster, etcd_prefix, [healthy, UNREACHABLE, "not an address"])
    result = etcd_cli("agent", "status", "-o", "json")
    assert result.code == 10
    assert [(item["nodeId"], item["address"], item["answers"]) for item in result.items] == [
        ("3", healthy, True),
        ("2", UNREACHABLE, False),
        ("3", "not an address", False),
    ]
    assert result.json["generation"] == 4
    own = result.json["clusterId"]
    assert result.json["warnings"] == [
        f"agent {healthy} belongs to another cluster, prod (9223372036854775813), not to {own}; the address that the "
        "node has reported is outdated, or used by something else now"
    ]
    agent = make_agent_item("h1:1", pb.StatusResponse(cluster_id=int(own)), 1)
    assert find_cluster_warnings([agent], int(own)) == []


def test_no_addresses() -> None:
    assert read_agent_statuses([], timeout=1) == {}


def _report_agents(cluster: Cluster, name: str, addresses: list[str]) -> None:
    """Add a live node for each address, with an agent there."""
    with MetaStore.open(",".join(cluster.endpoints), cluster=name) as store:
        for place, address in enumerate(addresses, 1):
            store.add_node(f"h{place}:8088")
            record = Liveness(node_id=place, instance=place, since=1, agent_address=address)
            key = store.keyspace.absolute(keys.liveness(place))
            store.strategy.transact(Transaction((), (Put(key, encode_record(record)),)), deadline=_deadline())


def _deadline() -> float:
    return time.monotonic() + 20
