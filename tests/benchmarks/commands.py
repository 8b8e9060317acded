"""Commands from one thread and from 16 threads. The baseline is the same transactions, sent without etcdmeta.

The command changes the status of an owner from active to leaving and back. Its transaction compares the cluster record,
the ledger key and the shard group, and writes the group, the generation and the ledger entry. It needs no new ids,
which would take another round trip. etcd does not wait for the disk (``unsafe_no_fsync``), because a slow disk would
improve the ratios.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from etcdmeta.commands.shard import SetOwnerStatus
from etcdmeta.embedded import Cluster
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records.keys import Keyspace
from etcdmeta.store import MetaStore
from tests.benchmarks.dataset import NODES, make_cluster, open_store, shard_of
from tests.benchmarks.measure import Pair, Result, Scale, alternate, ratio
from tests.benchmarks.raw import RawCommand, RawMember, RawWatch, Recorder

THREADS = 16
_GROUPS = 1_000
_BLOCK = 20
_OURS, _BASELINE = "ours1", "base1"


class StatusToggle:
    """Sets an owner of one group to leaving, then back to active, and so on."""

    def __init__(self, store: MetaStore, group_id: int) -> None:
        self._store = store
        self._shard_id = shard_of(group_id)
        self._leaving = False

    def run(self) -> None:
        self._leaving = not self._leaving
        status = OwnerStatus.LEAVING if self._leaving else OwnerStatus.ACTIVE
        self._store.execute(SetOwnerStatus(shard_id=self._shard_id, node_id=NODES[0], status=status))


def run(scale: Scale) -> Iterator[Result]:
    for members in (1, 3):
        setting = f"{members} member{'s' if members > 1 else ''}, {min(_GROUPS, scale.groups):,} groups"
        with (
            Cluster(members=members, unsafe_no_fsync=True) as cluster,
            _open_clients(list(cluster.endpoints), min(_GROUPS, scale.groups)) as (store, commands, member, watch),
        ):
            yield _measure_single(scale, setting, StatusToggle(store, 1), commands[0], member, watch)
            yield _measure_threads(scale, setting, store, commands, member)


@contextmanager
def _open_clients(
    endpoints: list[str], groups: int
) -> Iterator[tuple[MetaStore, list[RawCommand], RawMember, RawWatch]]:
    """Opens a store, and raw connections to the members that the store uses."""
    source, target = make_cluster(endpoints, _OURS, groups), Keyspace(_BASELINE)
    store, strategy = open_store(endpoints, _OURS)
    with store:
        recorded = []
        for group_id in range(1, THREADS + 1):
            toggle = StatusToggle(store, group_id)
            toggle.run()
            toggle.run()
            recorded.append(RawCommand(strategy.transaction, source, target))
        with closing(RawMember(_find_member(store, strategy))) as member:
            for command in recorded:
                command.begin(member)
            followed = store.freshness().endpoint or endpoints[0]
            with closing(RawMember(followed).watch(*target.state_range)) as watch:
                yield store, recorded, member, watch


def _find_member(store: MetaStore, strategy: Recorder) -> str:
    """Returns the endpoint of the member that answers the store's transactions."""
    for endpoint in strategy.endpoints:
        if strategy.status(endpoint, deadline=time.monotonic() + 5).member_id == strategy.member_id:
            return endpoint
    raise RuntimeError(f"{store!r}: no member has the id {strategy.member_id}")


def _measure_single(
    scale: Scale, setting: str, toggle: StatusToggle, command: RawCommand, member: RawMember, watch: RawWatch
) -> Result:
    def ours() -> float:
        start_time = time.perf_counter()
        toggle.run()
        return time.perf_counter() - start_time

    def baseline() -> float:
        request = command.prepare()
        start_time = time.perf_counter()
        watch.until(command.send(member, request))
        return time.perf_counter() - start_time

    alternate(baseline, ours, scale.operations // 4)
    rounds = [alternate(baseline, ours, scale.operations, block=_BLOCK) for _ in range(scale.rounds)]
    pairs = [Pair(1e3 * pair.ours, 1e3 * pair.baseline) for pair in rounds]
    what = "one command, p50, until the store's cache has it ÷ raw transaction and raw watch event"
    return ratio(what, setting, pairs, unit="ms")


def _measure_threads(
    scale: Scale, setting: str, store: MetaStore, commands: list[RawCommand], member: RawMember
) -> Result:
    each = max(2, scale.operations // 4)
    toggles = [StatusToggle(store, group_id) for group_id in range(1, THREADS + 1)]

    def ours() -> float:
        return _rate([toggle.run for toggle in toggles], each)

    def baseline() -> float:
        return raw_rate(commands, member, each)

    alternate(baseline, ours, 1)
    pairs = [alternate(baseline, ours, 1) for _ in range(scale.rounds)]
    what = f"{THREADS} threads of independent commands ÷ raw transactions by {THREADS} threads"
    return ratio(what, setting, pairs, unit="/s")


def raw_rate(commands: list[RawCommand], member: RawMember, each: int) -> float:
    """Sends each command ``each`` times from its own thread. Returns the number of transactions per second."""
    prepared = [[command.prepare() for _ in range(each)] for command in commands]

    def sender(command: RawCommand, requests: list[object]) -> Callable[[], object]:
        remaining = iter(requests)
        return lambda: command.send(member, next(remaining))

    return _rate([sender(*pair) for pair in zip(commands, prepared, strict=True)], each)


def _rate(actions: list[Callable[[], object]], each: int) -> float:
    """Runs each action ``each`` times in its own thread. Returns the number of actions per second."""
    failures: list[BaseException] = []
    ready = threading.Barrier(len(actions) + 1)

    def work(action: Callable[[], object]) -> None:
        ready.wait()
        try:
            for _ in range(each):
                action()
        except BaseException as error:  # noqa: BLE001 - raised below
            failures.append(error)

    threads = [threading.Thread(target=work, args=(action,)) for action in actions]
    for thread in threads:
        thread.start()
    ready.wait()
    start_time = time.perf_counter()
    for thread in threads:
        thread.join()
    duration = time.perf_counter() - start_time
    if failures:
        raise failures[0]
    return len(actions) * each / duration
