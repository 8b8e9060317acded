"""Runs commands concurrently, in every order, and compares the result with every serial order.

Each request is prepared on a snapshot that may be older than the commits of the others. Afterwards the checks in
`tests.store.invariants` must pass, and results and metadata must be the same as after running the requests one after
the other. Ids, and the nodes that are chosen for new groups, may differ. All pairs are tested, and random samples of
three; ``--seed`` repeats one. Of the pairs that amount to a serial order, CI executes only a sample.

Most tests commit the transactions directly. `test_lost_transactions` uses the store's committer, and loses them in
every possible way.
"""

from __future__ import annotations

import copy
import importlib
import itertools
import pkgutil
from collections import Counter
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any

import pytest

import etcdmeta.commands
from etcdmeta.cache.diff import list_records
from etcdmeta.commands.base import Command, PreparedTransaction
from etcdmeta.commands.group_maintenance import TruncateShardGroups
from etcdmeta.commands.imports import AbortImport
from etcdmeta.consensus.local import LocalCluster
from etcdmeta.errors import ClusterRestored, ConflictPersists, EtcdMetaError, OutcomeUnknown
from etcdmeta.model.epochs import ID_KINDS
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, KeyValue
from etcdmeta.store.ledger import decode_entry
from tests.commands.conftest import SimulatedCluster
from tests.sizes import examples, soak
from tests.store.every_command import create_base
from tests.store.interleaving import KEYSPACE, Fault, Submission, advance_snapshot, run_interleaved
from tests.store.invariants import check_copies_kept, check_snapshot
from tests.store.worlds import NOW

if TYPE_CHECKING:
    import random
    from collections.abc import Iterable, Iterator, Sequence

    from etcdmeta.model.snapshot import Snapshot

pytestmark = pytest.mark.xdist_group("races")  # these tests share results that take long to compute

Request = tuple[Command, ...]
"""One command, or several in a batch."""


def test_every_command_is_part_of_these_tests() -> None:
    """A new command must be added to `tests.store.every_command`."""
    for module in pkgutil.iter_modules(etcdmeta.commands.__path__):
        importlib.import_module(f"etcdmeta.commands.{module.name}")
    commands = {kind for kind in Command.__subclasses__() if kind.__module__.startswith("etcdmeta.")}
    assert commands == {type(command) for request in create_base().requests for command in request}


# --- Without a store: each client prepares its request, and commits the transaction.


def ids_of_client(number: int) -> dict[str, int]:
    return dict.fromkeys(ID_KINDS, 1000 * (number + 1))


class Client:
    """Executes a request on a simulated cluster, one transaction after the other.

    ``number``: tells the clients apart, because each has ids of its own.
    """

    def __init__(self, number: int, request: Request) -> None:
        self.request: Request | None = request
        """What is left to do."""
        self.outcome = ""
        """The kind of result, without anything that depends on ids."""
        self._ids = ids_of_client(number)

    def execute_step(self, cluster: SimulatedCluster, snapshot: Snapshot) -> bool:
        """Prepare the next transaction on a snapshot that may be old, and commit it.

        If that is not possible, or a refusal is not final, prepare it again on the current one. Returns whether the
        first attempt succeeded.
        """
        if self._try_step(cluster, snapshot):
            return True
        assert snapshot is not cluster.snapshot, f"a compare of {self.request} fails on the current snapshot"
        return not self.execute_step(cluster, cluster.snapshot)

    def _try_step(self, cluster: SimulatedCluster, snapshot: Snapshot) -> bool:
        assert self.request is not None
        before, request = cluster.snapshot, self.request
        cluster.highest_ids = self._ids = dict(self._ids)  # copies of this client must not share them
        try:
            prepared = cluster.prepare(*request, at=snapshot)
        except EtcdMetaError as refusal:
            return self._end(type(refusal).__name__) if snapshot is before else False
        if not prepared.changed:
            return self._end(self.outcome or "unchanged") if snapshot is before else False
        assert snapshot.cluster is not None
        is_current = cluster.holds(Compare.mod_revision(keys.CLUSTER, snapshot.cluster.mod_revision))
        if not is_current or not cluster.commit(prepared):
            return False
        check_copies_kept(before, cluster.snapshot, request)
        self._end("changed")
        if prepared.more:
            self.request = (request[-1].next_step(prepared.result),)
        return True

    def _end(self, outcome: str) -> bool:
        self.request, self.outcome = None, outcome
        return True


