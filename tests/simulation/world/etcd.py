"""The etcd of ``local://`` behind the simulated network."""

import math
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import partial
from itertools import groupby
from queue import Empty

from etcdmeta.cache.builder import SnapshotLoader, apply_revision
from etcdmeta.consensus.base import WAITS_FOR_CONNECTION, Ambiguous, Compacted, FutureRevision, Strategy
from etcdmeta.consensus.local.client import LOCAL_ENDPOINT, LocalCluster, LocalStrategy
from etcdmeta.consensus.local.mvcc import History, Leases
from etcdmeta.errors import EtcdMetaError, StoreClosed, Unavailable
from etcdmeta.records.keys import Keyspace, liveness
from etcdmeta.records.transaction import WatchResponse
from tests.simulation.world.network import Pipe
from tests.simulation.world.scheduler import Machine, scheduler
from tests.simulation.world.threads import SimpleQueue

_KEYSPACE = Keyspace("default")
_LEASE_CHECK_SECONDS = 0.5
_RETRY_SECONDS = 0.3


class Etcd:
    """``snapshot`` is always current. Each of the ``observers`` gets the changes of each revision."""

    def __init__(self, network):
        self.network, self.machine = network, Machine("etcd")
        self._lease_time = 0.0
        self.cluster = LocalCluster(clock=lambda: self._lease_time)
        self.snapshot = SnapshotLoader(len(_KEYSPACE.prefix)).finish(self.cluster.revision)
        self.observers = []
        self.watches = []
        self.is_up = True
        self._raft_term = 1
        self._lagging = []
        self._server = LocalStrategy(self.cluster)
        self._published = self.cluster.revision
        self._expire_leases()

    def execute(self, method, *arguments, **options):
        """Returns the answer or the error."""
        try:
            return self.add_term(getattr(self._server, method)(*arguments, deadline=math.inf, **options))
        except (EtcdMetaError, Compacted, FutureRevision) as error:
            return error
        finally:
            self._publish()

    def add_term(self, answer):
        """By the term, a node that waits for a lease to expire notices that etcd has restarted meanwhile."""
        if not hasattr(answer, "header"):
            return answer
        return answer._replace(header=answer.header._replace(raft_term=self._raft_term))

    def end_lease(self, node_id):
        """For a node whose process has ended, as if its lease had been about to expire."""
        for kv in self.execute("read", _KEYSPACE.absolute(liveness(node_id))).kvs if self.is_up else ():
            self.execute("revoke_lease", kv.lease)

    def compact(self):
        with suppress(Compacted):
            self.cluster.compact(self._published)

    def take_snapshot(self):
        """Like that of ``etcdctl``, it has the leases."""
        return self.cluster.save(), deepcopy(self.cluster._leases)

    def lose(self, snapshot=None):
        """Puts an empty etcd in its place, or one with this snapshot. The observers get no changes for that."""
        history, leases = deepcopy(snapshot) if snapshot else (History(), Leases())
        leases._last_id = self.cluster._leases._last_id  # A real etcd never repeats the id of a lease.
        for lease in leases._leases:
            leases.keep_alive(lease, self.cluster.now())
        for watch in list(self.watches):
            watch.fail()
        self.cluster.restore(history)
        self.cluster._leases, self._published = leases, history.revision
        loader = SnapshotLoader(len(_KEYSPACE.prefix))
        loader.add(history.range(*_KEYSPACE.state_range))
        self.snapshot = loader.finish(history.revision)

    @contextmanager
    def stopped(self):
        """No lease expires meanwhile."""
        self.is_up = False
        for watch in list(self.watches):
            watch.fail()
        yield
        self._raft_term += 1
        self.is_up = True

    @contextmanager
    def holding_events(self, machines):
        """The watches of these machines bring nothing, while their requests are answered."""
        self._lagging.append(machines)
        yield
        self._lagging.remove(machines)
        self.send_events()

    def send_events(self):
        for watch in list(self.watches):
            if not any(watch.machine in machines for machines in self._lagging):
                watch.send_events()

    def _expire_leases(self):
        if self.is_up:
            self._lease_time += _LEASE_CHECK_SECONDS
            self._publish()
        scheduler.call_later(_LEASE_CHECK_SECONDS, self._expire_leases)

    def _publish(self):
        if self.cluster.revision == self._published:
            return
        response = self.cluster.next_watch_response(*_KEYSPACE.state_range, self._published + 1)
        self._published = response.header.revision
        for revision, events in groupby(response.events, lambda event: event.kv.mod_revision):
            self.snapshot, changes = apply_revision(self.snapshot, list(events), revision, len(_KEYSPACE.prefix))
            for observe in self.observers:
                observe(changes)
        self.send_events()


