"""Whether etcd compacts its history. By default it does not, and stops accepting writes when its database is full.

etcd does not report its settings, and shows its size only to root. But every reader can find out which revisions are
left. The alert ``EtcdmetaEtcdNotCompacted`` has the same limits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from etcdmeta.consensus.base import FutureRevision
from etcdmeta.errors import EtcdMetaError

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore

FIRST_COMPACTION_BY = 100_000
MAX_REVISIONS = 1_000_000
"""Reports of liveness fill the default quota with about ten times as many."""
ADVISED_REVISIONS = 10_000
"""If each holds a custom record of the largest size, they take a third of the default quota."""


def format_compaction_flags(revisions: int) -> str:
    """The flags with which etcd keeps this many revisions."""
    return f"--auto-compaction-mode=revision --auto-compaction-retention={revisions}"


COMPACTION_FLAGS = format_compaction_flags(ADVISED_REVISIONS)


def read_kept_revisions(store: MetaStore, deadline: float) -> range | None:
    """The revisions that etcd has not compacted; None if it does not answer. Takes about 20 small reads."""
    from etcdmeta.store.history import GenerationLookup

    try:
        return GenerationLookup(store.strategy, store.keyspace, store.latest(), deadline).readable_revisions()
    except (EtcdMetaError, FutureRevision):
        return None


def find_compaction_warnings(store: MetaStore, newest: int, deadline: float) -> list[str]:
    """At most one warning. ``newest``: the highest revision known, which spares a young etcd the reads."""
    kept = read_kept_revisions(store, deadline) if newest > FIRST_COMPACTION_BY else None
    if kept is None or len(kept) <= (FIRST_COMPACTION_BY if kept.start == 1 else MAX_REVISIONS):
        return []
    state = "was never compacted, and keeps" if kept.start == 1 else "keeps"
    return [f"etcd {state} {len(kept):,} revisions; so that it does not fill up, run it with {COMPACTION_FLAGS}"]
