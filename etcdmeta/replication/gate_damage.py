"""The damage that a database has reported to its gate, and the requests that the gate refuses because of it."""

from __future__ import annotations

import errno
import logging
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from etcdmeta.errors import ConfigurationInvalid, ShardDamaged
from etcdmeta.replication.markers import MarkerFolder
from etcdmeta.replication.marks import shorten_reason

log = logging.getLogger("etcdmeta.replication")

_PARTIAL = "partial"
_WHOLE = "whole"


class Damage(NamedTuple):
    """See `Gate.report_damage`."""

    reason: str
    is_partial: bool


class KnownDamage:
    """The damaged shards of one node. They survive a restart in a folder beside the gate's file. Thread-safe."""

    def __init__(self, gate_path: Path, find_disk_problem: Callable[[], str] = lambda: "") -> None:
        """Raises `ConfigurationInvalid`."""
        self._find_disk_problem = find_disk_problem
        self._markers = MarkerFolder(gate_path.with_name(f"{gate_path.name}.damaged"))
        self._lock = threading.Lock()
        """Orders the changes. Readers need no lock, so that a slow disk does not delay them."""
        try:
            self._shards = {shard_id: self._read(shard_id) for shard_id in self._markers.list_ids()}
        except OSError as error:
            raise ConfigurationInvalid(
                f"cannot read the gate's list of damaged shards in {self._markers.path}: {error.strerror}",
                value=str(self._markers.path),
                rule="it is a readable folder",
                remedy="check its permissions; if the disk has damaged it, delete it",
            ) from None
        self._reasons = {shard_id: damage.reason for shard_id, damage in self._shards.items()}
        """Kept apart, because copying a dict is much faster than building one."""
        self._unsaved: set[int] = set()

    def find(self, shard_id: int) -> Damage | None:
        return self._shards.get(shard_id)

    def reasons(self) -> dict[int, str]:
        return self._reasons.copy()

    def add(self, shard_id: int, reason: str, *, is_partial: bool) -> None:
        """The first report of a shard stays, unless this one is worse."""
        damage = Damage(shorten_reason(reason).strip() or "no reason was given", is_partial)
        with self._lock:
            known = self._shards.get(shard_id)
            if known is not None and (is_partial or not known.is_partial):
                return
            self._shards[shard_id], self._reasons[shard_id] = damage, damage.reason
            log.error("shard %d is damaged: %s", shard_id, damage.reason)
            try:
                self._save(shard_id)
            except OSError as error:  # it holds in memory, and reaches etcd
                log.warning("cannot record the damage of shard %d on the disk: %s", shard_id, error.strerror)

    def require_saved(self) -> None:
        """Returns when all damage survives a restart. Raises `ConfigurationInvalid`."""
        with self._lock:
            try:
                for shard_id in sorted(self._unsaved):
                    self._save(shard_id)
            except OSError as error:
                raise ConfigurationInvalid(
                    f"cannot write the gate's list of damaged shards in {self._markers.path}: {error.strerror}",
                    value=str(self._markers.path),
                    rule="it is a writable folder",
                    remedy="check its permissions and the free space",
                ) from None

    def remove(self, shard_id: int) -> None:
        if shard_id not in self._shards:
            return
        with self._lock:
            try:
                self._require_same_disk()
                self._markers.remove(shard_id)
            except OSError as error:
                log.warning("shard %d will count as damaged again after a restart: %s", shard_id, error.strerror)
            self._shards.pop(shard_id, None)
            self._reasons.pop(shard_id, None)
            self._unsaved.discard(shard_id)

    def _save(self, shard_id: int) -> None:
        damage = self._shards[shard_id]
        self._unsaved.add(shard_id)
        self._require_same_disk()
        self._markers.add(shard_id, f"{_PARTIAL if damage.is_partial else _WHOLE}\n{damage.reason}")
        self._unsaved.discard(shard_id)

    def _require_same_disk(self) -> None:
        """The folder may now have the list of another node."""
        if problem := self._find_disk_problem():
            raise OSError(errno.ENODEV, problem)

    def _read(self, shard_id: int) -> Damage:
        try:
            extent, _, reason = self._markers.read(shard_id).partition("\n")
        except OSError:
            extent = reason = ""
        return Damage(shorten_reason(reason).strip() or "the reason was lost", extent == _PARTIAL)


def make_refusal(node_id: int, shard_id: int, reason: str) -> ShardDamaged:
    return ShardDamaged(
        f"the copy of shard {shard_id} on node {node_id} is damaged: {reason}",
        value=shard_id,
        remedy=f"use another owner; `etcdmeta shard explain {shard_id}` shows how the copy heals",
    )
