"""The configuration of an agent."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType

from etcdmeta.agent.authorization import CertificateAuthorizer
from etcdmeta.agent.limits import Limits
from etcdmeta.agent.rules import Rules
from etcdmeta.agent.tls import ServerTls
from etcdmeta.cache.config import DEFAULT_RECONNECT_DELAY, FollowerConfig
from etcdmeta.commands.node import check_weight
from etcdmeta.errors import ConfigurationInvalid, InvalidAddress, InvalidInput
from etcdmeta.model.names import check_node_address, is_loopback, mask_passwords
from etcdmeta.seconds import check_optional_seconds, check_seconds
from etcdmeta.services.base import ClusterService
from etcdmeta.services.downtime import DowntimeService
from etcdmeta.services.ledger import LedgerService
from etcdmeta.services.plans import PlanService
from etcdmeta.services.precreation import PrecreationService
from etcdmeta.services.repair import RepairService
from etcdmeta.services.replicas import ReplicasService
from etcdmeta.services.retention import RetentionService
from etcdmeta.services.stuck import StuckCopyService
from etcdmeta.services.tiering import TieringService
from etcdmeta.store.logins import check_grace
from etcdmeta.store.metastore import LOCAL_ADDRESS

_DATA_URL = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:[0-9]{1,5})?(/[\w./-]*)?")
_WILDCARD_HOSTS = ("0.0.0.0", "[::]", "")
"""Hosts in `AgentConfig.listen` that mean every address of the machine."""


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """Configuration of an agent. Addresses have the form ``host:port``.

    At least one of ``endpoints`` and ``join`` is required. With ``endpoints``, the agent connects to etcd. With
    ``join`` alone, it asks these agents for etcd's addresses and connects to etcd if it can reach it.

    Without ``data_dir`` the agent does not belong to a database node. It only serves the metadata: it does not join the
    cluster and stores nothing on disk.

    The constructor checks the values. It raises `ConfigurationInvalid` and `InvalidAddress`.
    """

    data_dir: Path | None = None
    """Directory for the node's identity and cache file. Created if it does not exist. Each agent needs its own."""
    host: str = ""
    """Address at which other nodes reach the database node. Required with ``data_dir``."""
    listen: str = "127.0.0.1:8188"
    """Address on which the agent listens. Port 0 selects a free port."""
    advertise: str | None = None
    """Address at which others reach the agent. By default the address in ``listen`` or, if that means all addresses of
    the machine (0.0.0.0), the host name in ``host``."""
    join: tuple[str, ...] = ()
    """Addresses of other agents."""
    endpoints: tuple[str, ...] = ()
    """Addresses of etcd's members. For tests, ``("local://",)`` is a new cluster in the agent's memory, which further
    agents can ``join``."""
    cluster: str = "default"
    labels: Mapping[str, str] = field(default_factory=dict)
    """Labels of the node. If empty, the node keeps those it has."""
    ttl: float = 10.0
    """Time in seconds after which the node is down if its process has died; see `etcdmeta.agent.heartbeat`."""
    max_age: float | None = None
    """Seconds without contact to etcd after which the agent refuses to serve its data. By default it always serves."""
    metrics_listen: str | None = None
    """Address of the HTTP port, for monitoring and for clients of InfluxDB. None: there is none."""
    data_url: str | None = None
    """The database's HTTP API, such as ``http://127.0.0.1:8086``. The HTTP port forwards requests about data to it."""
    services: tuple[str, ...] = ("all",)
    """The services of the cluster that this agent may run, such as those that move shards and delete expired ones.
    ``"all"`` selects each but ``"repair"``; `etcdmeta help agents` has the names. ``("none",)`` and ``()`` select none.
    An agent that uses only other agents runs none."""
    delegate: bool = False
    """Use only other agents, even if etcd is reachable."""
    tls: ServerTls | None = None
    """TLS of the agent's ports, and of a node's. `etcdmeta help access` says which ones need it."""
    insecure: bool = False
    """Waives TLS for addresses other than loopback, and the token on loopback. It never turns off a login."""
    rules: Rules = field(default_factory=Rules)
    """The rights of certificates. One without a rule gets nothing, unless it is a node's or a user's."""
    user: str | None = None
    """Name of the etcd user."""
    password: str | None = field(default=None, repr=False)
    """Password of that etcd user."""
    password_file: Path | None = field(default=None, kw_only=True)
    """In place of ``password``: a private file that has it. It is read again when etcd refuses the password."""
    cacert: str | None = None
    """PEM files for connections to etcd and to other agents: ``cacert``, ``cert`` and ``key``. See
    `etcdmeta.agent.sources.connect_agents`."""
    cert: str | None = None
    key: str | None = None
    timeout: float = 5.0
    """Timeout in seconds of one call to etcd or to another agent."""
    sync: bool = True
    """Follow etcd's member list, and keep it in ``data_dir``. False: use only the endpoints of the start."""
    reconnect_delay: float = DEFAULT_RECONNECT_DELAY
    """Longest pause in seconds between two attempts to reach etcd or another agent again."""
    limits: Limits = field(default_factory=Limits)
    """How much the gRPC service accepts, and how long it waits."""
    database_check: str | Callable[[], object] | None = None
    """A URL that must answer GET with a 2xx status, or a function, plain or async, that must neither raise nor return
    False. While it fails, the node is down; see `etcdmeta.agent.database_check`."""
    login_grace: float | None = None
    """Seconds without contact to etcd during which users who have logged in keep their access. None: five minutes, or
    an hour while the agents that this one reaches have lost etcd too."""
    weight: float | None = None
    """The node's share of the shards is in proportion to it. It is applied when it has changed since the last start,
    so a weight that an operator has set stays. None: the node keeps its weight, and a new one has 1."""
    disk: Path | None = None
    """The directory with the database's shards. The agent reports how full its disk is. None: that is unknown."""
    token_file: Path | None = None
    """A member's token, for an agent that joins or delegates through agents that ask for one."""

    def __post_init__(self) -> None:
        self._check_sequences()
        check_grace(self.login_grace)
        self._require_mutual_tls("--listen", self.listen, "read and change the metadata, and join the cluster")
        CertificateAuthorizer(self.rules, self.tls)  # checks that the rules can have an effect
        if self.metrics_listen is not None:
            parse_host_port(self.metrics_listen)
        elif self.data_url is not None:
            raise ConfigurationInvalid(
                "--data-url has no effect: the agent has no HTTP port", remedy="add --metrics 9188"
            )
        if self.data_dir is not None:
            self._check_node()
        for flag, value in (("--weight", self.weight), ("--disk", self.disk)):
            if value is not None:
                self._require_node(flag)
        if self.weight is not None:
            self._check_weight()
        if self.data_url is not None and not _DATA_URL.fullmatch(self.data_url):
            raise ConfigurationInvalid(
                "invalid value for --data-url",  # which is not shown, because it may contain a password
                rule="an http or https URL without credentials and parameters; each client's credentials are passed on",
                remedy="for example http://127.0.0.1:8086",
            )
        if self.database_check is not None:
            self._check_database_check()
        for address in (*self.join, *([self.advertise] if self.advertise is not None else [])):
            check_node_address(address)
        if self.advertise is None and not self.host and self.listens_on_all_addresses:
            raise ConfigurationInvalid(
                f"listening on {self.listen} requires an address to advertise",
                value=self.listen,
                rule="a wildcard listen address cannot be advertised to other nodes",
                remedy="add --advertise HOST:PORT",
            )
        if not self.endpoints and not self.join:
            raise ConfigurationInvalid(
                "the agent has no address of etcd or of another agent",
                rule="an agent gets its data from etcd or from another agent",
                remedy="add the members of etcd with --endpoints, or agents with --join",
            )
        if self.delegate and not self.join:
            raise ConfigurationInvalid(
                "an agent that delegates needs the address of another agent",
                rule="with --delegate the agent reads and commits through other agents",
                remedy="add them with --join HOST:PORT,…",
            )
        if self.user is not None and (self.delegate or (not self.endpoints and self.data_dir is None)):
            raise ConfigurationInvalid(
                f"the etcd user {self.user!r} has no effect, because this agent uses only other agents",
                value=self.user,
                rule="agents identify callers by their certificate, and sign in to etcd themselves",
                remedy="leave out user and password, or let the agent connect to etcd",
            )
        select_services(self.services)  # checks the names
        FollowerConfig(reconnect_delay=self.reconnect_delay)  # checks the value
        check_seconds(self.ttl, "ttl")
        check_optional_seconds(self.timeout)
        check_optional_seconds(self.max_age, "max_age")
        for name, seconds in (("timeout", self.timeout), ("maximum age", self.max_age)):
            if seconds is not None and seconds <= 0:
                raise ConfigurationInvalid(
                    f"invalid {name}: {seconds:g} s", value=seconds, rule=f"the {name} must be greater than 0"
                )

    def check_node_port(self) -> None:
        """Raises `ConfigurationInvalid` unless the process may listen at ``host``, as a database node does."""
        self._require_mutual_tls("--host", self.host, "read, write and delete all points")

    def _require_mutual_tls(self, flag: str, address: str, danger: str) -> None:
        """Refuses an address beyond loopback without mutual TLS, for a port that has requests without a login.

        A host name other than ``localhost`` counts as reachable by other machines, because its address can change.
        """
        if is_loopback(parse_host_port(address)[0]) or self.has_mutual_tls or self.insecure:
            return
        missing = "--tls-client-ca" if self.tls else "--tls-cert, --tls-key and --tls-client-ca"
        raise ConfigurationInvalid(
            f"listening on {address} requires mutual TLS",
            value=address,
            rule=f"without it, everybody who reaches the port of {flag} can {danger}",
            remedy=f"add {missing}, or use 127.0.0.1 in {flag}; if nobody else can reach the network, add --insecure; "
            "`etcdmeta help access` also has the arguments for Python",
        )

    def _check_sequences(self) -> None:
        """Python would take a string for a sequence of its letters."""
        for name, value in (("endpoints", self.endpoints), ("join", self.join), ("services", self.services)):
            given: object = value
            if isinstance(given, str) and given:
                shown = mask_passwords(given)
                raise ConfigurationInvalid(
                    f"invalid value for {name}: {shown!r}",
                    value=shown,
                    rule="it must be a tuple of strings",
                    remedy=f"write {name}={tuple(shown.split(','))!r}",
                )

    def _check_database_check(self) -> None:
        check = self.database_check
        url = _DATA_URL.fullmatch(check) if isinstance(check, str) else None
        if not callable(check) and (url is None or int((url[2] or ":0")[1:]) > 65535):
            raise ConfigurationInvalid(
                "invalid value for --database-check",  # which is not shown, because it may contain a password
                rule="an http or https URL without credentials and parameters; in Python also a function",
                remedy="for example http://127.0.0.1:8086/ping",
            )
        self._require_node("--database-check")

    def _check_weight(self) -> None:
        try:
            check_weight(self.weight)
        except InvalidInput as error:
            raise ConfigurationInvalid(error.message, value=error.value, rule=error.rule, remedy=error.remedy) from None

    def _require_node(self, flag: str) -> None:
        if self.data_dir is None:
            raise ConfigurationInvalid(
                f"{flag} has no effect: the agent does not belong to a database node",
                remedy="add --data-dir and --host",
            )

    def _check_node(self) -> None:
        if not self.host:
            raise ConfigurationInvalid(
                "an agent with a data directory needs the address of its database node",
                rule="other nodes reach the database node at this address",
                remedy="add --host HOST:PORT",
            )
        check_node_address(self.host)

    @property
    def is_local(self) -> bool:
        """Whether the agent keeps a new cluster in its own memory, in place of etcd."""
        return tuple(self.endpoints or ()) == (LOCAL_ADDRESS,) and not self.delegate

    @property
    def listens_on_all_addresses(self) -> bool:
        return self.listen.rpartition(":")[0] in _WILDCARD_HOSTS

    @property
    def has_mutual_tls(self) -> bool:
        """Whether clients must show a certificate."""
        return self.tls is not None and self.tls.client_ca is not None

    @property
    def has_credentials(self) -> bool:
        """Whether the agent proves who it is to etcd or to other agents."""
        return any(each is not None for each in (self.user, self.cert, self.token_file))

    @property
    def requires_token(self) -> bool:
        """Whether local programs need a node's token. Otherwise they could act with the agent's credentials."""
        return self.has_credentials and not (self.has_mutual_tls or self.insecure)

    @property
    def host_names(self) -> frozenset[str]:
        """Names at which clients reach the HTTP port and the node's port, in lower case and without a final dot."""
        addresses = (self.metrics_listen, self.advertise, self.host, self.metrics_address(0))
        names = (address.rpartition(":")[0].lower() for address in addresses if address)
        return frozenset({"localhost", *(name.removesuffix(".") for name in names)})

    def address(self, port: int) -> str:
        """Returns the address at which others reach the agent. ``port``: the port on which it listens."""
        if self.advertise is not None:
            return self.advertise
        address = self.host if self.listens_on_all_addresses else self.listen
        return f"{address.rpartition(':')[0]}:{port}"

    def metrics_address(self, port: int) -> str:
        """Returns the address at which Prometheus reaches the HTTP port, or an empty string if there is none.

        ``port``: the port on which it listens.
        """
        if self.metrics_listen is None:
            return ""
        host, _ = parse_host_port(self.metrics_listen)
        ip = _parse_ip(host)
        if not host or (ip is not None and ip.is_unspecified):
            host = self._own_host(None if ip is None else ip.version)
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def _own_host(self, ip_version: int | None) -> str:
        """The name or IP address of this machine, for a port on all addresses of this version of IP (None: of both)."""
        addresses = (self.advertise, self.host, None if self.listens_on_all_addresses else self.listen)
        hosts = [address.rpartition(":")[0].strip("[]") for address in addresses if address]
        for host in hosts:
            ip = _parse_ip(host)
            if ip is None or ip_version in (None, ip.version):
                return host
        return hosts[0]


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Returns None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def parse_host_port(address: str) -> tuple[str, int]:
    """Splits ``host:port`` for use with sockets, which means without the brackets of ``[::1]:9100``.

    An empty host means every address of the machine. Raises `InvalidAddress`.
    """
    host, colon, port = address.rpartition(":")
    if not colon or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise InvalidAddress(
            f"{address!r} is not a valid address to listen on",
            value=address,
            rule="an address has the form HOST:PORT",
            remedy="for example 127.0.0.1:8188",
        )
    return host.removeprefix("[").removesuffix("]"), int(port)


