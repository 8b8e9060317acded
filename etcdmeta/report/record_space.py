"""Whether changes of custom records are what fills etcd.

The records themselves are limited. But each change leaves its whole value in etcd's history until a compaction, and an
entry in the ledger for 30 days. etcd does not say what takes its space, and both can be too large to read. So they are
estimated from samples, with at most about 280 reads.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from etcdmeta.commands.custom_record import DeleteRecord, SetRecord
from etcdmeta.consensus.base import Compacted, FutureRevision
from etcdmeta.errors import EtcdMetaError, RecordUnreadable
from etcdmeta.model.custom_records import CLUSTER_SCOPE, describe_record
from etcdmeta.model.durations import DAY, MILLISECOND
from etcdmeta.records import keys
from etcdmeta.records.transaction import RawKeyValue
from etcdmeta.report.compaction import ADVISED_REVISIONS, format_compaction_flags, read_kept_revisions
from etcdmeta.report.etcd_warnings import QUOTA_WARNING_FRACTION
from etcdmeta.report.text import format_size
from etcdmeta.store.ledger import decode_entry, parse_operation_ids
from etcdmeta.store.operations import make_operation_id, operation_time

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import MemberStatus, MetaStore

_SAMPLED_REVISIONS = 64
_LEDGER_DAYS = 30
_LEDGER_PERIODS = 60
_SAMPLED_ENTRIES = 100
_LEDGER_OVERHEAD = 2
"""An entry takes 1.5 to 3 times its own bytes in etcd, depending on how full the pages of the database are."""
_HIDDEN_SIZE_FRACTION = 0.6
"""Of the quota. It is below `QUOTA_WARNING_FRACTION`, because the estimate lacks all other data, and free pages."""
_ADVISED_HISTORY_FRACTION = 1 / 3
"""Of the room that the ledger leaves. The rest is for other data, and for the changes between two compactions."""


class _RecordId(NamedTuple):
    database_id: int
    name: str


class _Period(NamedTuple):
    """A part of the ledger. ``end``: nanoseconds since 1970. ``sample``: the first of its ``entries``."""

    end: int
    sample: Sequence[RawKeyValue]
    entries: int


def find_record_warnings(store: MetaStore, members: Sequence[MemberStatus], quota: int, deadline: float) -> list[str]:
    """At most one warning: if etcd is nearly full, and the records take at least half of its space.

    If no member shows its size, the estimate alone decides. ``quota``: for members that do not report theirs.
    """
    snapshot = store.latest()
    sized = [member for member in members if member.db_size]
    if sized:
        fullest = max(sized, key=lambda member: member.db_size / (member.quota or quota))
        quota = fullest.quota or quota
        if fullest.db_size < quota * QUOTA_WARNING_FRACTION:
            return []
        threshold, most = fullest.db_size / 2, fullest.db_size
    elif snapshot.tables.custom_usage.records:
        threshold, most = quota * _HIDDEN_SIZE_FRACTION, None
    else:
        return []

    kept = read_kept_revisions(store, deadline)
    if kept is None:
        return []
    history, ledger = Counter[_RecordId](), Counter[_RecordId]()
    # If etcd stops answering, or compacts meanwhile, the part that is known may be enough for a warning.
    with suppress(EtcdMetaError, Compacted, FutureRevision):
        history = _estimate_history(store, kept, deadline)
        ledger = _estimate_ledger(store, deadline)
    both = history + ledger
    if both.total() <= threshold:
        return []

    total = both.total() if most is None else min(both.total(), most)
    ((largest, _),) = both.most_common(1)
    history_bytes = history.total() * total // both.total()
    assumption = "" if sized else " (assumed; --quota sets another)"
    return [
        f"changes of custom records take about {format_size(total)} of etcd's quota of {format_size(quota)}"
        f"{assumption}, for example of {_describe(snapshot, largest)}; "
        f"{_advise(history_bytes, total - history_bytes, len(kept), quota)}"
    ]


def _describe(snapshot: Snapshot, record: _RecordId) -> str:
    databases = {CLUSTER_SCOPE: ""} | {database.id: database.name for database in snapshot.databases()}
    if record.database_id not in databases:
        return f"the custom record {record.name!r} of a dropped database"
    return f"the {describe_record(record.name, databases[record.database_id])}"


def _advise(history_bytes: int, ledger_bytes: int, revisions: int, quota: int) -> str:
    room = (quota - ledger_bytes) * _ADVISED_HISTORY_FRACTION
    if ledger_bytes >= history_bytes or room <= 0:
        return (
            f"the ledger keeps each change for {_LEDGER_DAYS} days, whatever etcd compacts: change the records less "
            "often, and raise etcd's --quota-backend-bytes"
        )
    # At least half of the history must go, because other data can take the rest of the space.
    fitting = max(1, int(revisions * min(room / history_bytes, 0.5)))
    rounded = min(int(float(f"{fitting:.2g}")), ADVISED_REVISIONS)
    return (
        f"etcd's history keeps their old values: run its members with {format_compaction_flags(rounded)}, "
        "and after the next compaction run `etcdctl defrag`"
    )


def _estimate_history(store: MetaStore, kept: range, deadline: float) -> Counter[_RecordId]:
    """The bytes of each record's values. Of each sampled revision, one operation stands for all."""

    def read_written(key: bytes, revision: int) -> list[RawKeyValue]:
        found = store.strategy.read(store.keyspace.absolute(key), revision=revision, deadline=deadline)
        return [kv for kv in found.kvs if kv.mod_revision == revision]

    # Even steps could always miss a job that runs regularly. The fixed seed gives the same history the same answer.
    chance = random.Random(0)
    revisions = chance.sample(kept, min(len(kept), _SAMPLED_REVISIONS))
    sizes = Counter[_RecordId]()
    for revision in revisions:
        operations = [name for kv in read_written(keys.GENERATION, revision) for name in parse_operation_ids(kv.value)]
        if not operations:
            continue
        weight = len(operations) * len(kept) / len(revisions)
        for record, _ in _select_changes(read_written(keys.ledger(chance.choice(operations)), revision)):
            for written in read_written(keys.custom(*record), revision):
                sizes[record] += int(len(written.value) * weight)
    return sizes