class EtcdClient(Strategy):
    """For the calling process. A request can reach etcd long after its caller has given up, and after later ones."""

    endpoints = (LOCAL_ENDPOINT,)

    def __init__(self, etcd):
        self._etcd, self._machine = etcd, scheduler.fiber.process.machine
        self._is_closed = False
        self._on_close = {}
        scheduler.fiber.process.on_kill[self.close] = None

    def transact(self, txn, *, deadline):
        return self._ask_once(partial(self._etcd.execute, "transact", txn), deadline, Ambiguous)

    def read(self, key, **options):
        return self._ask("read", key, **options)

    def grant_lease(self, ttl, *, deadline):
        return self._ask("grant_lease", ttl, deadline=deadline)

    def keep_alive(self, lease, *, deadline):
        return self._ask("keep_alive", lease, deadline=deadline)

    def revoke_lease(self, lease, *, deadline):
        return self._ask("revoke_lease", lease, deadline=deadline)

    def status(self, endpoint, *, deadline):
        return self._ask("status", endpoint, deadline=deadline, endpoint=endpoint)

    def peers(self, *, deadline):
        return ()

    def watch(self, start, end, *, from_revision, endpoint):
        self._require_open()
        watch = _Watch(self._etcd, self._machine, (start, end), from_revision)
        self._on_close[watch] = watch.cancel
        return watch

    def close(self):
        self._is_closed = True
        for end in list(self._on_close.values()):
            end()

    def _require_open(self):
        if self._is_closed:
            raise StoreClosed("the connection is closed")

    def _ask(self, method, *arguments, deadline, endpoint=None, **options):
        """Repeats a request as the real client does."""
        may_repeat = endpoint is None and WAITS_FOR_CONNECTION.get()
        while True:
            try:
                return self._ask_once(partial(self._etcd.execute, method, *arguments, **options), deadline, Unavailable)
            except Unavailable:
                self._require_open()
                if not may_repeat or scheduler.now + _RETRY_SECONDS >= deadline:
                    raise
            scheduler.wait(_RETRY_SECONDS)

    def _ask_once(self, execute, deadline, no_answer):
        """``no_answer``: the class of the error if the request was sent in vain."""
        etcd, answers = self._etcd, SimpleQueue()
        restores = etcd.cluster.restore_count
        self._require_open()
        if not etcd.is_up or scheduler.now >= deadline:
            scheduler.wait(0.001)
            raise Unavailable("cannot connect to etcd in time", value=LOCAL_ENDPOINT)

        def fail():
            answers.put(no_answer("the connection to etcd was lost"))

        def arrive():
            is_connected = etcd.is_up and etcd.cluster.restore_count == restores
            reply = partial(answers.put, execute()) if is_connected else fail
            Pipe(etcd.network, etcd.machine, self._machine, fail).send(reply)

        Pipe(etcd.network, self._machine, etcd.machine, fail).send(arrive)
        self._on_close[answers] = fail
        try:
            answer = answers.get(timeout=deadline - scheduler.now)
        except Empty:
            answer = no_answer("etcd did not answer in time")
        del self._on_close[answers]
        if isinstance(answer, Exception):
            raise answer
        return answer


class _Watch:
    endpoint = LOCAL_ENDPOINT

    def __init__(self, etcd, machine, key_range, from_revision):
        self.machine = machine
        self._etcd, self._key_range, self._next_revision = etcd, key_range, from_revision
        self._responses = SimpleQueue()
        self._has_ended, self._restores = False, etcd.cluster.restore_count
        self._pipe = Pipe(etcd.network, etcd.machine, machine, self.fail)
        Pipe(etcd.network, machine, etcd.machine, self.fail).send(self._open)

    def __iter__(self):
        while (response := self._responses.get()) is not None:
            if isinstance(response, Exception):
                raise response
            yield response
            if response.canceled:
                return

    def cancel(self):
        self._end(None)

    def fail(self):
        self._end(Unavailable("etcd ended the watch", value=LOCAL_ENDPOINT))

    def send_events(self):
        cluster = self._etcd.cluster
        try:
            response = cluster.next_watch_response(*self._key_range, self._next_revision)
        except Compacted as compacted:
            self._send(WatchResponse(cluster.header(), canceled=True, compact_revision=compacted.compact_revision))
            self._etcd.watches.remove(self)
            return
        self._next_revision = max(self._next_revision, response.header.revision + 1)
        if response.events:
            self._send(response)

    def _open(self):
        if self._has_ended or not self._etcd.is_up or self._etcd.cluster.restore_count != self._restores:
            self.fail()
            return
        header = self._etcd.cluster.header()
        self._next_revision = self._next_revision or header.revision + 1
        self._send(WatchResponse(header, created=True))
        self._etcd.watches.append(self)
        self._etcd.send_events()

    def _send(self, response):
        self._pipe.send(partial(self._responses.put, self._etcd.add_term(response)))

    def _end(self, result):
        self._has_ended = True
        self._pipe.break_off()
        self._responses.put(result)
        if self in self._etcd.watches:
            self._etcd.watches.remove(self)