def execute_race(requests: Sequence[Request], seen: Sequence[int]) -> tuple[tuple[str, ...], Any, bool]:
    """Execute the first transaction of each request, in order, then the remaining ones.

    ``seen``: for each request, how many of the earlier ones are in its snapshot. Returns the outcomes, the comparable
    metadata, and whether every transaction was prepared on the newest snapshot, so that this was a serial order.
    """
    first, cluster = execute_first_step(requests[0])
    clients = [first, *(Client(number, request) for number, request in enumerate(requests[1:], 1))]
    snapshots, is_serial = [simulate_base().snapshot, cluster.snapshot], True
    for client, number in zip(clients[1:], seen[1:], strict=True):
        snapshot, current = snapshots[number], cluster.snapshot
        is_late = client.execute_step(cluster, snapshot) and snapshot is not current
        is_serial = is_serial and not is_late
        snapshots.append(cluster.snapshot)
    for client in clients:
        while client.request is not None:
            client.execute_step(cluster, cluster.snapshot)
    return tuple(client.outcome for client in clients), describe(cluster), is_serial


@cache
def simulate_base() -> SimulatedCluster:
    base = create_base()
    simulated, skip = SimulatedCluster(), len(KEYSPACE.prefix)
    start, end = KEYSPACE.state_range
    for kv in base.cluster.read(start, end, revision=0, limit=0, keys_only=False).kvs:
        key = kv.key[skip:]
        simulated.kvs[key] = KeyValue(key, kv.value, kv.create_revision, kv.mod_revision, kv.version)
    simulated.snapshot, simulated.now = base.snapshot, NOW
    return simulated


_first_steps: dict[tuple[int, ...], tuple[Client, SimulatedCluster]] = {}
_descriptions: dict[frozenset[tuple[bytes, bytes]], Any] = {}


@pytest.fixture(scope="module", autouse=True)
def _forget_results() -> Iterator[None]:
    """They are so many objects that each full garbage collection would stall a later test."""
    yield
    _first_steps.clear()
    _descriptions.clear()


def execute_first_step(request: Request) -> tuple[Client, SimulatedCluster]:
    """The first client and the cluster after the first transaction of a race. Executes each request only once."""
    key = tuple(map(id, request))  # `create_base` keeps all commands
    if key not in _first_steps:
        client, cluster = Client(0, request), simulate_base().copy()
        client.execute_step(cluster, cluster.snapshot)
        _first_steps[key] = client, cluster
    client, cluster = _first_steps[key]
    return copy.copy(client), cluster.copy()


def describe(cluster: SimulatedCluster) -> Any:
    """Check the metadata, and return what must be the same after a serial order. Does so once for the same contents."""
    contents = frozenset((key, kv.value) for key, kv in cluster.kvs.items() if key != keys.GENERATION)
    if contents not in _descriptions:
        check_snapshot(cluster.snapshot, forced=True)
        _descriptions[contents] = comparable(cluster.snapshot)
    return _descriptions[contents]