def _estimate_ledger(store: MetaStore, deadline: float) -> Counter[_RecordId]:
    """The bytes of each record's entries. The first entries of a period stand for all its entries."""
    sizes = Counter[_RecordId]()
    for period in _divide_ledger(store, deadline):
        for record, kv in _select_changes(period.sample):
            weight = period.entries / len(period.sample)
            sizes[record] += int((len(kv.key) + len(kv.value)) * _LEDGER_OVERHEAD * weight)
    return sizes


def _divide_ledger(store: MetaStore, deadline: float) -> list[_Period]:
    """Divide the ledger's time into periods, most finely where it has the most entries.

    With even periods, a short burst at the start of one would stand for the other commands that follow it.
    """

    def read(since: int, until: int) -> _Period:
        start, end = (store.keyspace.absolute(_make_first_key(at)) for at in (since, until))
        page = store.strategy.read(start, range_end=end, limit=_SAMPLED_ENTRIES, deadline=deadline)
        return _Period(until, page.kvs, page.range_size)

    now = store.internal.clock.now()
    periods = [read(now - _LEDGER_DAYS * DAY, now + MILLISECOND)]
    while len(periods) < _LEDGER_PERIODS:
        largest = max(filter(_can_divide, periods), key=lambda period: period.entries, default=None)
        if largest is None:
            break
        middle = (_find_time(largest.sample[-1]) + largest.end) // 2
        later = read(middle, largest.end)
        periods.remove(largest)
        periods += [_Period(middle, largest.sample, max(largest.entries - later.entries, len(largest.sample))), later]
    return periods


def _can_divide(period: _Period) -> bool:
    """Whether it has entries that were not read, and time for two parts. The keys have only milliseconds."""
    return period.entries > len(period.sample) and period.end - _find_time(period.sample[-1]) >= 2 * MILLISECOND


def _make_first_key(time: int) -> bytes:
    """The key before all entries of this millisecond. The first two groups of an operation id are its time."""
    return keys.ledger("-".join(make_operation_id(time).split("-")[:2]))


def _find_time(entry: RawKeyValue) -> int:
    """The time by which the entry is sorted, in nanoseconds since 1970. It need not be that of its commit."""
    operation_id = entry.key.rpartition(keys.LEDGER_RANGE[0])[2].partition(b"/")[0]
    return operation_time(operation_id.decode(errors="replace"))


def _select_changes(ledger: Sequence[RawKeyValue]) -> Iterator[tuple[_RecordId, RawKeyValue]]:
    """The entries that have changed a custom record, each with that record."""
    for kv in ledger:
        try:
            entry = decode_entry(kv)
        except RecordUnreadable:
            continue
        if entry.command in (SetRecord.NAME, DeleteRecord.NAME) and not entry.void:
            yield _RecordId(entry.result["database_id"], entry.result["name"]), kv
