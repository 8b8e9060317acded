import gc
import signal
import time
from collections.abc import Iterator
from contextlib import closing

import pytest
from hypothesis import HealthCheck, settings

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Binaries, Cluster
from etcdmeta.records.transaction import DeleteRange, Transaction

pytest_plugins = ["etcdmeta.testing.plugin"]

# A shell starts background jobs with SIGINT ignored, and the processes that the tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# On a busy machine, any example can be slow.
settings.register_profile("patient", settings.default, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")

gc.set_threshold(50_000)  # like `etcdmeta.cli.main`, and for the same reason


def pytest_collection_finish() -> None:
    """Modules and tests stay until the end, so the garbage collector need not visit them again and again."""
    gc.freeze()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run tests with the marker ``xdist_group`` first.

    One worker runs all tests of such a group, which can take minutes. If it started last, all others would wait for it.
    """
    items.sort(key=lambda item: item.get_closest_marker("xdist_group") is None)


@pytest.fixture(scope="session", autouse=True)
def _temporary_cache_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Commands that inherit the environment would otherwise remember their agents in the user's ~/.cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield


@pytest.fixture(scope="session")
def single_etcd(etcd_binaries: Binaries) -> Iterator[Cluster]:
    """A shared etcd with one member. It costs less than three, and holds no election when the machine is busy."""
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries) as cluster:
        yield cluster


@pytest.fixture
def sticky_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sends each transaction to the etcd member that answered last, however long ago that was.

    After 2 s, a client would first probe the member, and so avoid the fault that the test has prepared.
    """
    monkeypatch.setattr("etcdmeta.consensus.channels.RECENT_ANSWER_SECONDS", float("inf"))


@pytest.fixture
def etcd_prefix(etcd_prefix: str, request: pytest.FixtureRequest) -> Iterator[str]:
    """Deletes the test's keys from the shared etcd afterwards.

    Otherwise, a key whose lease expires would change the revision while a later test checks that nothing is written.
    """
    yield etcd_prefix
    if "etcd_cluster" in request.fixturenames:
        starts = (f"/etcdmeta/{etcd_prefix}".encode(), f"/{etcd_prefix}".encode())
        deletes = tuple(DeleteRange(start, start + b"\xff") for start in starts)
        with closing(EtcdStrategy(request.getfixturevalue("etcd_cluster").endpoints)) as etcd:
            etcd.transact(Transaction((), deletes), deadline=time.monotonic() + 60)
