"""One reference node beside one influxd: the same lines over HTTP, from clients that wait for their answers.

Both acknowledge a write only after fsync. influxd appends to its log, and sorts and compresses the points later. The
reference node commits them to the table of a SQLite file, with a rollback journal.
"""

import http.client
import os
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from etcdmeta import MetaStore, series_key
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.reaper import Reaper
from tests.benchmarks.load import START
from tests.benchmarks.measure import Pair, Result, Scale, Spread, ratio, seconds
from tests.benchmarks.routing import make_tags
from tests.influxdb_server.server import HOST, InfluxServer, find_missing_program

ROW = 41
DATABASE = "metrics"
CLIENTS = 4
MAX_LINES = 5000
REQUESTS = 20
"""Of one round."""
TIMEOUT = 300


class Server(NamedTuple):
    address: str
    pid: int


class Round(NamedTuple):
    points_per_second: float
    cpu_microseconds_per_point: float


def run(scale: Scale) -> Iterator[Result]:
    series = scale.groups
    lines = min(MAX_LINES, series)
    missing = find_missing_program()
    with ExitStack() as stack:
        servers = [start_reference_node(stack)]
        if missing is None:
            servers.append(start_influxd(stack))
        rounds: dict[Server, list[Round]] = {server: [] for server in servers}
        for number in range(1 + scale.rounds):
            first_point = number * REQUESTS * lines
            bodies = [make_body(first_point + request * lines, lines, series) for request in range(REQUESTS)]
            for server in servers:
                rounds[server].append(write_round(server, bodies, lines))
    # The first round has created the shard, and has filled influxd's index.
    ours, *others = (found[1:] for found in rounds.values())
    setting = f"{series:,} series of 10 tags, 1 field, {CLIENTS} clients"
    if missing is None:
        yield from compare(ours, others[0], setting)
    else:
        rates = Spread.of([found.points_per_second for found in ours])
        what = "points per second of one reference node"
        yield Result(ROW, what, setting, rates, "", baseline=f"influxd is missing: {missing}")


def compare(ours: Sequence[Round], influxd: Sequence[Round], setting: str) -> Iterator[Result]:
    rounds = list(zip(ours, influxd, strict=True))
    rates = [Pair(our.points_per_second / 1000, their.points_per_second / 1000) for our, their in rounds]
    yield ratio(ROW, "points per second of one reference node ÷ of influxd", setting, rates, unit="k/s", goal=None)
    # The kernel counts CPU time in ticks, of which a short round can have none.
    our_cpu, their_cpu = (statistics.mean(one.cpu_microseconds_per_point for one in side) for side in (ours, influxd))
    yield Result(ROW, "CPU time of the reference node for each point", setting, Spread.of([our_cpu]), "µs")
    yield Result(ROW, "CPU time of influxd for each point", setting, Spread.of([their_cpu]), "µs")


def start_reference_node(stack: ExitStack) -> Server:
    etcd = stack.enter_context(Cluster(1, unsafe_no_fsync=True))
    (node,) = stack.enter_context(reference_nodes(1))
    node.start("--endpoints", etcd.endpoints[0])
    with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
        store.create_database(DATABASE, replicas=1)
    return Server(node.host, node._process.pid)


def start_influxd(stack: ExitStack) -> Server:
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    server = InfluxServer(Path(folder), stack.enter_context(closing(Reaper())))
    stack.callback(server.stop)
    server.query(f"CREATE DATABASE {DATABASE}")
    return Server(f"{HOST}:{server.http_port}", server.pid)


def make_body(first_point: int, lines: int, series: int) -> bytes:
    """The series report in turn. The tags are sorted, as Telegraf sends them."""
    return b"".join(
        b"%b usage=%d.25 %d\n" % (_make_key(number % series), number % 997, START + number * 1000)
        for number in range(first_point, first_point + lines)
    )


def _make_key(host: int) -> bytes:
    return series_key("cpu", make_tags(f"host_{host}", host))


def write_round(server: Server, bodies: Sequence[bytes], lines: int) -> Round:
    points = len(bodies) * lines
    cpu_before = read_cpu_seconds(server.pid)
    with ThreadPoolExecutor(CLIENTS) as clients:
        elapsed = seconds(lambda: list(clients.map(partial(post, server), bodies)))
    return Round(points / elapsed, (read_cpu_seconds(server.pid) - cpu_before) * 1e6 / points)


def post(server: Server, body: bytes) -> None:
    with closing(http.client.HTTPConnection(server.address, timeout=TIMEOUT)) as connection:
        connection.request("POST", f"/write?db={DATABASE}", body)
        answer = connection.getresponse()
        assert answer.status == http.client.NO_CONTENT, answer.read()


def read_cpu_seconds(pid: int) -> float:
    _, _, after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")
    user_ticks, system_ticks = after_name.split()[11:13]
    return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")
