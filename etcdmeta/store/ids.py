"""Reserves ids for new records.

etcd holds a counter for each kind of record, under ``ids/<kind>``, with the highest id that was handed out. If a
command needs new ids, they are reserved by a transaction of their own, before the command is committed. An id is never
handed out twice. Reserved ids that a command does not use are lost.

A store reserves exactly as many ids as it needs, so a single writer leaves no gaps. After a conflict with another
store it reserves blocks that double in size, up to 64, so that busy writers do not queue for one counter. After 10
seconds without a conflict it reserves exactly again. The ids of nodes never come in blocks: an agent joins only once,
so the rest of its block would be a gap in the ids that operators read and type.
"""

from __future__ import annotations

import random
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from etcdmeta.consensus.base import Ambiguous, Strategy
from etcdmeta.errors import ConflictPersists, EtcdMetaError, RecordUnreadable, Unavailable
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.epochs import ID_KINDS
from etcdmeta.records import keys
from etcdmeta.records.codec import parse_message
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import Compare, Put, RawKeyValue, Read, Transaction
from etcdmeta.store.outcome_resolver import find_attempt_timeout

MAX_BLOCK_SIZE = 64
BLOCK_RESET_SECONDS = 10.0


@dataclass
class _Counter:
    """What this process knows about the counter of one kind."""

    highest: int = 0
    """The highest id that was handed out, as last seen in etcd."""
    mod_revision: int = 0
    reserved: list[int] = field(default_factory=list)
    """Ids that are reserved for this process and not used yet."""


class IdReserver:
    """Used by one thread at a time."""

    def __init__(self, strategy: Strategy, keyspace: Keyspace) -> None:
        self._strategy = strategy
        self._keyspace = keyspace
        self._counters: dict[str, _Counter] = {}
        self._block_size = 1
        self._last_conflict = float("-inf")

    def reserve(
        self, needed: Mapping[str, int], *, deadline: float, last_commit: Compare | None = None
    ) -> dict[str, list[int]]:
        """Reserve ids. ``needed``: how many, by kind.

        ``last_commit``: proves that etcd still has the history in which the counters were last seen. A restored etcd
        uses revisions again, so a mod revision alone could match, and the counter would go back to lost ids.

        Raises `ConflictPersists`, `Unavailable` and the other errors of the strategy.
        """
        started, answered, unanswered = time.monotonic(), 0, 0
        while True:
            missing = {kind: count - len(self._counter(kind).reserved) for kind, count in needed.items()}
            missing = {kind: count for kind, count in missing.items() if count > 0}
            if not missing:
                break
            _pause_after_conflicts(answered, deadline)
            if time.monotonic() >= deadline:
                raise _out_of_time(needed, had_conflict=self._last_conflict >= started)
            attempt_deadline = min(deadline, time.monotonic() + find_attempt_timeout(unanswered))
            if self._reserve_block(missing, attempt_deadline, last_commit):
                last_commit = None  # the counters were just read
                answered += 1
            else:
                unanswered += 1
        taken = {}
        for kind, count in needed.items():
            reserved = self._counter(kind).reserved
            taken[kind], reserved[:count] = reserved[:count], []
        return taken

    def _reserve_block(self, missing: Mapping[str, int], deadline: float, last_commit: Compare | None) -> bool:
        """Try once to raise the counters. If that fails, read them for the next attempt. False without an answer."""
        if time.monotonic() - self._last_conflict > BLOCK_RESET_SECONDS:
            self._block_size = 1
        sizes = {kind: count if kind == "node" else max(count, self._block_size) for kind, count in missing.items()}
        counters = {kind: self._counter(kind) for kind in missing}
        key = {kind: self._keyspace.absolute(keys.id_counter(kind)) for kind in missing}
        compares = tuple(Compare.mod_revision(key[kind], counter.mod_revision) for kind, counter in counters.items())
        txn = Transaction(
            compares if last_commit is None else (*compares, last_commit),
            tuple(
                Put(key[kind], pb.IdCounter(highest=counter.highest + sizes[kind]).SerializeToString())
                for kind, counter in counters.items()
            ),
            tuple(Read(key[kind]) for kind in counters),
        )
        try:
            result = self._strategy.transact(txn, deadline=deadline)
        except Ambiguous as lost:
            if lost.refusal is not None:
                raise lost.refusal from lost
            # Whether the ids were reserved or not, no other process gets them. The next attempt continues behind them.
            time.sleep(min(random.uniform(0, 0.05), max(0.0, deadline - time.monotonic())))
            return False
        if result.succeeded:
            for kind, counter in counters.items():
                first = counter.highest + 1
                counter.reserved.extend(range(first, first + sizes[kind]))
                counter.highest += sizes[kind]
                counter.mod_revision = result.header.revision
            return True
        # A process does not know the counters before its first attempt, which fails unless they do not exist yet. That
        # is not a conflict.
        is_conflict = any(counter.mod_revision for counter in counters.values())
        for (_, counter), kvs in zip(counters.items(), result.reads, strict=True):
            counter.highest = parse_highest_id(kvs)
            counter.mod_revision = kvs[0].mod_revision if kvs else 0
        if is_conflict:
            self._block_size = min(MAX_BLOCK_SIZE, self._block_size * 2)
            self._last_conflict = time.monotonic()
        return True

    def _counter(self, kind: str) -> _Counter:
        return self._counters.setdefault(kind, _Counter())