# --- The cluster's services: background tasks, each of which runs on one agent at a time.

REPAIR_SERVICE = "repair"
SERVICE_CLASSES: Mapping[str, Callable[[], ClusterService]] = MappingProxyType(
    {
        "plans": PlanService,
        "precreation": PrecreationService,
        "retention": RetentionService,
        "stuck": StuckCopyService,
        "ledger": LedgerService,
        "downtime": DowntimeService,
        "tiering": TieringService,
        "replicas": ReplicasService,
        REPAIR_SERVICE: RepairService,
    }
)
"""Service classes by the name of the service."""
DEFAULT_SERVICES = tuple(name for name in SERVICE_CLASSES if name != REPAIR_SERVICE)
"""The services that ``all`` selects. Repair is not among them, because an operator must decide for it."""


def parse_services(text: str) -> tuple[str, ...]:
    """Like `select_services`, for names that are separated by commas."""
    return select_services([part.strip() for part in text.split(",") if part.strip()])


def select_services(names: Sequence[str]) -> tuple[str, ...]:
    """The services that these names stand for, including ``all`` and ``none``. Raises `ConfigurationInvalid`."""
    if tuple(names) == ("none",):
        return ()
    selected: list[str] = []
    for name in names:
        if name == "all":
            selected += DEFAULT_SERVICES
        elif name in SERVICE_CLASSES:
            selected.append(name)
        else:
            raise ConfigurationInvalid(
                f"there is no service {name!r}",
                value=name,
                rule=f"the services are {', '.join(SERVICE_CLASSES)}",
                remedy="use these names, or 'all'; to run no service, use 'none' alone",
            )
    return tuple(dict.fromkeys(selected))
