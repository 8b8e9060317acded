"""The endpoints from which an agent reads the metadata and through which it commits: etcd itself, or other agents.

An agent that connects to etcd uses `FallbackStrategy`: while etcd is unreachable, it follows another agent.

The endpoints are saved in the data directory. So an agent that was configured only with the addresses of other agents
can restart while none of them answers. etcd's member list is saved, too, so that an agent can restart after all
members in its configuration were replaced.
"""

from __future__ import annotations

import json
import logging
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from etcdmeta.agent.config import AgentConfig, parse_host_port
from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.consensus.base import DelegatingStrategy, MemberStatus, Strategy, WatchStream
from etcdmeta.consensus.local import LocalStrategy
from etcdmeta.durable_files import replace_file
from etcdmeta.errors import AccessRefused, ConfigurationInvalid, EtcdMetaError, InvalidAddress, StoreClosed, Unavailable
from etcdmeta.model.outages import PEERS_ENDPOINT as PEERS_ENDPOINT  # noqa: PLC0414 - it belongs to the strategy
from etcdmeta.model.outages import describe_failure
from etcdmeta.reading import read_json
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import RawWatchResponse, ReadResult, Transaction, TxnResult
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store.password_file import find_password
from etcdmeta.store.token_file import read_token
from etcdmeta.supervision import find_supervisor

if TYPE_CHECKING:
    from etcdmeta.consensus.agent import AgentStrategy
    from etcdmeta.consensus.etcd import EtcdStrategy


log = logging.getLogger("etcdmeta.agent")


@dataclass(frozen=True, slots=True)
class MetadataSources:
    """Endpoints of an agent's data."""

    etcd: tuple[str, ...]
    """Without any, the agent delegates: it uses only other agents."""
    agents: tuple[str, ...]
    """Other agents. If there are endpoints of etcd, they are used only while etcd is unreachable."""

    def __str__(self) -> str:
        return f"etcd at {', '.join(self.etcd)}" if self.etcd else f"the agents at {', '.join(self.agents)}"


def save_sources(path: Path, sources: MetadataSources) -> None:
    """Logs a failure: the agent can work without the file."""
    content = {"version": 1, "participates": bool(sources.etcd), "etcd": sources.etcd, "agents": sources.agents}
    try:
        replace_file(path, json.dumps(content, indent=1).encode())
    except OSError as error:
        log.warning("cannot save the addresses of etcd and of other agents in %s: %s", path, error)


def load_sources(path: Path) -> MetadataSources | None:
    """Reads what `save_sources` has written. Returns None if there is no file, or if it is not usable."""
    try:
        content = read_json(path)
        etcd = content["etcd"] if content["participates"] is True else ()
        sources = MetadataSources(tuple(map(str, etcd)), tuple(map(str, content["agents"])))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, KeyError) as error:
        log.warning("cannot read %s, which is therefore ignored: %s", path, error)
        return None
    return sources if sources.etcd or sources.agents else None


def select_tokens(config: AgentConfig, own: str = "") -> tuple[str, ...]:
    """The tokens that an agent sends to other agents. Raises `ConfigurationInvalid`.

    Its ``own`` counts only once it has joined, and that of ``token_file`` only until its node is removed. An agent
    without credentials sends none, because it asks its own clients for none, and would lend the token to them.
    """
    given = "" if config.token_file is None else read_token(config.token_file)
    return tuple(dict.fromkeys(filter(None, (own, given)))) if config.has_credentials else ()


def connect_agents(
    config: AgentConfig,
    addresses: Sequence[str],
    own_address: Callable[[], str] | None = None,
    node: Callable[[], pb.NodeIdentity] | None = None,
    *,
    tokens: Sequence[str] = (),
) -> AgentStrategy:
    """Creates a connection to other agents. Raises `InvalidAddress`, `ConfigurationInvalid`.

    ``own_address``: returns this agent's own address, or an empty string if it has none yet. ``node``: returns the
    identity of its node, which it needs for leases and ephemeral keys. ``tokens``: those of `select_tokens`.

    The TLS files ``cacert``, ``cert`` and ``key`` in the configuration are for connections to etcd if etcd's endpoints
    are configured, and otherwise for connections to agents. Without files for agents, the agent connects with its
    server certificate, and trusts the authority that signs its clients' certificates.
    """
    from etcdmeta.consensus.agent import AgentStrategy  # noqa: PLC0415 - imports gRPC, which is slow

    ca, cert, key = config.cacert, config.cert, config.key
    if config.tls is not None and config.tls.client_ca is not None and (config.endpoints or ca is None):
        ca, cert, key = str(config.tls.client_ca), str(config.tls.cert), str(config.tls.key)
    return AgentStrategy(addresses, ca=ca, cert=cert, key=key, tokens=tokens, own_address=own_address, node=node)