def comparable(snapshot: Snapshot) -> Any:
    """The content of a snapshot without ids, times and the nodes of new groups, which depend on chance and order."""
    known = {1, 2, 3, 4}

    def comparable_group(group: Any) -> Any:
        def owners(shard: Any) -> Any:
            described = sorted((o.node_id, str(o.status), o.source, o.attempt, o.damage) for o in shard.owners)
            return described if group.id in known else len(described)

        shards = tuple(map(owners, group.shards))
        # The number of shards in a new group follows the number of nodes, which is only a preference (invariant I3).
        shards = shards if group.id in known else tuple(sorted(set(shards)))
        return (group.start, group.end, group.is_deleted, group.truncated_at, shards)

    databases = {
        database.name: (
            database.default_policy.name if database.default_policy else None,
            {
                policy.name: (
                    (policy.replicas, policy.duration, policy.group_duration),
                    sorted(map(comparable_group, policy.groups(include_deleted=True)), key=str),
                    sorted((s.name, str(s.mode), s.destinations) for s in policy.subscriptions()),
                )
                for policy in database.policies()
            },
            sorted((q.name, q.query) for q in database.queries()),
        )
        for database in snapshot.databases()
    }
    users = {user.name: (user.admin, snapshot.privileges(user)) for user in snapshot.users()}
    nodes = sorted(
        (node.host, str(node.state), node.identity_hash, dict(node.labels), node.reports_liveness)
        for node in snapshot.nodes(include_removed=True)
    )
    plans = sorted(
        (str(plan.state), plan.note, str(dict(plan.prior_states)), snapshot.plan_moves(plan.id))
        for plan in snapshot.plans()
    )
    verification, leftovers = snapshot.verification(1), snapshot.leftovers(1)
    reports = (
        verification and (verification.starts, verification.request, verification.answer, verification.repaired_rows),
        leftovers and (leftovers.due, leftovers.discarded),
    )
    return databases, users, nodes, plans, reports


NOT_ATOMIC = (AbortImport, TruncateShardGroups)
"""Commands that may have a result which no serial order gives.

While an import is aborted, others can see that its nodes are being removed. A truncation ignores groups that others
create at the same time.
"""


def check_race(requests: Sequence[Request], seen: Sequence[int]) -> None:
    try:
        outcomes, metadata, is_serial = execute_race(requests, seen)
    except AssertionError as error:
        raise AssertionError(f"{requests}, prepared on {seen}: {error}") from error
    if is_serial or any(isinstance(command, NOT_ATOMIC) for request in requests for command in request):
        return
    allowed = []
    for order in itertools.permutations(range(len(requests))):
        serial_outcomes, after, _ = execute_race([requests[number] for number in order], range(len(requests)))
        allowed.append((tuple(serial_outcomes[order.index(number)] for number in range(len(requests))), after))
        if allowed[-1] == (outcomes, metadata):
            return
    raise AssertionError(f"no serial order gives this result: {requests}, {seen}, {outcomes}, {metadata}, {allowed}")


@pytest.mark.long
def test_every_pair_that_commits_an_outdated_transaction() -> None:
    """Only such a pair can have another result than the same requests, one after the other."""
    requests, base, races = create_base().requests, simulate_base(), 0
    changes = [(request, early) for request in requests if (early := prepare_second(base, request))]
    for first in requests:
        _, cluster = execute_first_step(first)
        if cluster.snapshot is base.snapshot:
            continue
        holds = cache(cluster.holds)
        for second, early in changes:
            if not all(map(holds, early.compares)):
                continue
            late = prepare_second(cluster, second)
            if late is None or (late.writes, late.result, late.more) != (early.writes, early.result, early.more):
                check_race((first, second), (0, 0))
                races += 1
    assert races


def prepare_second(cluster: SimulatedCluster, request: Request) -> PreparedTransaction | None:
    """Prepares a request with the ids of the second client. Returns None if it is refused or changes nothing."""
    cluster = copy.copy(cluster)
    cluster.highest_ids = ids_of_client(1)
    try:
        prepared = cluster.prepare(*request)
    except EtcdMetaError:
        return None
    return prepared if prepared.changed else None


@pytest.mark.long
def test_conflicting_pairs(rng: random.Random) -> None:
    for _ in range(400):
        check_race(sample_conflicting(rng, 2), (0, 0))


@pytest.mark.soak
@pytest.mark.long
@pytest.mark.timeout(900)  # all pairs take a minute of CPU
def test_every_pair_of_requests() -> None:
    """Both are prepared on the same snapshot. The first one is committed before the second one is sent."""
    for pair in itertools.product(create_base().requests, repeat=2):
        check_race(pair, (0, 0))


@pytest.mark.long
def test_three_requests(rng: random.Random) -> None:
    """Each is prepared on some snapshot since the beginning."""
    for _ in range(examples(800)):
        check_race(sample_conflicting(rng, 3), (0, rng.randint(0, 1), rng.randint(0, 2)))


