"""Old methods, properties and functions that have no successor of the same form."""

# ruff: noqa: SLF001 - they become members of the classes whose attributes they use

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from etcdmeta.embedded.member import START_TIMEOUT_SECONDS
from etcdmeta.errors import Refused
from etcdmeta.model.entities import FrozenMapping
from etcdmeta.model.shard_index import ShardIndex, nodes_of
from etcdmeta.placement import plan_repair
from etcdmeta.store.command_methods import proposal_command

if TYPE_CHECKING:
    from etcdmeta.agent import ServerTls
    from etcdmeta.agent.disk_monitor import DiskMonitor
    from etcdmeta.commands.base import Command
    from etcdmeta.embedded import Cluster, MemberProcess
    from etcdmeta.model.entities import Import, Shard, ShardGroup
    from etcdmeta.model.plans import PlanLimits
    from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
    from etcdmeta.placement import PlanDraft
    from etcdmeta.store import MetaStore, Outcome
    from etcdmeta.store.listeners import Publication
    from etcdmeta.store.operations import Operation


Labels, Counts, NodeStates = FrozenMapping[str, str], FrozenMapping[int, int], FrozenMapping[int, str]


class PolicyIsDefault(Refused):
    """No release has raised it."""


# --- MetaStore


def tap(self: MetaStore, callback: Callable[[Publication], None]) -> Callable[[], None]:
    return self.internal.tap(callback)


def submit(self: MetaStore, operations: Sequence[Operation], *, timeout: float | None = None) -> tuple[Outcome, ...]:
    return self.internal.submit(operations, timeout=timeout)


def deadline(self: MetaStore, timeout: float | None) -> float:
    return self.internal.deadline(timeout)


def acceptance(self: MetaStore, *, id_margin: int = 0, generation: int = 0, timeout: float | None = None) -> Command:
    return self.internal.acceptance(id_margin=id_margin, generation=generation, timeout=timeout)


def wait_usable(self: MetaStore, timeout: float | None = None) -> None:
    self._wait_usable(timeout)


def proposal(self: MetaStore, draft: PlanDraft, *, reason: str = "", limits: PlanLimits | None = None) -> Command:
    return proposal_command(draft, self.actor, reason=reason, limits=limits)


def init_history_entry(
    init: Callable[..., None], self: object, *, shard_id: int = 0, node_id: int = 0, **fields: Any
) -> None:
    init(self, fingerprint=b"", result={"shard_id": shard_id, "node_id": node_id}, **fields)


def repair(snapshot: Snapshot, *, now: int, **options: Any) -> PlanDraft:  # noqa: ARG001 - it never had an effect
    return plan_repair(snapshot, **options)


# --- The model

snapshot_cache = property(attrgetter("_cache"))


def find_import(self: Snapshot, import_id: int) -> Import | None:
    return next((record for record in self.imports() if record.id == import_id), None)


def holds_database(self: Import, database_id: int) -> bool:
    return 0 <= database_id - self.first_database < self.databases


def holds_user(self: Import, user_id: int) -> bool:
    return 0 <= user_id - self.first_user < self.users


def overlaps(self: ShardGroup, low: int, high: int) -> bool:
    return self.start <= high and self.end > low


def with_shard(self: ShardGroup, shard: Shard) -> ShardGroup:
    return self.model_copy(update={"shards": tuple(shard if own.id == shard.id else own for own in self.shards)})


def policy_name_revision(self: DatabaseView, name: str) -> int:
    row = self._table.names.get(name)
    return 0 if row is None else row[1]


def group_at_or_before(self: PolicyView, time: int) -> ShardGroup | None:
    ids = [entry[2] for entry in self._table.serving if entry[0] <= time]
    return self.database.snapshot.group(ids[-1]) if ids else None


# --- Agents

is_node = property(lambda config: config.data_dir is not None)


def tls_files(self: ServerTls) -> tuple[Path, ...]:
    return tuple(file for file in (self.cert, self.key, self.client_ca) if file is not None)


# --- The embedded etcd


def restart_all(self: Cluster, timeout: float = START_TIMEOUT_SECONDS) -> None:
    for member in self.members:
        member.kill()
    self._start_members(timeout)


def release(self: MemberProcess) -> int | None:
    pid, self._process = self.pid, None
    return pid


def detach(self: Cluster) -> tuple[int, ...]:
    """Leaves the members and their directory to the caller. Returns the ids of their processes."""
    pids = tuple(filter(None, map(release, self.members)))
    for member in self.members:
        member._reaper.close()
    self._resources.pop_all()
    self.close()
    return pids


# --- DiskMonitor


def start_disk_monitor(self: DiskMonitor) -> None:
    """Watches the disk without an agent, until the monitor is closed."""
    from etcdmeta.agent.disk_watch import DiskWatch  # noqa: PLC0415 - other old names must not load the agent
    from etcdmeta.agent.times import DEFAULT_TIMES  # noqa: PLC0415

    has_looked = vars(self)["_has_looked"] = threading.Event()

    async def watch() -> None:
        disk_watch = DiskWatch(DEFAULT_TIMES)
        disk_watch.monitor = self
        while not self._is_closed:
            await disk_watch.look()
            has_looked.set()
            await asyncio.sleep(DEFAULT_TIMES.look)

    threading.Thread(target=asyncio.run, args=(watch(),), name="etcdmeta-disk-usage", daemon=True).start()


def wait_for_first_look(self: DiskMonitor, timeout: float) -> None:
    if has_looked := vars(self).get("_has_looked"):
        has_looked.wait(timeout)


# --- ShardIndex


def count_owners(self: ShardIndex) -> Counter[int]:
    counts: Counter[int] = Counter()
    for (_, _, is_deleted), patterns in self.sections.items():
        for pattern, refs in () if is_deleted else patterns.items():
            for node_id in nodes_of(pattern):
                counts[node_id] += len(refs)
    return counts