def connect_etcd(config: AgentConfig, endpoints: Sequence[str], cluster_id: int = 0) -> EtcdStrategy:
    """Creates a connection to etcd. ``cluster_id``: the node's. Raises `InvalidAddress`, `ConfigurationInvalid`."""
    from etcdmeta.consensus.etcd import EtcdStrategy  # noqa: PLC0415 - as above

    password, password_file = find_password(config.password, config.password_file)
    etcd = EtcdStrategy(
        ",".join(endpoints),
        user=config.user,
        password=password,
        password_file=password_file,
        ca=config.cacert,
        cert=config.cert,
        key=config.key,
    )
    etcd.look_for(Keyspace(config.cluster), cluster_id)
    return etcd


def follow_members(etcd: EtcdStrategy, path: Path | None) -> None:
    """Makes a new connection follow etcd's member list, and keeps the list in a file. Logs problems with the file.

    The file counts only for the endpoints with which it was written: other ones may mean another etcd.
    """
    if path is None:
        etcd.follow_members()
        return
    given = sorted(etcd.endpoints)

    def save(cluster_id: int, urls: tuple[str, ...]) -> None:
        content = {"version": 1, "given": given, "etcdClusterId": str(cluster_id), "members": urls}
        try:
            replace_file(path, json.dumps(content, indent=1).encode())
        except OSError as error:
            log.warning("cannot save the addresses of etcd's members in %s: %s", path, error)

    try:
        content = read_json(path)
        if content["given"] == given:
            etcd.follow_members(tuple(map(str, content["members"])), int(content["etcdClusterId"]), save)
            return
    except FileNotFoundError:
        pass
    except (OSError, ValueError, TypeError, KeyError, InvalidAddress) as error:
        log.warning("cannot read %s, which is therefore ignored: %s", path, error)
    etcd.follow_members(on_change=save)


def open_strategy(
    config: AgentConfig,
    sources: MetadataSources,
    other_agents: Callable[[], Sequence[str]],
    own_address: Callable[[], str] | None = None,
    node: Callable[[], pb.NodeIdentity] | None = None,
    *,
    tokens: Sequence[str] = (),
    members_file: Path | None = None,
    cluster_id: int = 0,
) -> Strategy:
    """Creates the strategy for an agent's store.

    ``other_agents``: returns the agents to follow while etcd is unreachable. ``own_address``,
    ``node``, ``tokens``: see `connect_agents`. ``members_file``: see `follow_members`.
    ``cluster_id``: see `connect_etcd`.
    """
    if config.is_local:
        return LocalStrategy()
    if sources.etcd:
        etcd = connect_etcd(config, sources.etcd, cluster_id)
        if config.sync:
            follow_members(etcd, members_file)
        return FallbackStrategy(
            etcd,
            other_agents,
            lambda address: connect_agents(config, [address], own_address, tokens=tokens),
            check_key=Keyspace(config.cluster).absolute(keys.GENERATION),
        )
    # The agents that answered the join may still know this one, from before its restart.
    own = config.address(parse_host_port(config.listen)[1])
    addresses = tuple(agent for agent in sources.agents if agent != own)
    if not addresses:
        raise ConfigurationInvalid(
            "there is no other agent to delegate to",
            rule="an agent without a connection to etcd needs another agent",
            remedy="add one with --join",
        )
    return connect_agents(config, addresses, own_address, node, tokens=tokens)


def can_use_etcd(config: AgentConfig, endpoints: Sequence[str], cluster_id: int, timeout: float) -> bool:
    """Whether this node finds its cluster in etcd at these endpoints. Blocks for at most ``timeout`` seconds.

    Raises `AccessRefused` if etcd refuses the configured user, because delegating would hide that mistake.
    """
    etcd, keyspace = connect_etcd(config, endpoints, cluster_id), Keyspace(config.cluster)
    try:
        result = etcd.read(keyspace.absolute(keys.CLUSTER), deadline=time.monotonic() + timeout)
    except (Unavailable, AccessRefused) as error:
        if isinstance(error, AccessRefused) and config.user is not None:
            raise
        problem = error.message
    else:
        loader = SnapshotLoader(len(keyspace.prefix))
        loader.add(result.kvs)
        cluster = loader.finish(result.header.revision).cluster
        if cluster is not None and cluster.cluster_id == cluster_id:
            return True
        problem = f"from this machine, {', '.join(endpoints)} is another etcd"
    finally:
        etcd.close()
    log.warning("cannot use etcd, so this node will delegate to other agents: %s", problem)
    return False


