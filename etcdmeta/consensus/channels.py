"""gRPC channels to etcd members and agents: endpoints, TLS, channel options, and which endpoint to try next."""

from __future__ import annotations

import re
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import grpc

from etcdmeta.errors import ConfigurationInvalid, InvalidAddress, Unavailable
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.certificates import FirstEnd, find_ends, find_first_end, read_validities
from etcdmeta.model.names import is_loopback, mask_passwords, split_list
from etcdmeta.model.outages import Silence, no_leader, note_silence, timed_out
from etcdmeta.model.times import format_time
from etcdmeta.reading import read_pem

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


# --- Endpoints, as users write them: ``h:p,h2:p2``, ``http://…``, ``https://…`` (TLS), ``[::1]:2379``

_ENDPOINT_RULE = "an endpoint is host:port, optionally with http:// or https:// in front; separate several with commas"
_ENDPOINT_REMEDY = "for example localhost:2379, https://etcd-1:2379 or [::1]:2379"
_ANY_ADDRESS = {"0.0.0.0", "::"}
_ENDPOINT_PATTERN = re.compile(
    r"""(?:(?P<scheme>[A-Za-z][A-Za-z0-9+.-]*)://)?
        (?:\[(?P<ipv6>[0-9A-Fa-f:.]+(?:%[A-Za-z0-9._-]+)?)\]|(?P<host>[A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9_.])?))
        :(?P<port>[0-9]{1,5})/?""",
    re.VERBOSE,
)


