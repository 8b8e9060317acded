"""`FoundCache`: a cache file in the data directory of a node that has not joined.

Releases up to 0.6.0 saved one during a refused start. But it can also be all that is left of a member, and the last
copy of metadata that etcd has lost. Only the operator knows which. So the agent does not start from such a file, and
joins only a cluster that has everything in it.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Self

from etcdmeta.backup.other_etcd import has_all_changes
from etcdmeta.errors import WrongCluster
from etcdmeta.model.epochs import ClusterState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.quoting import quote_path
from etcdmeta.store.cache_file import load_snapshot


@dataclass(frozen=True, slots=True)
class FoundCache:
    """The file, and the state of the cluster that it has."""

    path: Path
    state: ClusterState

    @classmethod
    def read(cls, path: Path, cluster: str) -> Self | None:
        """None if there is no usable file. Raises `ConfigurationInvalid` if its cluster has another name."""
        cached = load_snapshot(path, cluster)
        state = None if cached is None else _find_state(cached.snapshot)
        return None if state is None else cls(path.absolute(), state)

    @property
    def cluster_id(self) -> int:
        return self.state.cluster.cluster_id

    def require_in(self, current: Snapshot) -> None:
        """Raises `WrongCluster` unless the snapshot has all changes that the file has."""
        if not has_all_changes(_find_state(current), self.state):
            raise self.make_refusal()

    def make_refusal(self) -> WrongCluster:
        folder = quote_path(self.path.with_name(f"cluster-{self.cluster_id}-{self.state.generation}"))
        # The pattern includes the changes file.
        move = f"mkdir -p {folder} && mv {quote_path(self.path)}* {folder}"
        return WrongCluster(
            f"{self.path} has metadata that etcd lacks: generation {self.state.generation} of cluster "
            f"{self.cluster_id}, from an earlier start",
            value=self.cluster_id,
            rule="a new node does not replace a cache file that a recovery may need",
            remedy=f"if that cluster was removed, or is not the one to join, run `{move}` and start again; "
            "if etcd has lost it, follow `etcdmeta help recovery` with this file",
        )


def _find_state(snapshot: Snapshot) -> ClusterState | None:
    return None if snapshot.cluster is None else ClusterState(snapshot.cluster, snapshot.generation)
