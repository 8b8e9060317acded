"""An agent's check of its database."""

import asyncio
import threading
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.database_check import DatabaseMonitor
from etcdmeta.agent.times import AgentTimes
from etcdmeta.errors import ConfigurationInvalid
from tests.agent.processes import AgentProcess
from tests.sizes import soak

TIMEOUT = 60.0
TIMES = AgentTimes(look=0.02)


class Ping(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path[1:]))
        self.send_header("Location", "/204")
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def database():
    """Yields a URL. The path is the status of the answer."""
    with HTTPServer(("127.0.0.1", 0), Ping) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def first_problems(check, count=1, ttl=TIMEOUT):
    async def collect():
        states = asyncio.Queue()
        task = asyncio.create_task(DatabaseMonitor(check, ttl, states.put_nowait, TIMES).run())
        problems = [(await asyncio.wait_for(states.get(), TIMEOUT)).problem for _ in range(count + 1)]
        task.cancel()
        assert problems[0] == "no answer yet"
        return problems[1:]

    return asyncio.run(collect())


@pytest.mark.parametrize("delegate", [soak(False), True])
def test_database_is_dead_and_its_agent_runs(etcd_cluster, etcd_prefix, tmp_path, delegate):
    def start(name, **options):
        config = AgentConfig(tmp_path / name, f"{name}:8088", "127.0.0.1:0", cluster=etcd_prefix, ttl=3600, **options)
        return stack.enter_context(Agent(config, times=TIMES))

    with ExitStack() as stack, ExitStack() as process:
        first = start("db-1", endpoints=etcd_cluster.endpoints, timeout=TIMEOUT)
        source = {"join": (first.address,), "delegate": True} if delegate else {"endpoints": etcd_cluster.endpoints}
        second = start("db-2", database_check=process.enter_context(database()) + "/204", **source)
        store = first.store
        store.wait_for(lambda snapshot: snapshot.is_live(1) and snapshot.is_live(2), TIMEOUT)
        store.create_database("both", replicas=2)
        store.create_database("single", replicas=1)
        (shard,) = store.create_shard_group("both", "autogen", at=0).shards
        assert len(shard.serving_owners(store.snapshot())) == 2

        process.close()
        store.wait_for(lambda snapshot: snapshot.database_problem(2) == "connection refused", TIMEOUT)
        snapshot = store.snapshot()
        assert snapshot.is_live(2) is False
        assert [owner.node_id for owner in snapshot.route("both", "autogen", 0, "cpu", {}).owners] == [1]
        assert [owner.node_id for owner in shard.serving_owners(snapshot)] == [1]
        group = store.create_shard_group("single", "autogen", at=0)
        assert {owner.node_id for shard in group.shards for owner in shard.owners} == {1}
        is_healthy, details = second.health.health_report()
        assert (is_healthy, details["databaseProblem"]) == (True, "connection refused")


def test_database_that_needs_its_agent_to_start(etcd_cluster, etcd_prefix, tmp_path):
    started = threading.Event()
    options = {"endpoints": etcd_cluster.endpoints, "cluster": etcd_prefix, "ttl": 3600, "timeout": TIMEOUT}
    with (
        Agent(
            AgentConfig(tmp_path, "db-1:8088", "127.0.0.1:0", database_check=started.wait, **options), times=TIMES
        ) as agent,
        MetaStore.open(f"agent://{agent.address}", cluster=etcd_prefix, timeout=TIMEOUT) as store,
    ):
        store.wait_for(lambda snapshot: snapshot.liveness(1), TIMEOUT)
        assert store.snapshot().is_live(1) is False
        assert agent.health.readiness_report()[0]
        store.create_database("metrics")
        started.set()
        store.wait_for(lambda snapshot: snapshot.is_live(1), TIMEOUT)
        assert store.snapshot().liveness(1).interruptions == ()


@pytest.mark.long
@pytest.mark.parametrize("has_check", [False, soak(True)])
def test_agent_in_a_process_of_its_own_says_if_it_has_no_check(etcd_cluster, etcd_store, tmp_path, has_check):
    node = "--data-dir", str(tmp_path / "db-1"), "--host", "db-1:8088", "--listen", "127.0.0.1:0"
    cluster = "--endpoints", ",".join(etcd_cluster.endpoints), "--cluster", etcd_store.cluster_name
    with database() as url:
        check = ("--database-check", f"{url}/204") if has_check else ()
        with AgentProcess(tmp_path, *node, *cluster, *check) as agent:
            agent.wait_for_log("ready")
            record = etcd_store.wait_for(lambda snapshot: snapshot.liveness(1), TIMEOUT)
    assert record.database_unchecked is not has_check
    levels = [line["level"] for line in agent.log if "set --database-check" in line["message"]]
    assert levels == ([] if has_check else ["warning"])


def test_agent_in_the_process_of_its_database_needs_no_check(etcd_cluster, etcd_prefix, tmp_path, caplog):
    options = {"endpoints": etcd_cluster.endpoints, "cluster": etcd_prefix, "timeout": TIMEOUT}
    with Agent(AgentConfig(tmp_path, "db-1:8088", "127.0.0.1:0", **options)) as agent:
        assert not agent.store.wait_for(lambda snapshot: snapshot.liveness(1), TIMEOUT).database_unchecked
    assert "--database-check" not in caplog.text


def test_down_only_after_three_failures_in_a_row():
    results = iter([True, False, False, None, False, False, ValueError("postgres://ann:secret@db"), True])

    async def check():
        if isinstance(result := next(results, True), Exception):
            raise result
        return result

    assert first_problems(check, 3) == ["", "the check failed with ValueError", ""]


@pytest.mark.parametrize(("status", "problem"), [(200, ""), (302, "HTTP status 302"), (503, "HTTP status 503")])
def test_status_of_the_url(status, problem):
    with database() as url:
        assert first_problems(f"{url}/{status}") == [problem]


def test_hanging_check_fails_and_uses_few_threads():
    end = threading.Event()
    try:
        assert first_problems(end.wait, 2, ttl=0.02) == ["no answer within 0.01 s", "8 checks have not returned"]
    finally:
        end.set()


def test_stop_during_an_async_check_leaves_no_coroutine_behind():
    began = []

    async def check():
        began.append(True)
        await asyncio.Future()

    async def stop_at_once():
        task = asyncio.create_task(DatabaseMonitor(check, TIMEOUT, lambda _: None, TIMES).run())
        await asyncio.sleep(0)  # until the task waits for the first time
        task.cancel()

    asyncio.run(stop_at_once())
    assert began


@pytest.mark.parametrize(
    "check", ["", "db:8086", "http://ann:secret@db", "http://db/?p=secret", "http://db:99999", True]
)
def test_invalid_check(tmp_path, check):
    with pytest.raises(ConfigurationInvalid, match="invalid value for --database-check") as refused:
        AgentConfig(tmp_path, "db:1", endpoints=("etcd:2379",), database_check=check)
    assert "secret" not in str(refused.value)


def test_check_needs_a_node():
    with pytest.raises(ConfigurationInvalid, match="no effect"):
        AgentConfig(endpoints=("etcd:2379",), database_check=bool)