class Endpoint(NamedTuple):
    """The address of an etcd member or an agent. ``str()`` gives the form that messages and `Strategy.endpoints`
    use."""

    host: str
    port: int
    tls: bool = False

    @property
    def target(self) -> str:
        """gRPC's address: host:port, with an IPv6 address in brackets."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """Always with a scheme, because without one `parse_endpoints` may assume TLS."""
        return f"{'https' if self.tls else 'http'}://{self.target}"

    @property
    def is_loopback(self) -> bool:
        return is_loopback(self.host)

    def __str__(self) -> str:
        return f"https://{self.target}" if self.tls else self.target


def parse_endpoints(given: str | Iterable[str], *, secure: bool = False) -> tuple[Endpoint, ...]:
    """Returns at least one endpoint, in the given order and without duplicates. Raises `InvalidAddress`.

    ``secure``: endpoints without a scheme use TLS.
    """
    texts = [given] if isinstance(given, str) else list(given)
    parts = [part for text in texts for part in split_list(text)]
    if not any(parts):
        _raise_invalid(",".join(texts), "no endpoint is given")
    return tuple(dict.fromkeys(_parse(part, "https" if secure else "http") for part in parts))


def reachable_url(url: str) -> str | None:
    """Normalises a URL that an etcd member advertises. Returns None if other machines cannot use it."""
    try:
        endpoint = _parse(url, "http")
    except InvalidAddress:
        return None  # for example a Unix socket
    return None if endpoint.host in _ANY_ADDRESS else endpoint.url


def _parse(text: str, default_scheme: str) -> Endpoint:
    match = _ENDPOINT_PATTERN.fullmatch(text)
    if match is None:
        masked = mask_passwords(text)
        _raise_invalid(masked, f"{masked!r} is not an endpoint")
    scheme, port = (match["scheme"] or default_scheme).lower(), int(match["port"])
    if scheme not in {"http", "https"}:
        _raise_invalid(text, f"the endpoint {text!r} has the unknown scheme {scheme!r}")
    if not 0 < port < 65536:
        _raise_invalid(text, f"the endpoint {text!r} has the port {port}, which is not between 1 and 65535")
    return Endpoint(match["ipv6"] or match["host"], port, tls=scheme == "https")


def _raise_invalid(value: str, message: str) -> NoReturn:
    raise InvalidAddress(message, value=value, rule=_ENDPOINT_RULE, remedy=_ENDPOINT_REMEDY)


# --- Channels
#
# There is one channel per endpoint. A channel to several addresses would check all TLS certificates against the name of
# the first one.

_CHANNEL_OPTIONS: tuple[tuple[str, int], ...] = (
    # Answers may have any size. The size of requests is checked before they are sent.
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    # Pings detect a dead member. etcd closes the connection (GOAWAY too_many_pings) if they are more frequent than
    # every 5 s.
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 3000),
    # Undocumented. Without it, grpcio 1.59 and later detect a frozen member only after 60 s. A test with SIGSTOP checks
    # this.
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
    # Reconnects quickly to a restarted member. The default takes up to 3.5 s.
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Limits one attempt to connect, including the TLS handshake. Distant or busy members need more than half a second.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Finds a member again that has a new address under the same name. By default names are resolved every 30 s at most.
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # Gives each channel its own connection, so that an error of one does not affect the others.
    ("grpc.use_local_subchannel_pool", 1),
    # A transaction must not be sent twice. Only the store's commit loop retries.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
)


@dataclass(frozen=True, slots=True)
class ClientTls:
    """Paths of PEM files: the CA certificate (None: the system's CAs), the client's certificate and its key."""

    ca: str | None = None
    cert: str | None = None
    key: str | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise ConfigurationInvalid(
                "a certificate was given without its key, or a key without its certificate",
                value=self.cert or self.key,
                rule="a client certificate requires its private key",
                remedy="give both --cert and --key, or neither",
            )

    def credentials(self) -> Any:
        """Reads the files and returns gRPC's credentials. Raises `ConfigurationInvalid`."""
        ca, cert, key = (_read_pem_file(path) for path in (self.ca, self.cert, self.key))
        return grpc.ssl_channel_credentials(root_certificates=ca, private_key=key, certificate_chain=cert)

    def find_invalid_certificate(self, endpoint: str) -> Unavailable | None:
        """The error if the client's certificate, or each of the CA's, is not valid now."""
        now = time.time_ns()
        for path, name, used in ((self.cert, "client", slice(1)), (self.ca, "CA", slice(None))):
            try:
                periods = read_validities(_read_pem_file(path) or b"")[used]
            except ConfigurationInvalid:  # it is being replaced
                continue
            if periods and not any(start <= now <= end for start, end in periods):
                start, end = max(periods)
                state = f"expired at {format_time(end)}" if end < now else f"is not valid before {format_time(start)}"
                message = f"the {name} certificate {path} {state}"
                return Unavailable(message, value=endpoint, rule=VALIDITY_RULE, remedy=f"renew {path}, {CHECK_CLOCK}")
        return None

    def read_first_end(self) -> FirstEnd:
        """When the first of the certificates expires. Nothing if a file cannot be read, which each call reports."""
        try:
            ca, cert = (_read_pem_file(path) or b"" for path in (self.ca, self.cert))
        except ConfigurationInvalid:
            return FirstEnd()
        return find_first_end(find_ends({"cert": cert}, {"cacert": ca}))

    def stamp(self) -> tuple[tuple[int, int], ...]:
        """See `file_stamps`."""
        return file_stamps(self.ca, self.cert, self.key)


def file_stamps(*paths: str | Path | None) -> tuple[tuple[int, int], ...]:
    """The files' modification times and sizes. A different value means that a certificate was renewed."""
    stamps = []
    for path in paths:
        if path is not None:
            try:
                stat = Path(path).stat()
            except OSError:  # the file is just being replaced; (0, 0) differs from the old value
                stamps.append((0, 0))
            else:
                stamps.append((stat.st_mtime_ns, stat.st_size))
    return tuple(stamps)


def _read_pem_file(path: str | None) -> bytes | None:
    if path is None:
        return None
    try:
        return read_pem(path)
    except OSError as error:
        raise ConfigurationInvalid(
            f"the certificate file {path} cannot be read: {error.strerror or error}",
            value=path,
            rule="--cacert, --cert and --key name readable PEM files",
        ) from error


def open_channel(endpoint: Endpoint, tls: ClientTls) -> Any:
    """Creates a gRPC channel. It connects at the first call."""
    if endpoint.tls:
        return grpc.secure_channel(endpoint.target, tls.credentials(), _CHANNEL_OPTIONS)
    return grpc.insecure_channel(endpoint.target, _CHANNEL_OPTIONS)


# --- Which endpoint to try next

MIN_BACKOFF, MAX_BACKOFF = 0.5, 30.0
"""Seconds for which an endpoint is tried after the others when it has failed. Doubles with each failure in a row."""
RECENT_ANSWER_SECONDS = 2.0
"""An endpoint that answered within this time is assumed to be reachable."""


@dataclass(slots=True)
class _EndpointHealth:
    failures: int = 0
    retry_at: float = 0.0
    answered_at: float = float("-inf")


class EndpointPicker:
    """Orders endpoints by their latest results. Thread-safe.

    The endpoint that answered last comes first. Endpoints that failed recently come last. If all of them failed
    recently, the one whose backoff ends first comes first, so that there is always an endpoint to try.

    All methods take the current time in seconds, from any clock.
    """

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._lock = threading.Lock()
        self._health = {endpoint: _EndpointHealth() for endpoint in endpoints}
        self._last_good = endpoints[0]

    def use_endpoints(self, endpoints: Sequence[str]) -> None:
        """Replaces the endpoints. From now on, results of all others are ignored."""
        with self._lock:
            self._health = {endpoint: self._health.get(endpoint, _EndpointHealth()) for endpoint in endpoints}
            if self._last_good not in self._health:
                self._last_good = endpoints[0]

    def best_first(self, now: float) -> list[str]:
        """All endpoints, best first."""
        with self._lock:
            health, last_good = self._health, self._last_good
            return sorted(health, key=lambda name: (max(0.0, health[name].retry_at - now), name != last_good))

    def recently_reached(self, now: float, within: float = RECENT_ANSWER_SECONDS) -> str | None:
        """The endpoint that answered last, if that was within these seconds and it has not failed since."""
        with self._lock:
            last_good = self._last_good
            return last_good if now - self._health[last_good].answered_at < within else None

    def has_failed(self, endpoint: str) -> bool:
        """Whether the latest call to the endpoint failed."""
        with self._lock:
            return endpoint in self._health and self._health[endpoint].failures > 0

    def mark_good(self, endpoint: str, now: float) -> None:
        """The endpoint answered. The answer may have been a refusal."""
        with self._lock:
            health = self._health.get(endpoint)
            if health is None:
                return
            health.failures, health.retry_at, health.answered_at = 0, 0.0, now
            self._last_good = endpoint

    def mark_failed(self, endpoint: str, now: float) -> None:
        """The endpoint did not answer, or reported that it cannot serve requests."""
        with self._lock:
            health = self._health.get(endpoint)
            if health is None:
                return
            health.failures += 1
            health.retry_at = now + backoff_delay(health.failures, 1.0, first=MIN_BACKOFF, maximum=MAX_BACKOFF)
            health.answered_at = float("-inf")


# --- gRPC's errors

_NOT_GRPC = re.compile(r"Failed parsing HTTP/2|http1\.x server|Expected SETTINGS frame|Missing :status")
_COULD_NOT_CONNECT = re.compile(r"failed to connect to all addresses|errors resolving|DNS resolution failed")
_NO_WAY = re.compile(r"timed out|Timeout|FD [Ss]hutdown|No route to host|errors resolving|DNS resolution failed")
_CLOSED = re.compile(r"Socket closed|reset by peer|Broken pipe|End of TCP stream")
_SILENT = re.compile(r"before receiving SETTINGS|Handshake read failed \(Endpoint closing\)|Handshake timed out")
"""The client has given up, without TLS or during its handshake. The operating system had accepted the connection."""
VALIDITY_RULE = "TLS refuses a certificate outside its period of validity"
CHECK_CLOCK = "or correct this machine's clock"
_FIRST_START_ENDPOINTS = ("localhost:2379", "127.0.0.1:2379")


def code_and_message(error: grpc.RpcError) -> tuple[Any, str]:
    return error.code(), error.details() or ""


def wrong_server(error: grpc.RpcError) -> str | None:
    """Describes the server if it is not a gRPC server, or does not have the called method. None if it seems right."""
    code, message = code_and_message(error)
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return f"another gRPC server ({message})"
    if _NOT_GRPC.search(message):
        return "an HTTP/1 server" if "http1.x" in message else "another kind of server"
    return None


def could_not_connect(error: grpc.RpcError) -> bool:
    """Whether the call failed before there was a connection, so that nothing was sent."""
    code, message = code_and_message(error)
    return code is grpc.StatusCode.UNAVAILABLE and _COULD_NOT_CONNECT.search(message) is not None


def may_be_tls_fault(error: grpc.RpcError) -> bool:
    """Whether `TlsProbes` should look for the cause. It need not if gRPC's message says that the server is silent.

    A refused connection proves nothing: gRPC reports only one of a name's addresses, such as ::1 for localhost.
    """
    message = code_and_message(error)[1]
    return could_not_connect(error) and not _NO_WAY.search(message) and not _SILENT.search(message)


def connection_error(error: grpc.RpcError, endpoint: str, who: str, server: str) -> Unavailable:
    """The exception for a call that may be repeated and got no answer from the server.

    ``who`` names the server at this endpoint in messages, and ``server`` is what should be running there.
    `TlsProbes` explains the faults of TLS.
    """
    code, message = code_and_message(error)
    text = f"{who}: {message.rpartition('last error: ')[2].removeprefix('etcdserver: ') or code.name}"
    rule: str | None = None
    remedy: str | None = None
    if message.endswith("etcdserver: no leader"):
        return no_leader(endpoint)
    elif code is grpc.StatusCode.DEADLINE_EXCEEDED or code is grpc.StatusCode.CANCELLED:
        return timed_out(f"{who} did not answer in time", endpoint)
    elif "Connection refused" in message:
        text, remedy = f"{who} refused the connection", f"is an {server} running there?"
        if endpoint in _FIRST_START_ENDPOINTS:
            remedy += " Name yours with --endpoints, or start one for trying out: `etcdmeta etcd run --port 2379`"
            return note_silence(Unavailable(text, value=endpoint, remedy=remedy), Silence.FIRST_START)
    elif could_not_connect(error) and _CLOSED.search(message):
        text = f"{who} closed the connection immediately"
        rule = f"an {server} with TLS may require a client certificate that its CA has signed and that has not expired"
        remedy = "use https:// or agents:// with TLS, http:// or agent:// without; give --cacert, --cert and --key"
    elif _SILENT.search(message):
        text = f"{who} accepts connections but does not answer: is it paused or overloaded?"
        remedy = "check its process, or use another endpoint"
    return Unavailable(text, value=endpoint, rule=rule, remedy=remedy)


def drop_traceback(error: grpc.RpcError) -> None:
    """Releases the stack frames that an error of a stream refers to. To be called before such an error is kept or
    raised.

    gRPC raises the call object itself as the error. The frames refer to the call, and the call to the channel, which
    makes a reference cycle. The garbage collector could then finalise the channel at any time and in any thread, even
    while that thread is inside gRPC and holds the lock of another channel. This has caused a deadlock. Without the
    frames there is no cycle, and the channel is released as soon as it is closed.
    """
    error.with_traceback(None)
