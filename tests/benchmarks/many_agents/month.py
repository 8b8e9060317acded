"""etcd's size after a month of busy nodes: the records, the ledger, and the history that etcd has not compacted.

A second etcd gets copies of a real node's commits. It shows how many bytes they take in etcd's database, and which of
them the product prunes before they are 30 days old. The figure is the part of the database that is in use. It
leaves out verification, and the lists of leftover files when groups expire.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping

from etcdmeta.embedded import Cluster
from etcdmeta.model.durations import HOUR
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.services.ledger import LedgerService
from etcdmeta.store import MetaStore, new_operation_id
from tests.benchmarks.dataset import put_all
from tests.benchmarks.many_agents.etcd_meter import EtcdMeter
from tests.benchmarks.many_agents.layout import pretend_live
from tests.benchmarks.many_agents.mixed_cluster import MixedCluster
from tests.benchmarks.many_agents.rates import Commit, CommitRate
from tests.benchmarks.many_agents.settings import TIMEOUT, make_result
from tests.benchmarks.measure import Result

_MONTH_SECONDS = 30 * 24 * 3600
_KEPT_REVISIONS = 50_000
"""The longer history that "etcd's space" in docs/faults.md offers."""
_COMPACTION_INTERVAL_SECONDS = 300
"""Of etcd's ``--auto-compaction-mode=revision``."""
_GROWTH_BEFORE_PRUNING = 1.2
"""See `LedgerService`."""
_COPIES = 1_000
_KEYSPACE = Keyspace("default")


def calculate_size(cluster: MixedCluster) -> Iterator[Result]:
    commits = cluster.busy_node.commits
    rates = {command: rate.per_second * cluster.nodes for command, rate in commits.items()}
    total_rate, entries = sum(rates.values()), cluster.settings.ledger_entries
    with Cluster(members=1, unsafe_no_fsync=True) as etcd:
        (endpoint,) = etcd.endpoints
        scale = _Scale(endpoint)
        with MetaStore.open([endpoint], timeout=TIMEOUT) as store:
            store.init_cluster()
        pretend_live(endpoint, _KEYSPACE.cluster, cluster.nodes)  # only a large cluster prunes early
        with MetaStore.open([endpoint], timeout=TIMEOUT) as store:
            counts = {command: max(1, round(entries * rate / total_rate)) for command, rate in rates.items()}
            entry_bytes = scale.weigh(_copy_entries(commits, counts)) / sum(counts.values())
            left = _count_after_pruning(store)
        change_bytes = {command: scale.weigh_changes(rate.example, cluster) for command, rate in commits.items()}

    kept_entries = 0.0
    for command, rate in rates.items():
        if left[command] < counts[command]:
            kept_entries += left[command] * _GROWTH_BEFORE_PRUNING + rate * LedgerService().interval
        else:
            kept_entries += rate * _MONTH_SECONDS
    # All revisions count as commits, which are larger than liveness records. A pruned entry is in the history, too.
    revision_bytes = entry_bytes + sum(change_bytes[command] * rate / total_rate for command, rate in rates.items())
    parts = {
        "records": cluster.meter.read_stored_bytes(),
        "ledger": kept_entries * entry_bytes,
        "history": (_KEPT_REVISIONS + total_rate * _COMPACTION_INTERVAL_SECONDS) * revision_bytes,
    }
    setting = f"{cluster.nodes:,} busy nodes, calculated once"
    yield make_result("etcd's size after a month", setting, sum(parts.values()) / 1e6, "MB")
    for part, size in parts.items():
        yield make_result(f"… of which {part}", setting, size / 1e6, "MB")


class _Scale:
    """Measures by how many bytes records let etcd's database grow."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._meter = EtcdMeter(endpoint)

    def weigh(self, records: Iterator[tuple[bytes, bytes]], keyspace: Keyspace = _KEYSPACE) -> float:
        before = self._meter.read_stored_bytes()
        put_all(self._endpoint, keyspace, records)
        return self._meter.read_stored_bytes() - before

    def weigh_changes(self, commit: Commit, cluster: MixedCluster) -> float:
        """The bytes of one commit, without its ledger entry."""
        changes = [(_KEYSPACE.relative(key), value) for key, value in commit.puts if b"/ledger/" not in key]
        page = _read_page_of_sizes(cluster)  # the real node has nearly empty shards, whose sizes take fewer bytes
        changes = [(key, page if b"/sizes/" in key else value) for key, value in changes]
        copies = ((b"%s%d" % (key, number), value) for number in range(_COPIES) for key, value in changes)
        return self.weigh(copies, Keyspace("nothing")) / _COPIES


def _read_page_of_sizes(cluster: MixedCluster) -> bytes:
    key = _KEYSPACE.absolute(keys.sizes(cluster.hollow_ids[0], 0))
    return cluster.recorder.read(key, deadline=time.monotonic() + TIMEOUT).kvs[0].value


def _copy_entries(commits: Mapping[str, CommitRate], counts: Mapping[str, int]) -> Iterator[tuple[bytes, bytes]]:
    """The commands are mixed evenly. All entries are an hour old."""
    places = ((number / count, command) for command, count in counts.items() for number in range(count))
    for _, command in sorted(places):
        entry = pb.LedgerEntry()
        entry.CopyFrom(commits[command].example.entry)
        entry.operation_id, entry.time = new_operation_id(), time.time_ns() - HOUR
        yield keys.ledger(entry.operation_id), entry.SerializeToString()


def _count_after_pruning(store: MetaStore) -> Counter[str]:
    """The entries by command."""
    store.create_database("last")  # the entry of the newest commit is never pruned
    store.prune_ledger()
    pages = store.strategy.list(*map(_KEYSPACE.absolute, keys.LEDGER_RANGE), deadline=time.monotonic() + TIMEOUT)
    return Counter(pb.LedgerEntry.FromString(kv.value).command for page in pages for kv in page.kvs)