def _pause_after_conflicts(attempts: int, deadline: float) -> None:
    """Only one writer wins each round. Without pauses, the attempts would grow with the square of the writers.

    The attempt after a pause hardly has a chance, but it reads the counters for the next one, which follows at once.
    """
    if attempts and attempts % 2 == 0:
        pause = backoff_delay(attempts // 2, random.random(), first=0.004, maximum=1.0)
        time.sleep(min(pause, max(0.0, deadline - time.monotonic())))


def _out_of_time(needed: Mapping[str, int], *, had_conflict: bool) -> EtcdMetaError:
    if had_conflict:
        return ConflictPersists(
            "no ids could be reserved in time: other writers kept reserving ids first",
            value=dict(needed),
            remedy="try again, or with a longer timeout; nothing was changed",
        )
    return Unavailable(
        "no ids could be reserved in time",
        value=dict(needed),
        rule="it is certain that nothing was changed",
        remedy="look at `etcdmeta health`, and try again with a longer timeout",
    )


def read_next_ids(
    strategy: Strategy, keyspace: Keyspace, needed: Mapping[str, int], *, deadline: float
) -> dict[str, list[int]]:
    """The ids that a new `IdReserver` would reserve now, without reserving them."""
    next_ids = {}
    for kind, count in needed.items():
        highest = parse_highest_id(strategy.read(keyspace.absolute(keys.id_counter(kind)), deadline=deadline).kvs)
        next_ids[kind] = list(range(highest + 1, highest + 1 + count))
    return next_ids


def parse_highest_id(kvs: Sequence[RawKeyValue]) -> int:
    """The highest id that was handed out, from the result of reading a counter. Raises `RecordUnreadable`."""
    if not kvs:
        return 0
    try:
        return parse_message(pb.IdCounter, kvs[0].value).highest
    except ValueError as error:
        raise RecordUnreadable(
            f"the id counter {kvs[0].key.decode('ascii', 'backslashreplace')} cannot be decoded ({error})",
            value=kvs[0].key,
            rule="no id is handed out twice, so new ids are refused while the last one is unknown",
            remedy="restore the key from a backup, with a value at least as high as any id in use",
        ) from None


def read_counters(strategy: Strategy, keyspace: Keyspace, deadline: float) -> dict[str, tuple[int, int]]:
    """Read the id counters: for each kind the highest id and the key's mod revision, both 0 if there is no counter."""
    counters = {}
    for kind in ID_KINDS:
        kvs = strategy.read(keyspace.absolute(keys.id_counter(kind)), deadline=deadline).kvs
        counters[kind] = (parse_highest_id(kvs), kvs[0].mod_revision if kvs else 0)
    return counters
