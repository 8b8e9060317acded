"""The servers that take the small requests. Each starts on an empty folder, and ends with its block."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from etcdmeta.embedded.ports import PortLease
from tests.benchmarks.ingest.baselines import Influxd
from tests.benchmarks.ingest.client import DATABASE
from tests.benchmarks.ingest.nodes import REFERENCE_PROGRAM, start_nodes
from tests.benchmarks.small_writes import own_route
from tests.benchmarks.small_writes.client import Target

USER, PASSWORD = "collector", "only-for-benchmarks"
_LOGIN = f"{USER}:{PASSWORD}"


class Setup(NamedTuple):
    """``has_password``: the requests go through the agent's port."""

    nodes: int = 1
    has_password: bool = False
    has_own_route: bool = False


class Server(NamedTuple):
    """``count_values`` returns the number of stored values in each replica."""

    target: Target
    pids: Sequence[int]
    count_values: Callable[[], Sequence[int]]


@contextmanager
def serve_with_nodes(setup: Setup, python_arguments: Sequence[str] = ()) -> Iterator[Server]:
    """``python_arguments`` come before ``-m`` and the node's module."""
    program = ("-m", own_route.__name__) if setup.has_own_route else REFERENCE_PROGRAM
    with ExitStack() as stack:
        lease = PortLease("127.0.0.1", 1)
        stack.callback(lease.release)
        http_port = f"127.0.0.1:{lease.ports[0]}"
        options = ("--metrics", http_port) if setup.has_password else ()
        nodes = stack.enter_context(start_nodes(setup.nodes, (*python_arguments, *program, *options)))
        target = Target([node.host for node in nodes.running])
        if setup.has_password:
            nodes.store.create_user("admin", PASSWORD, admin=True)  # Without an admin, nobody can log in.
            nodes.store.create_user(USER, PASSWORD)
            nodes.store.grant(USER, DATABASE, "write")
            target = Target([http_port], login=_LOGIN)
        if setup.has_own_route:
            target = target._replace(path=f"{own_route.PATH}?db={DATABASE}")
        if python_arguments:
            for node in nodes.running:
                stack.callback(node.stop)  # A profiler writes its file only if the node is not killed.
        yield Server(target, nodes.pids, nodes.count_stored)


@contextmanager
def serve_with_influxd(has_password: bool) -> Iterator[Server]:
    with ExitStack() as stack:
        influxd = Influxd(stack)
        if has_password:
            influxd.start_with_login(USER, PASSWORD)
        else:
            influxd.start()
        target = Target([influxd.address], login=_LOGIN if has_password else "")
        yield Server(target, [influxd.pid], lambda: [influxd.count_values()])
