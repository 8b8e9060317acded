"""Opening and closing stores, and forking the process."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import traceback
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.embedded import Cluster
from tests.sizes import each_value_once, soak
from tests.store.conftest import KINDS
from tests.store.worlds import TIMEOUT, World, running_threads, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable

USES: dict[str, Callable[[MetaStore], object]] = {
    "snapshot": lambda store: store.snapshot(),
    "read_consistent": lambda store: store.read_consistent(),
    "wait_for": lambda store: store.wait_for(lambda _: True),
    "freshness": lambda store: store.freshness(),
    "changes": lambda store: list(store.changes(timeout=0)),
    "execute": lambda store: store.execute(CreateDatabase(name="late")),
    "plan": lambda store: store.plan(CreateDatabase(name="late")),
    "history": lambda store: store.history(),
}


@pytest.mark.parametrize(("world", "use"), each_value_once(KINDS, list(USES)), indirect=["world"])
def test_closed_store_refuses_every_use(world: World, use: str) -> None:
    store = world.open()
    store.init_cluster()
    store.close()
    store.close()
    with pytest.raises(errors.StoreClosed):
        USES[use](store)


def test_closing_ends_all_threads(world: World) -> None:
    before = running_threads()
    store = world.open()
    store.init_cluster()
    assert running_threads() - before
    store.close()
    wait_until(lambda: running_threads() <= before, "no thread is left")


def test_closing_wakes_waiting_threads(world: World) -> None:
    store = world.open()
    store.init_cluster()
    changes = store.changes()
    ended: list[str] = []

    def listen() -> None:
        list(changes)
        ended.append("changes")

    def wait() -> None:
        with pytest.raises(errors.StoreClosed):
            store.wait_for(lambda snapshot: snapshot.find_database("never"), TIMEOUT)
        ended.append("wait_for")

    threads = [threading.Thread(target=listen), threading.Thread(target=wait)]
    for thread in threads:
        thread.start()
    store.close()
    for thread in threads:
        thread.join(TIMEOUT / 2)
    assert sorted(ended) == ["changes", "wait_for"]


@pytest.mark.long
@pytest.mark.parametrize("kind", [soak("local"), "etcd"])
def test_child_process_cannot_use_the_store(
    kind: str, request: pytest.FixtureRequest, etcd_prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Runs in a new process, because gRPC servers of other tests would not survive the fork.

    For agents see ``tests/consensus/test_agent_calls.py``.
    """
    etcd = request.getfixturevalue("etcd_cluster") if kind == "etcd" else None
    endpoints = "local://" if etcd is None else ",".join(etcd.endpoints)
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)  # an application does not inherit it
    call = f"import sys; from {__name__} import fork_and_use; sys.exit(fork_and_use({endpoints!r}, {etcd_prefix!r}))"
    root = Path(__file__).parents[3]
    done = subprocess.run(
        [sys.executable, "-c", call], cwd=root, capture_output=True, text=True, timeout=3 * TIMEOUT, check=False
    )
    assert done.returncode == 0, done.stderr


def fork_and_use(endpoints: str, cluster: str) -> int:
    """Use a store in a child process. Returns the exit code of the child."""
    with MetaStore.open(endpoints, cluster=cluster, timeout=TIMEOUT) as store:
        store.init_cluster()
        child = os.fork()
        if child == 0:
            try:
                _check_child(store, endpoints)
            except BaseException:  # noqa: BLE001 - the child must not go on with the parent's code
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        _, status = os.waitpid(child, 0)
        assert store.create_database("metrics").name == "metrics", "the parent can still use the store"
    return os.waitstatus_to_exitcode(status)


def _check_child(store: MetaStore, endpoints: str) -> None:
    threads = list(Path("/proc/self/task").glob("*"))
    assert len(threads) <= 1, "gRPC's fork handlers have started threads, which crash in some children"
    for use in USES.values():
        with pytest.raises(errors.ForkedProcess):
            use(store)
    if endpoints != "local://":
        with pytest.raises(errors.ForkedProcess):
            MetaStore.open(endpoints)


@pytest.mark.long
def test_child_process_can_open_the_first_store(etcd_cluster: Cluster, etcd_prefix: str) -> None:
    script = f"""
import os, etcdmeta.consensus.etcd
if child := os.fork():
    raise SystemExit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
with etcdmeta.MetaStore.open({etcd_cluster.endpoints!r}, cluster={etcd_prefix!r}, timeout={TIMEOUT}) as store:
    store.init_cluster()
"""
    subprocess.run([sys.executable, "-c", script], timeout=3 * TIMEOUT, check=True)


def test_store_without_etcd() -> None:
    with MetaStore.open("local://", cluster="mine", actor="me") as store:
        store.init_cluster()
        assert store.create_database("metrics").name == "metrics"
        assert store.cluster_name == "mine"
        assert "mine" in repr(store)
