"""How long a command takes at most if the network fails. It must end no later than 2 s after its timeout.

The baseline is a thread that only waits for the timeout and these 2 s, at the same time as the commands. A machine that
wakes its threads late therefore delays both. All situations run at once, because they hardly need the CPU.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import product
from uuid import uuid4

from etcdmeta import MetaStore
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.embedded import Cluster
from etcdmeta.errors import OutcomeUnknown, Unavailable, WaitTimedOut
from etcdmeta.store import new_operation_id
from etcdmeta.testing import Proxy
from etcdmeta.testing.stores import serve_agent
from tests.benchmarks.measure import Pair, ratio, seconds

COMMAND_TIMEOUT = 1.0
PROMISED_EXTRA_SECONDS = 2.0
"""As in the manual. It is not imported, so that a larger value in the store shows as a ratio above 1."""
SETUP_TIMEOUT = 120.0
FAULTS = {"silence": Proxy.pause, "lost answers": Proxy.drop_answers, "reset connections": Proxy.cut}


def run(scale):
    links = {"store to etcd": store_to_etcd, "agent to etcd": agent_to_etcd, "store to agent": store_to_agent}
    pairs = {situation: [] for situation in product(links, FAULTS)}
    with Cluster(1, unsafe_no_fsync=True) as etcd, ThreadPoolExecutor(len(pairs)) as pool:
        for _ in range(scale.rounds):
            with ExitStack() as stack:
                sites = {(link, fault): stack.enter_context(links[link](etcd)) for link, fault in pairs}
                running = {
                    (link, fault): pool.submit(measure_round, store, proxy, FAULTS[fault])
                    for (link, fault), (store, proxy) in sites.items()
                }
                for situation, future in running.items():
                    pairs[situation].append(future.result())
    for (link, fault), rounds in pairs.items():
        yield ratio("slowest command ÷ its timeout plus 2 s", f"{link}: {fault}", rounds, unit="s")


def measure_round(store, proxy, start_fault):
    """Three callers send a command each, and each command begins with another kind of request to etcd.

    These are the transaction itself, a read of the ledger, and a reservation of ids. A store sends these requests one
    after the other. The command that it takes first therefore meets the fault, and the others wait behind it.
    """
    calls = [
        (CreateContinuousQuery(database="db", name="plain", query="SELECT 1"), None),
        (CreateContinuousQuery(database="db", name="repeatable", query="SELECT 1"), new_operation_id()),
        (CreateDatabase(name="new"), None),
    ]
    start_fault(proxy)
    with ThreadPoolExecutor(len(calls) + 1) as pool:
        baseline = pool.submit(seconds, lambda: threading.Event().wait(COMMAND_TIMEOUT + PROMISED_EXTRA_SECONDS))
        durations = [pool.submit(time_failing_command, store, *call) for call in calls]
    return Pair(max(duration.result() for duration in durations), baseline.result())


def time_failing_command(store, command, operation_id):
    def send():
        try:
            store.execute(command, operation_id=operation_id, timeout=COMMAND_TIMEOUT)
        except (OutcomeUnknown, Unavailable, WaitTimedOut):
            return
        raise AssertionError("the command has succeeded, so the fault had no effect")

    return seconds(send)


# --- The link that fails. Each function provides the callers' store, and the proxy in that link.


@contextmanager
def store_to_etcd(etcd):
    with Proxy(etcd.endpoints[0]) as proxy, new_cluster(proxy.address) as store:
        yield store, proxy


@contextmanager
def agent_to_etcd(etcd):
    with (
        store_to_etcd(etcd) as (agents_store, proxy),
        serve_agent(agents_store) as agent,
        open_through_agent(agent.address, agents_store.cluster_name) as store,
    ):
        yield store, proxy


@contextmanager
def store_to_agent(etcd):
    with (
        new_cluster(etcd.endpoints[0]) as agents_store,
        serve_agent(agents_store) as agent,
        Proxy(agent.address) as proxy,
        open_through_agent(proxy.address, agents_store.cluster_name) as store,
    ):
        yield store, proxy


@contextmanager
def new_cluster(endpoint):
    with MetaStore.open(endpoint, cluster=uuid4().hex, timeout=SETUP_TIMEOUT) as store:
        store.init_cluster()
        store.create_database("db")
        yield store


def open_through_agent(address, cluster):
    return MetaStore.open(f"agent://{address}", cluster=cluster, timeout=SETUP_TIMEOUT)
