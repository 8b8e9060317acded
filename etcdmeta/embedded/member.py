"""`MemberProcess`: one etcd process. Also the addresses of all members, and calls of etcdctl."""

from __future__ import annotations

import http.client
import json
import os
import re
import signal
import ssl
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from etcdmeta.durable_files import make_private_folder
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, Unavailable
from etcdmeta.reading import read_json

START_TIMEOUT_SECONDS = 60.0
_CONFIG_FILE = "cluster.json"


class DataDirectoryMismatch(ConfigurationInvalid):
    """The data directory belongs to a cluster with another number of members, host or port."""


class MemberDidNotStart(Unavailable):
    """A member ended while starting, or did not serve in time. The message has its last log messages."""


class EtcdctlFailed(EtcdMetaError):
    """etcdctl or etcdutl failed, or did not end in time."""


# --- Certificates and addresses


@dataclass(frozen=True)
class TlsFiles:
    """Certificate files (PEM) for the connections between clients and members.

    The members connect to each other without TLS, unless ``between_members`` is set. Then the certificate must be
    valid for servers and for clients.
    """

    ca: Path
    cert: Path
    key: Path
    require_client_cert: bool = True
    between_members: bool = False

    def client_context(self) -> ssl.SSLContext:
        """The TLS context of a client that uses the same certificate."""
        context = ssl.create_default_context(cafile=self.ca)
        context.load_cert_chain(self.cert, self.key)
        # By default, Python 3.13 refuses a CA without keyUsage, as `openssl req -x509` creates it.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context

    def server_arguments(self) -> list[str]:
        """etcd's flags."""
        arguments = [f"--cert-file={self.cert}", f"--key-file={self.key}"]
        if self.require_client_cert:
            arguments += [f"--trusted-ca-file={self.ca}", "--client-cert-auth=true"]
        if self.between_members:
            arguments += [f"--peer-cert-file={self.cert}", f"--peer-key-file={self.key}"]
            arguments += [f"--peer-trusted-ca-file={self.ca}", "--peer-client-cert-auth=true"]
        return arguments

    def client_arguments(self) -> list[str]:
        """etcdctl's flags."""
        return [f"--cacert={self.ca}", f"--cert={self.cert}", f"--key={self.key}"]


@dataclass(frozen=True)
class MemberAddress:
    """The name of a member and where it listens."""

    name: str
    host: str
    client_port: int
    peer_port: int
    scheme: str
    peer_scheme: str = "http"

    @property
    def endpoint(self) -> str:
        """``host:port`` for clients."""
        return _format_host_port(self.host, self.client_port)

    @property
    def client_url(self) -> str:
        return f"{self.scheme}://{self.endpoint}"

    @property
    def peer_url(self) -> str:
        return f"{self.peer_scheme}://{_format_host_port(self.host, self.peer_port)}"


@dataclass(frozen=True)
class ClusterConfig:
    """The addresses of all members, stored in the data directory.

    Members find each other by these addresses, which are also part of their data. So a data directory can only be used
    with the configuration that it was created with.
    """

    token: str
    members: tuple[MemberAddress, ...]

    @classmethod
    def from_ports(
        cls, token: str, host: str, ports: tuple[int, ...], scheme: str, peer_scheme: str = "http"
    ) -> ClusterConfig:
        """``ports`` has the client port and the peer port of each member in turn."""
        pairs = zip(ports[::2], ports[1::2], strict=True)
        members = (
            MemberAddress(f"etcd-{i}", host, *pair, scheme, peer_scheme) for i, pair in enumerate(pairs, start=1)
        )
        return cls(token, tuple(members))

    def bootstrap_arguments(self, address: MemberAddress) -> list[str]:
        """The flags that define a member of a new cluster, for etcd and for ``etcdutl snapshot restore``."""
        peers = ",".join(f"{member.name}={member.peer_url}" for member in self.members)
        return [
            f"--name={address.name}",
            f"--initial-advertise-peer-urls={address.peer_url}",
            f"--initial-cluster={peers}",
            f"--initial-cluster-token={self.token}",
        ]

    def save(self, directory: Path) -> None:
        """Write the configuration into the data directory."""
        ports = [port for address in self.members for port in (address.client_port, address.peer_port)]
        first = self.members[0]
        stored = {"token": self.token, "host": first.host, "ports": ports, "peerScheme": first.peer_scheme}
        (directory / _CONFIG_FILE).write_text(json.dumps(stored) + "\n")

    @classmethod
    def load(cls, directory: Path, scheme: str) -> ClusterConfig | None:
        """Read what `save` wrote. None if there is nothing. Raises `DataDirectoryMismatch` if it is damaged."""
        file = directory / _CONFIG_FILE
        try:
            stored = read_json(file)
            ports = tuple(map(int, stored["ports"]))
            peer_scheme = str(stored.get("peerScheme", "http"))  # earlier releases do not store it
            return cls.from_ports(str(stored["token"]), str(stored["host"]), ports, scheme, peer_scheme)
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError, OSError) as error:
            raise DataDirectoryMismatch(
                f"{file} cannot be read: {error}", value=directory, remedy="choose another data directory"
            ) from error