@pytest.mark.long
def test_random_batches(rng: random.Random) -> None:
    """A random batch meets a request that conflicts with a part of it."""
    for _ in range(examples(400)):
        one, other, third = sample_conflicting(rng, 3)
        check_race(rng.sample([one + other, third], 2), (0, 0))


def sample_conflicting(rng: random.Random, count: int) -> list[Request]:
    """Choose requests at random. Each but the first conflicts with the one before, if there is such a request."""
    requests = create_base().requests
    chosen = [rng.randrange(len(requests))]
    while len(chosen) < count:
        chosen.append(rng.choice(find_conflicts()[chosen[-1]] or range(len(requests))))
    rng.shuffle(chosen)
    return [requests[number] for number in chosen]


@cache
def find_conflicts() -> list[list[int]]:
    """For each request, the numbers of those that must be prepared again after it."""
    base, requests, conflicts = simulate_base(), create_base().requests, []
    prepared = {}
    for number, request in enumerate(requests):
        with suppress(EtcdMetaError):
            prepared[number] = base.copy().prepare(*request)
    for request in requests:
        _, cluster = execute_first_step(request)
        holds = cache(cluster.holds)
        conflicts.append([n for n, other in prepared.items() if not all(map(holds, other.compares))])
    return conflicts


# --- With the store's committer


@pytest.mark.long
@pytest.mark.parametrize("fault", [f if f is Fault.ANSWER_LOST else soak(f) for f in Fault])
def test_lost_transactions(fault: Fault, rng: random.Random) -> None:
    """The first request meets the fault. The second one runs meanwhile, prepared on the same snapshot."""
    base = create_base()
    for number, first in enumerate(base.requests):
        for second in (rng.choice(base.requests), base.requests[rng.choice(find_conflicts()[number] or [number])]):
            cluster = LocalCluster(clock=lambda: 0.0)
            cluster.restore(base.cluster.save())
            submissions = [Submission(*first, fault=fault), Submission(*second, fault=rng.choice(list(Fault)))]
            try:
                run_interleaved(cluster, base.snapshot, submissions)
                after = advance_snapshot(cluster, base.snapshot)
                check_snapshot(after, forced=True)
                check_results(cluster, after, submissions)
            except AssertionError as error:
                raise AssertionError(f"{submissions}: {error}") from error


def check_results(cluster: LocalCluster, after: Snapshot, submissions: Iterable[Submission]) -> None:
    """Check that the ledger has exactly the operations that were reported as committed."""
    start, end = (KEYSPACE.absolute(key) for key in keys.LEDGER_RANGE)
    before = create_base().snapshot
    ledger = cluster.read(start, end, revision=0, limit=0, keys_only=False).kvs
    entries = [decode_entry(kv) for kv in ledger if kv.mod_revision > before.revision]
    done = [entry for entry in entries if not entry.void]
    base = after.cluster.generation_base if after.cluster else 0
    assert after.generation == base + before.generation + len({entry.revision for entry in done})
    times = Counter(entry.operation_id for entry in done)
    is_restored = after.position.epoch != before.position.epoch or after.has_unaccepted_restore
    for submission in submissions:
        assert not isinstance(submission.result, ConflictPersists), submission.result
        if isinstance(submission.result, OutcomeUnknown):  # a restored ledger cannot rule out a lost transaction
            assert is_restored, submission.result
            assert isinstance(submission.result.__cause__, ClusterRestored), submission.result
        for operation_id, is_done in submission.in_ledger.items():
            assert times[operation_id] == is_done, f"the result of {submission} does not match the ledger"


def test_cache_after_many_commands_equals_a_new_list(rng: random.Random) -> None:
    base = create_base()
    cluster = LocalCluster(clock=lambda: 0.0)
    cluster.restore(base.cluster.save())
    run_interleaved(cluster, base.snapshot, [Submission(*request) for request in rng.sample(base.requests, 12)])
    snapshot = advance_snapshot(cluster, base.snapshot)
    start, end = KEYSPACE.state_range
    kvs = cluster.read(start, end, revision=0, limit=0, keys_only=False).kvs
    skip = len(KEYSPACE.prefix)
    assert list_records(snapshot) == [(kv.key[skip:], kv.value, kv.mod_revision, kv.create_revision) for kv in kvs]
