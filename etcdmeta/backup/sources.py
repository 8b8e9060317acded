"""The states from which a cluster can be recovered: those that agents hold, their files, backups, and etcd's own."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Final

from etcdmeta.backup.file import find_id_counters, is_backup, parse_backup, refuse_known_format
from etcdmeta.backup.target import list_running_nodes, read_running_nodes
from etcdmeta.cache.continuity import ledger_key
from etcdmeta.cache.diff import list_records
from etcdmeta.cache.metadata import load_snapshot
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.restore import AnnounceRestore
from etcdmeta.consensus.base import Strategy
from etcdmeta.errors import AccessRefused, EtcdMetaError, InvalidInput, Unavailable
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.model.epochs import Ancestry, ClusterState, KnownHistory, compare_states
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.reading import MAX_BACKUP_BYTES, read_file
from etcdmeta.records import keys
from etcdmeta.records.codec import parse_message
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import KeyValue
from etcdmeta.rpc.pb import agent_pb2
from etcdmeta.store.agent_status import read_agent_statuses
from etcdmeta.store.cache_file import CHANGES_SUFFIX, changes_file_of, is_cache_file, parse_cache_file
from etcdmeta.store.operations import operation_time
from etcdmeta.threads import Threads

MAX_CONCURRENT_FETCHES: Final = 4
"""Each one has a complete snapshot in memory."""
FOLLOW_TIMEOUT: Final = 45.0
"""Seconds in which an agent follows a restore. While etcd is empty, it pauses up to 30 s between two lists."""
_PAGE_TIMEOUT: Final = 30.0
_BLOCKING_COMMANDS: Final = frozenset({AnnounceRestore.NAME, SetReadOnly.NAME})


@dataclass(frozen=True, eq=False)
class SavedState:
    """The metadata at one generation.

    ``records``: what a backup of it would contain, by key. Only a state that ``is_complete`` has the ledger, password
    hashes and id counters: that of a backup or of etcd, but not that of a cache.
    """

    cluster: ClusterRecord
    snapshot: Snapshot
    records: dict[bytes, KeyValue] = field(repr=False)
    is_complete: bool

    @classmethod
    def of_records(cls, records: Sequence[KeyValue], *, is_complete: bool) -> SavedState | None:
        """Returns None if the cluster record is missing or unreadable."""
        snapshot = load_snapshot(records)
        by_key = {record.key: record for record in records if not keys.is_ephemeral(record.key)}
        return None if snapshot.cluster is None else cls(snapshot.cluster, snapshot, by_key, is_complete)

    @property
    def generation(self) -> int:
        return self.snapshot.generation

    @cached_property
    def known(self) -> KnownHistory:
        return KnownHistory.of(self.snapshot) | KnownHistory(highest_ids=find_id_counters(self.records.values()))

    @property
    def changed_at(self) -> int | None:
        """When the last change was issued, in nanoseconds since 1970. None if that is unknown."""
        with suppress(InvalidInput):
            return operation_time(self._last_change[1])
        return None

    def contains(self, other: SavedState) -> bool:
        """Whether this state has all changes of the other one.

        Epochs and generations alone do not tell: changes to a restored etcd before anybody noticed the restore have
        the epoch and the generations of the lost ones.
        """
        if other is self:
            return True
        generation, operation_id = other._last_change
        theirs = ClusterState(other.cluster.model_copy(update={"restore_notice": None}), generation)
        ancestry = compare_states(ClusterState(self.cluster, self.generation), theirs)
        if ancestry not in {Ancestry.SAME, Ancestry.DESCENDANT}:
            return False
        is_same_epoch = self.cluster.epoch == other.cluster.epoch
        if is_same_epoch and operation_id:
            if self.is_complete and keys.ledger(operation_id) in self.records:
                return True
            if self.is_complete and self.cluster.ledger_floor <= other._last_commit_revision:
                return False  # the entry cannot have been pruned
            if self._last_change[0] == generation and self._last_change[1]:
                return self._last_change[1] == operation_id
        if other.is_complete and self.changed_at and (other.changed_at or 0) > self.changed_at:
            return False
        return not is_same_epoch or self._has_same_past(other)

    @property
    def _last_commit_revision(self) -> int:
        commit = self.snapshot.generation_record
        return 0 if commit is None else commit.mod_revision

    def _has_same_past(self, earlier: SavedState) -> bool:
        """Whether each record that is old enough for the earlier state is in it, as far as it has not changed since."""
        theirs = {record.key: record for record in earlier._list_data()}
        revision = max((record.mod_revision for record in theirs.values()), default=0)
        for ours in self._list_data():
            found = theirs.get(ours.key, KeyValue(ours.key, b""))
            if ours.create_revision <= revision and found.create_revision != ours.create_revision:
                return False
            if ours.mod_revision <= revision and found.value != ours.value:
                return False
        return True

    def _list_data(self) -> Iterable[KeyValue]:
        bookkeeping = {keys.CLUSTER, keys.GENERATION}
        return (kv for key, kv in self.records.items() if key.startswith(keys.STATE_PREFIX) and key not in bookkeeping)

    @cached_property
    def _last_change(self) -> tuple[int, str]:
        """Generation and operation id of the last commit that did more than block writes. The id is "" if unknown."""
        if self.is_complete and self.cluster.read_only:
            generation = self.generation
            ledger = (kv for key, kv in self.records.items() if key.startswith(b"ledger/"))
            for kv in sorted(ledger, key=lambda kv: -kv.mod_revision):
                with suppress(ValueError):
                    entry = parse_message(pb.LedgerEntry, kv.value)
                    if entry.void or not entry.touched_count:
                        continue
                    if entry.command not in _BLOCKING_COMMANDS:
                        return generation, entry.operation_id
                    generation -= 1
        key = None if self.cluster.announced_restore else ledger_key(self.snapshot.generation_record)
        operation_id = (key or b"").removeprefix(b"ledger/").decode()
        return ClusterState(self.cluster, self.generation).data_generation, operation_id


@dataclass(frozen=True, slots=True)
class RecoverySource:
    """An agent, a file or etcd. ``name``: its address, its path, or "etcd".

    Without a ``state``, ``problem`` says why. ``generation`` can be known even then. ``node_id``: 0 if there is none.
    ``warning``: why the state may be older than the file was meant to be. ``agents``: those that a backup names.
    ``refusal``: the error of an agent that runs, but does not give its state to this caller.
    """

    name: str
    state: SavedState | None = None
    generation: int | None = None
    node_id: int = 0
    problem: str = ""
    warning: str = ""
    agents: tuple[str, ...] = ()
    refusal: AccessRefused | None = None


def list_refusals(sources: Iterable[RecoverySource]) -> dict[str, AccessRefused]:
    """By the address of the agent."""
    return {source.name: source.refusal for source in sources if source.refusal is not None}


def read_source(path: Path, cluster: str) -> RecoverySource:
    """Reads a backup, or an agent's incident file or cache file. ``cluster``: the name of the cluster.

    A cache file is read together with the changes file beside it; the path of either stands for both.
    Raises `InvalidInput` if the file cannot be read, is damaged, or belongs to a cluster with another name.
    """
    if path.suffix == CHANGES_SUFFIX and path.with_suffix("").exists():
        path = path.with_suffix("")
    unusable = InvalidInput(
        f"{path} is damaged, or has no metadata of a cluster",
        value=str(path),
        rule="a cluster is recovered from a backup, or from an agent's incident-*.cache or picture.cache",
        remedy="copy the file again, or leave it out",
    )

    def find_limit(head: bytes) -> int:
        if not is_backup(head) and not is_cache_file(head):
            refuse_known_format(head, str(path))
            raise unusable
        return MAX_BACKUP_BYTES

    try:
        content = read_file(path, find_limit)
    except OSError as error:
        message = f"cannot read {path}: {error.strerror}"
        raise InvalidInput(message, value=str(path), remedy="check the path, or leave the file out") from None
    name, state, warning = cluster, None, ""
    agents: tuple[str, ...] = ()
    if is_backup(content):
        backup = parse_backup(content)
        name, state = backup.header.cluster, SavedState.of_records(backup.records, is_complete=True)
        agents = tuple(backup.header.agents)
    elif (parsed := parse_cache_file(content, changes_file_of(path))) is not None:
        name, snapshot, warning = parsed.cluster, parsed.cached.snapshot, parsed.warning
        commits = snapshot.generation_record.version if snapshot.generation_record else 0
        records = [
            KeyValue(key, value, created, modified, commits if key == keys.GENERATION else 1)
            for key, value, modified, created in list_records(snapshot)
        ]
        state = SavedState.of_records(records, is_complete=False)
        warning = "; ".join(filter(None, (warning, _warn_of_hidden_secrets(path, snapshot))))
    if state is None:
        raise unusable
    if name != cluster:
        raise InvalidInput(
            f"{path} belongs to cluster {name!r}, not to {cluster!r}",
            value=str(path),
            rule="a cluster is recovered under its own name",
            remedy="check --cluster, or leave the file out",
        )
    return RecoverySource(str(path), state, state.generation, warning=warning, agents=agents)


def _warn_of_hidden_secrets(path: Path, snapshot: Snapshot) -> str:
    """For the cache file of a client that may only read at its agents. A real destination has only ASCII."""
    policies = (policy for database in snapshot.databases() for policy in database.policies())
    if all(url.isascii() for policy in policies for each in policy.subscriptions() for url in each.destinations):
        return ""
    return f"{path} lacks the tokens of subscriptions: leave it out, or create these subscriptions again afterwards"


def ask_agents(
    strategy: Strategy,
    keyspace: Keyspace,
    addresses: Iterable[str] = (),
    *,
    timeout: float,
    files: Iterable[RecoverySource] = (),
    ca: str | None = None,
    cert: str | None = None,
    key: str | None = None,
    tokens: Sequence[str] = (),
) -> list[RecoverySource]:
    """Asks agents for their last good snapshots. Returns a source for each, also if it did not answer.

    Asks those at ``addresses``, those that are live in etcd, and those that are live in any answer or in ``files``.
    ``timeout``: seconds for each agent. ``ca``, ``cert``, ``key``: PEM files; if any is given, TLS is used.
    ``tokens``: of nodes, for agents that ask for one. Raises `Unavailable` if etcd does not answer.
    """
    from etcdmeta.consensus.agent import AgentStrategy  # noqa: PLC0415 - imports gRPC, which takes long

    states: dict[object, SavedState] = {}

    def fetch(address: str, status: agent_pb2.StatusResponse | EtcdMetaError) -> RecoverySource:
        if isinstance(status, EtcdMetaError):
            return _with_error(RecoverySource(address, node_id=node_ids.get(address, 0)), status)
        if status.cluster != keyspace.cluster:
            return RecoverySource(address, problem=f"the agent belongs to cluster {status.cluster!r}")
        source = RecoverySource(address, None, status.generation or None, status.node_id)
        try:
            with closing(AgentStrategy(address, ca=ca, cert=cert, key=key, tokens=tokens)) as agent:
                records = [
                    KeyValue(keyspace.relative(kv.key), kv.value, kv.create_revision, kv.mod_revision, kv.version)
                    for page in agent.fetch_last_good(keyspace.cluster, page_timeout=max(timeout, _PAGE_TIMEOUT))
                    for kv in page.kvs
                ]
        except EtcdMetaError as error:
            return _with_error(source, error)
        # Most agents have the same commit. They share one copy of it.
        commit = tuple(record for record in records if record.key in {keys.CLUSTER, keys.GENERATION})
        state = states.get(commit) or SavedState.of_records(records, is_complete=False)
        if state is None:
            return replace(source, problem="the agent has no metadata")
        return replace(source, state=states.setdefault(commit, state), generation=state.generation)

    running = read_running_nodes(strategy, keyspace, time.monotonic() + timeout)
    running += [node for file in files if file.state for node in list_running_nodes(file.state.snapshot)]
    node_ids = dict.fromkeys(addresses, 0)
    sources: dict[str, RecoverySource] = {}
    with Threads("agents", MAX_CONCURRENT_FETCHES) as threads:
        while True:
            node_ids |= {node.agent_address: node.node_id for node in running if node.agent_address}
            pending = [address for address in node_ids if address not in sources]
            if not pending:
                break
            statuses = read_agent_statuses(pending, timeout=timeout, ca=ca, cert=cert, key=key, tokens=tokens)
            sources |= {source.name: source for source in threads.map(fetch, statuses, statuses.values())}
            running = [node for state in states.values() for node in list_running_nodes(state.snapshot)]
    found = [replace(source, node_id=source.node_id or node_ids[name]) for name, source in sources.items()]
    answered = {source.node_id for source in found if source.generation} - {0}  # perhaps at a new address
    return sorted((s for s in found if s.generation or s.node_id not in answered), key=lambda s: (s.node_id, s.name))


def _with_error(source: RecoverySource, error: EtcdMetaError) -> RecoverySource:
    return replace(source, problem=error.message, refusal=error if isinstance(error, AccessRefused) else None)


def wait_for_agents(
    strategy: Strategy,
    keyspace: Keyspace,
    addresses: Iterable[str],
    generation: int,
    *,
    timeout: float = FOLLOW_TIMEOUT,
    ca: str | None = None,
    cert: str | None = None,
    key: str | None = None,
    tokens: Sequence[str] = (),
) -> list[str]:
    """Waits until agents have the generation that a restore has begun with, and their nodes are live.

    Returns the addresses of those for which this is not true after ``timeout`` seconds. etcd says which nodes are
    live, because an agent may still count on a lease that was lost.
    """
    deadline, pending = time.monotonic() + timeout, list(addresses)
    while pending and (left := deadline - time.monotonic()) > 0:
        statuses = read_agent_statuses(pending, timeout=min(left, 5.0), ca=ca, cert=cert, key=key, tokens=tokens)
        try:
            live = {node.node_id for node in read_running_nodes(strategy, keyspace, deadline)}
        except Unavailable:  # the restore is done nevertheless; the agents are reported as late
            live = set()
        pending = [
            address
            for address, status in statuses.items()
            if isinstance(status, EtcdMetaError)
            or status.problem
            or status.generation < generation
            or (status.node_id and not (status.live_revision and status.node_id in live))
        ]
        time.sleep(0.2 if pending else 0)
    return pending
