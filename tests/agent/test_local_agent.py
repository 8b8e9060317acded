"""An `Agent` with ``local://``, as in the tests of a builder."""

import asyncio
import gc
import threading

import pytest

from etcdmeta import Agent, AgentConfig, MetaStore, admin, errors
from etcdmeta.agent.config import DEFAULT_SERVICES, select_services
from tests.rigs.waiting import TIMEOUT
from tests.store.worlds import NOW


@pytest.fixture
def make_agent(tmp_path):
    def make(name, **settings):
        place = {"host": f"{name}:8088", "data_dir": tmp_path / name, "listen": "127.0.0.1:0"}
        return Agent(AgentConfig(**place, timeout=TIMEOUT, **settings))

    return make


def test_the_services_move_a_shard_between_nodes_that_share_a_local_cluster(make_agent):
    with make_agent("db-1", endpoints=("local://",)) as first:
        first.store.create_database("metrics")
        (shard,) = first.store.create_shard_group("metrics", "", NOW).shards
        with make_agent("db-2", join=(first.address,)) as second:
            changes = second.store.follow_shards(second.node_id, timeout=TIMEOUT)
            admin.prepare_drain(first.store, first.node_id).run(wait=False)
            copy = next(changes)
        with make_agent("db-2", join=(first.address,)) as restarted:
            assert next(restarted.store.follow_shards(restarted.node_id, timeout=TIMEOUT)).after == copy.after
            restarted.store.finish_copy(shard.id, restarted.node_id, copy.after.attempt)
            with MetaStore.open(first.client_endpoints, timeout=TIMEOUT) as client:
                client.wait_for(lambda now: [owner.node_id for owner in now.shard(shard.id).owners] == [2])


def test_no_other_thread_changes_the_event_loop_of_an_agent_that_has_ended(make_agent):
    """A loop crashes if another thread removes and closes a socket that has just become readable."""
    removing_threads = set()

    class WatchedLoop(asyncio.SelectorEventLoop):
        def remove_reader(self, descriptor):
            removing_threads.add(threading.current_thread())
            return super().remove_reader(descriptor)

    async def run_and_end(agent):
        ready = asyncio.Event()
        running = asyncio.create_task(agent.run(on_ready=ready.set))
        await asyncio.wait_for(ready.wait(), TIMEOUT)
        # With an open stream, only the garbage collector frees the server, in whichever thread it runs.
        with MetaStore.open(agent.client_endpoints, timeout=TIMEOUT, wait=False) as client:
            await asyncio.to_thread(client.wait_live, TIMEOUT)
            agent.end()
            await running
        await asyncio.to_thread(gc.collect)

    with asyncio.Runner(loop_factory=WatchedLoop) as runner:
        runner.run(run_and_end(make_agent("db-1", endpoints=("local://",))))
    assert removing_threads <= {threading.current_thread()}


def test_an_agent_that_joins_may_have_none_as_its_endpoints(make_agent):
    """That is what argparse gives for an option that is left out."""
    with (
        make_agent("db-1", endpoints=("local://",)) as first,
        make_agent("db-2", endpoints=None, join=(first.address,)) as second,
    ):
        assert second.node_id == 2


def test_the_directory_of_an_earlier_cluster_is_refused_and_stays_as_it_is(make_agent, etcd_cluster, tmp_path):
    def read_files():
        return {path.name: path.read_bytes() for path in (tmp_path / "db-1").iterdir() if path.name != "lock"}

    with make_agent("db-1", endpoints=etcd_cluster.endpoints, cluster="before-local"):
        pass
    files = read_files()
    with pytest.raises(errors.WrongCluster, match="new cluster at each start"):
        make_agent("db-1", endpoints=("local://",), cluster="before-local").start()
    assert read_files() == files


@pytest.mark.parametrize(
    ("names", "selected"),
    [(("all",), DEFAULT_SERVICES), (("all", "repair", "plans"), (*DEFAULT_SERVICES, "repair")), (("none",), ())],
)
def test_names_that_stand_for_several_services(names, selected):
    assert select_services(AgentConfig(endpoints=("local://",), services=names).services) == selected


@pytest.mark.parametrize(("name", "text"), [("endpoints", "local://"), ("join", "db-1:8188"), ("services", "all")])
def test_a_string_in_place_of_a_tuple_is_refused(name, text):
    with pytest.raises(errors.ConfigurationInvalid) as refusal:
        AgentConfig(**{"endpoints": ("local://",), name: text})
    assert refusal.value.remedy == f"write {name}=({text!r},)"


def test_the_refusal_of_a_string_hides_its_password():
    with pytest.raises(errors.ConfigurationInvalid, match="etcd-1:2379") as refusal:
        AgentConfig(endpoints="https://root:secret@etcd-1:2379")
    assert "secret" not in f"{refusal.value} {refusal.value.value}"