def _format_host_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


# --- The process

_STOP_TIMEOUT_SECONDS = 15.0
_HEALTH_TIMEOUT_SECONDS = 3.0
_MAX_LOG_MESSAGES = 4


class MemberProcess:
    """One member of a `Cluster`. ``command`` is etcd with its flags. Not thread-safe."""

    def __init__(
        self, address: MemberAddress, directory: Path, command: Sequence[str], tls: TlsFiles | None, reaper: Reaper
    ) -> None:
        self.address = address
        self.name = address.name
        self.endpoint = address.endpoint
        """``host:port`` for clients."""
        self.directory = directory
        self.data = directory / "data"
        """etcd's data directory."""
        self.log = directory / "log"
        """The file with the output of the process, from all of its starts."""
        self._command = command
        self._tls = tls
        self._reaper = reaper
        self._process: subprocess.Popen[bytes] | None = None
        self._frozen = False
        self._log_start = 0

    def __repr__(self) -> str:
        return f"<Member {self.name} {self.endpoint} {self.state}>"

    @property
    def pid(self) -> int | None:
        """The process id. None if the member is not running."""
        return self._process.pid if self._process is not None and self._process.poll() is None else None

    @property
    def state(self) -> str:
        """``running``, ``frozen`` or ``down``."""
        if self.pid is None:
            return "down"
        return "frozen" if self._frozen else "running"

    def start(self) -> None:
        """Start the process without waiting. See `wait_until_serving`."""
        if self.pid is not None:
            return
        make_private_folder(self.directory)
        self._frozen = False
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            # In its own session, so that Ctrl-C does not reach it.
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=_environment(),
                start_new_session=True,
            )
        self._reaper.add_process(self._process.pid)

    def wait_until_serving(self, deadline: float) -> None:
        """Wait until the member answers a linearizable read. That requires a majority of members and a leader.

        ``deadline`` is a value of ``time.monotonic()``. Raises `MemberDidNotStart`.
        """
        while self.pid is not None and time.monotonic() < deadline:
            if self.serves(min(_HEALTH_TIMEOUT_SECONDS, deadline - time.monotonic())):
                return
            time.sleep(0.05)  # it does not listen yet, or there is no leader
        what = "did not serve in time" if self.pid is not None else "ended while starting"
        raise MemberDidNotStart(f"{self.name} {what}: {self.last_log_messages()}", value=self.endpoint)

    def serves(self, timeout: float) -> bool:
        """Whether the member answers a linearizable read within ``timeout`` seconds. etcd's /health performs one."""
        address = self.address
        connection: http.client.HTTPConnection
        if self._tls is not None:
            connection = http.client.HTTPSConnection(
                address.host, address.client_port, timeout=max(timeout, 0.01), context=self._tls.client_context()
            )
        else:
            connection = http.client.HTTPConnection(address.host, address.client_port, timeout=max(timeout, 0.01))
        try:
            connection.request("GET", "/health")
            answer = connection.getresponse()
            return answer.status == http.HTTPStatus.OK and json.loads(answer.read()).get("health") == "true"
        except (OSError, http.client.HTTPException, ValueError):
            return False  # connection refused or reset, timeout, or an invalid response
        finally:
            connection.close()

    def kill(self) -> None:
        """Send SIGKILL and wait for the end of the process. Data that was synced to disk survives."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """Send SIGTERM and wait for the end of the process. If it is frozen or hangs, it is killed."""
        self._end(signal.SIGKILL if self._frozen else signal.SIGTERM)

    def freeze(self) -> None:
        """Send SIGSTOP: connections stay open, but the member does not respond. Returns when all threads have stopped.

        Raises ProcessLookupError if the member is not running.
        """
        self._signal_running(signal.SIGSTOP)
        self._frozen = True
        if self._process is not None and hasattr(os, "waitid"):
            # On a busy machine, other threads of the process continue for some milliseconds after the signal. This is
            # long enough to answer a new request. WNOWAIT leaves the notification for a later wait.
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self) -> None:
        """Send SIGCONT: the member continues, starting with the requests that have arrived in the meantime."""
        self._signal_running(signal.SIGCONT)
        self._frozen = False

    def last_log_messages(self) -> str:
        """The last warnings and errors since the last start, for an error message."""
        try:
            with self.log.open("rb") as log:
                log.seek(self._log_start)
                lines = log.read().decode(errors="replace").splitlines()
        except FileNotFoundError:
            return "it logged nothing"
        serious = [line for line in lines if re.match(r'\{"level":"(warn|error|panic|fatal)"', line)]
        # If a flag is invalid, the first line says so without a level, and pages of usage information follow.
        messages = serious[-_MAX_LOG_MESSAGES:] or lines[:1]
        return " | ".join(line[:400] for line in messages) or "it logged nothing"

    def _signal_running(self, number: signal.Signals) -> None:
        if self._process is None or self._process.poll() is not None:
            raise ProcessLookupError(f"{self.name} is not running")
        self._process.send_signal(number)

    def _end(self, number: signal.Signals) -> None:
        process = self._process
        if process is None:
            return
        process.send_signal(number)  # does nothing if it has ended
        try:
            process.wait(_STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(_STOP_TIMEOUT_SECONDS)
        self._reaper.remove_process(process.pid)
        self._process = None
        self._frozen = False


def _environment() -> dict[str, str]:
    """Our variables, except those that would configure etcd's programs or make them notify our systemd."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "NOTIFY_SOCKET"))}