# --- Following another agent while etcd is unreachable.

ETCD_CHECK_INTERVAL_SECONDS = 5.0
"""Interval of the checks whether etcd is reachable again, while the agent follows a peer."""
ETCD_CHECK_TIMEOUT_SECONDS = 1.0
"""etcd must answer such a check within this time."""
PEER_STATUS_TIMEOUT_SECONDS = 2.0
"""A peer must report its status within this time."""
MAX_PEERS_ASKED = 5
"""Peers that one attempt asks. Otherwise, while etcd is down, all agents would call each other every few seconds."""


class FallbackStrategy:
    """A `Strategy` that uses etcd, and reads from another agent (a peer) while no member of etcd is reachable.

    For the follower, the peers are one more endpoint, `PEERS_ENDPOINT`, which it tries last. Peers serve lists, watches
    and the reads that check continuity. Writes and linearizable reads always go to etcd.

    While a peer is followed, its watch checks regularly whether etcd is reachable again, and then ends. The follower
    continues at a member of etcd after its last revision, so it never publishes older data.

    A peer is used only if it follows etcd itself. Otherwise two agents without etcd could follow each other, and both
    would take their old data for current. If all peers that answer have lost etcd, they confirm that the outage is not
    this agent's alone. See `etcdmeta.consensus.base.PeerFallback`.
    """

    def __init__(
        self,
        etcd: Strategy,
        addresses: Callable[[], Sequence[str]],
        connect: Callable[[str], DelegatingStrategy],
        *,
        check_key: bytes,
    ) -> None:
        """Arguments:

        - ``addresses``: returns the current addresses of the peers.
        - ``connect``: connects to one of them.
        - ``check_key``: any key that this process may read; used to check whether etcd is reachable.

        `close` also closes ``etcd`` and the connection to a peer.
        """
        self.supervisor = find_supervisor(etcd)
        self._etcd = etcd
        self._peer_addresses = addresses
        self._connect = connect
        self._check_key = check_key
        self._peer: DelegatingStrategy | None = None
        self._cluster_id = 0
        self._outage_confirmed_at: dict[int, float] = {}
        """By cluster id, because another cluster's agent may have taken over the address of a peer."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        return (*self._etcd.endpoints, PEERS_ENDPOINT)

    @property
    def signed_in_user(self) -> str | None:
        """For the history: only the connection to etcd commits."""
        return getattr(self._etcd, "signed_in_user", None)

    @property
    def peer(self) -> str | None:
        """Address of the peer in use; None while the agent uses etcd."""
        peer = self._peer
        return None if peer is None else peer.endpoints[0]

    def get_followed_peer(self) -> DelegatingStrategy | None:
        return self._peer

    def get_outage_confirmation(self, cluster_id: int) -> float:
        return self._outage_confirmed_at.get(cluster_id, -math.inf)

    # --- operations that a peer can serve, too

    def read(self, key: bytes, *, endpoint: str | None = None, **options: Any) -> ReadResult:
        strategy, endpoint = self._resolve(endpoint)
        return strategy.read(key, endpoint=endpoint, **options)

    def list(self, start: bytes, end: bytes, *, endpoint: str | None = None, **options: Any) -> Iterator[ReadResult]:
        strategy, endpoint = self._resolve(endpoint)
        return strategy.list(start, end, endpoint=endpoint, **options)

    def watch(self, start: bytes, end: bytes, *, from_revision: int, endpoint: str) -> WatchStream:
        strategy, name = self._resolve(endpoint)
        stream = strategy.watch(start, end, from_revision=from_revision, endpoint=name or endpoint)
        if endpoint != PEERS_ENDPOINT:
            return stream
        log.warning("etcd is unreachable: following the agent at %s", name)
        return _PeerWatchStream(stream, self._is_etcd_reachable)

    def status(self, endpoint: str, *, deadline: float, is_brief: bool = False) -> MemberStatus:
        if endpoint != PEERS_ENDPOINT:
            return self._etcd.status(endpoint, deadline=deadline, is_brief=is_brief)
        peer, name = self._resolve(endpoint)
        return peer.status(name or endpoint, deadline=deadline)

    # --- operations that need etcd

    def look_for(self, keyspace: Keyspace, cluster_id: int = 0) -> None:
        self._cluster_id = cluster_id or self._cluster_id
        if look_for := getattr(self._etcd, "look_for", None):
            look_for(keyspace, cluster_id)

    def pace_sign_ins(self, count_competitors: Callable[[], int] | None) -> None:
        if pace := getattr(self._etcd, "pace_sign_ins", None):
            pace(count_competitors)

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        return self._etcd.transact(txn, deadline=deadline)

    def grant_lease(self, ttl: int, *, deadline: float) -> int:
        return self._etcd.grant_lease(ttl, deadline=deadline)

    def keep_alive(self, lease: int, *, deadline: float) -> int:
        return self._etcd.keep_alive(lease, deadline=deadline)

    def revoke_lease(self, lease: int, *, deadline: float) -> None:
        self._etcd.revoke_lease(lease, deadline=deadline)

    def peers(self, *, deadline: float) -> tuple[str, ...]:
        return self._etcd.peers(deadline=deadline)

    def close(self) -> None:
        self._use_peer(None)
        self._etcd.close()

    # --- choosing a peer

    def _resolve(self, endpoint: str | None) -> tuple[Strategy, str | None]:
        """Returns the strategy that serves an endpoint, and the endpoint's name there.

        All requests of one connection go to the same peer. The connection is over when the follower turns to a member
        of etcd.
        """
        if endpoint == PEERS_ENDPOINT:
            peer = self._peer or self._choose_peer()
            return peer, peer.endpoints[0]
        if endpoint is not None:
            self._use_peer(None)
        return self._etcd, endpoint

    def _use_peer(self, peer: DelegatingStrategy | None) -> None:
        old, self._peer = self._peer, peer
        if old is not None:
            old.close()

    def _choose_peer(self) -> DelegatingStrategy:
        """Finds a peer that follows etcd itself. Raises `Unavailable` if there is none, or if etcd is reachable."""
        if self._is_etcd_reachable():
            raise Unavailable("etcd is reachable, so no other agent is needed")
        problems = []
        answers: list[pb.StatusResponse] = []  # An agent refuses its own calls, also under another address.
        addresses = self._peer_addresses()
        for address in random.sample(addresses, min(len(addresses), MAX_PEERS_ASKED)):
            peer = self._connect(address)
            try:
                deadline = time.monotonic() + PEER_STATUS_TIMEOUT_SECONDS
                status = peer.call("Status", pb.StatusRequest(), deadline=deadline, endpoint=peer.endpoints[0])
                is_ours = self._cluster_id in (0, status.cluster_id)  # Otherwise it may follow a stray etcd.
                if is_ours and status.freshness.live and status.freshness.source == pb.Freshness.ETCD:
                    self._use_peer(peer)
                    return peer
                answers.append(status)
                problems.append(f"{address} {'does not reach etcd either' if is_ours else 'has another cluster'}")
            except EtcdMetaError as error:
                problems.append(describe_failure(address, error))
            peer.close()
        live = {status.cluster_id for status in answers if status.freshness.live}
        for cluster_id in {status.cluster_id for status in answers} - live:
            self._outage_confirmed_at[cluster_id] = time.monotonic()
        raise Unavailable(
            f"cannot reach etcd or an agent that reaches it ({'; '.join(problems) or 'no other agent is known'})",
            remedy="find out why etcd is unreachable: `etcdmeta health`",
        )

    def _is_etcd_reachable(self) -> bool:
        """Raises `StoreClosed`."""
        try:
            self._etcd.read(self._check_key, deadline=time.monotonic() + ETCD_CHECK_TIMEOUT_SECONDS, keys_only=True)
        except StoreClosed:
            raise
        except EtcdMetaError:
            return False
        return True


class _PeerWatchStream:
    """A peer's watch stream that ends when etcd is reachable again. Peers send a message every second."""

    def __init__(self, stream: WatchStream, is_etcd_reachable: Callable[[], bool]) -> None:
        self._stream = stream
        self._is_etcd_reachable = is_etcd_reachable
        self.endpoint = PEERS_ENDPOINT
        self.cancel = stream.cancel

    def __iter__(self) -> Iterator[RawWatchResponse]:
        next_check = time.monotonic() + ETCD_CHECK_INTERVAL_SECONDS
        for response in self._stream:
            yield response
            if time.monotonic() >= next_check:
                if self._is_etcd_reachable():
                    self._stream.cancel()
                    raise Unavailable("etcd is reachable again, so the agent is not followed any more")
                next_check = time.monotonic() + ETCD_CHECK_INTERVAL_SECONDS
