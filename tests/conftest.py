import gc
import os
import random
import shutil
import signal
import time
from collections.abc import Generator, Iterator
from contextlib import closing
from functools import cache

import pytest
from xdist import get_xdist_worker_id, is_xdist_worker

from etcdmeta.agent.missing_services import NEEDED_SERVICES
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Binaries, Cluster, find_binaries
from etcdmeta.records.transaction import DeleteRange, Transaction
from etcdmeta.report import etcd_warnings
from etcdmeta.store import passwords
from tests.docker.leftovers import remove_dead_projects
from tests.rigs.simulated_time import Clock, use_clock

pytest_plugins = ["etcdmeta.testing.plugin", "tests.costs", "tests.forking.plugin", "tests.sizes"]

FIXED_SEED = 1

# A shell starts background jobs with SIGINT ignored, and the processes that the tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

gc.set_threshold(50_000)  # like `etcdmeta.cli.main`, and for the same reason

# `etcdmeta.cli.main` sets this, too. Otherwise typer sets and deletes it, which fails if commands run in two threads.
os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its option
def pytest_configure(config: pytest.Config) -> None:
    """Every run draws the same random numbers, unless ``--seed`` asks for others."""
    if config.option.seed is None:
        config.option.seed = FIXED_SEED
    if config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = str(config.option.seed)


def pytest_sessionstart(session: pytest.Session) -> None:
    if not is_xdist_worker(session):
        remove_dead_projects()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Each worker imports the files in another order, so that it finds most of them compiled by the others."""
    report = yield
    if isinstance(collector, pytest.Directory) and is_xdist_worker(collector.session):
        random.Random(get_xdist_worker_id(collector.session)).shuffle(report.result)
    return report


def pytest_collection_finish() -> None:
    """Modules and tests stay until the end, so the garbage collector need not visit them again and again."""
    gc.freeze()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Orders the tests so that the workers end at about the same time, and do not starve the containers.

    A file whose tests start an etcd through another program must say so, by using the fixture ``etcd_binaries``.
    """
    with_etcd = {item.path for item in items if "etcd_binaries" in item.fixturenames}

    def find_turn(item: pytest.Item) -> int:
        if item.get_closest_marker("last"):
            return 4
        if "own_compose" in item.fixturenames:
            # Linux gives all containers together the CPU time of one session. Beside the many processes of the tests
            # on etcd, the nodes in containers would fail their health checks.
            return 2
        if item.get_closest_marker("xdist_group"):
            return 0  # One worker runs the whole group, which can take minutes.
        return 1 if item.path in with_etcd else 3

    items.sort(key=lambda item: (find_turn(item), item.path))


@pytest.fixture(scope="session", autouse=True)
def _temporary_cache_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Commands that inherit the environment would otherwise remember their agents in the user's ~/.cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield


@pytest.fixture(scope="session", autouse=True)
def _cheap_password_hashes() -> Iterator[None]:
    """A hash with the real cost takes 50 ms, also in etcd. The Python processes that tests start use that cost."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(passwords, "BCRYPT_COST", 4)
        # A test with flags of its own must repeat this one. etcd refuses to get both the flag and its variable.
        patch.setitem(Cluster.__init__.__kwdefaults__, "extra_args", ("--bcrypt-cost=4",))
        yield


@pytest.fixture(scope="session", autouse=True)
def _every_etcd_gets_the_same_verdict() -> Iterator[None]:
    """In this process, the etcd of the tests has the defects of that in CI. An older one would degrade each cluster."""
    find, own = etcd_warnings.find_known_defects, cache(lambda: find_binaries().version_text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(etcd_warnings, "find_known_defects", lambda each: find("3.5.30" if each == own() else each))
        yield


@pytest.fixture(scope="session", autouse=True)
def _no_service_is_needed() -> Iterator[None]:
    """A test starts only the services that it needs. If it is slow, the others would make its cluster degraded."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("etcdmeta.agent.agent.NEEDED_SERVICES", ())
        yield


@pytest.fixture
def needed_services(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets nodes report missing services, as they do outside the tests."""
    monkeypatch.setattr("etcdmeta.agent.agent.NEEDED_SERVICES", NEEDED_SERVICES)


@pytest.fixture(scope="session", autouse=True)
def _thrifty_go_programs() -> Iterator[None]:
    """With one running thread and fewer garbage collections, etcd needs a fifth less CPU time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GOMAXPROCS", "1")
        patch.setenv("GOGC", "400")
        yield


@pytest.fixture(scope="session", autouse=True)
def _no_public_authorities() -> Iterator[None]:
    """The tests make their own certificates. Each process that imports aiohttp would parse all public ones twice."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", os.devnull)
        yield


@pytest.fixture(scope="session")
def etcd_cluster(etcd_binaries: Binaries) -> Iterator[Cluster]:
    """Replaces the plugin's three members by one, which costs less and holds no election when the machine is busy."""
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries) as cluster:
        yield cluster


@pytest.fixture
def simulated_clock() -> Iterator[Clock]:
    """The clock of `node`, `copies` and `replication` stands still in the test's thread, until the test moves it."""
    with use_clock(Clock()) as clock:
        yield clock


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


@pytest.fixture(scope="module")
def chromium():
    from tests.page.viewers import open_chromium  # Most runs need no selenium.

    program, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if program is None or driver is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("install chromium and chromium-driver")
    with open_chromium(program, driver) as browser:
        yield browser