# --- etcdctl and etcdutl. They always get a timeout, and never a password on the command line.

DEFAULT_TIMEOUT_SECONDS = 15.0
_EXIT_TIMEOUT_SECONDS = 5.0


def run_etcdctl(
    program: Path,
    arguments: Sequence[str],
    *,
    endpoints: Sequence[str],
    tls: TlsFiles | None = None,
    credentials: tuple[str, str] | None = None,
    stdin: str = "",
    timeout: float = DEFAULT_TIMEOUT_SECONDS,
) -> str:
    """Run etcdctl and return its output. ``timeout`` is in seconds. Raises `EtcdctlFailed`.

    If a member has refused the token that etcdctl had just received, it is run again, for up to ``timeout``.
    """
    command = [
        str(program),
        f"--endpoints={','.join(endpoints)}",
        f"--command-timeout={int(timeout * 1000)}ms",
        f"--dial-timeout={int(timeout * 1000)}ms",
        *(tls.client_arguments() if tls else ()),
        *arguments,
    ]
    login = {} if credentials is None else {"ETCDCTL_USER": ":".join(credentials)}
    deadline = time.monotonic() + timeout
    while True:
        try:
            return run_program(command, stdin, timeout + _EXIT_TIMEOUT_SECONDS, **login)
        except EtcdctlFailed as error:
            # A member refuses a token until it has applied the sign-in (etcd's issue 18437), and `defrag` gives up
            # then. Earlier lines may be about attempts that etcdctl has repeated by itself.
            if "invalid auth token" not in error.message.splitlines()[-1] or time.monotonic() >= deadline:
                raise


def run_program(command: Sequence[str], stdin: str, timeout: float, **variables: str) -> str:
    """Run etcdctl or etcdutl and return its output. ``timeout`` is in seconds. Raises `EtcdctlFailed`."""
    variables["ETCDCTL_API"] = "3"  # old versions of etcdctl otherwise use their v2 commands
    try:
        done = subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            env=_environment() | variables,
            timeout=timeout,
        )
    except subprocess.TimeoutExpired as error:
        raise EtcdctlFailed(f"{command[0]} did not end within {timeout:g} s") from error
    except OSError as error:
        raise EtcdctlFailed(f"{command[0]} cannot be run: {error.strerror}") from error
    if done.returncode != 0:
        messages = (done.stderr or done.stdout).strip()[-600:]
        raise EtcdctlFailed(f"{command[0]} failed with exit code {done.returncode}: {messages}")
    return done.stdout
