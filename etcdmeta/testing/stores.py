"""`local_store`: a `MetaStore` without etcd. Also agents in the test's process, and TLS certificates."""

from __future__ import annotations

import asyncio
import subprocess
import threading
from collections.abc import Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar

from etcdmeta.agent.authorization import CertificateAuthorizer
from etcdmeta.agent.limits import Limits
from etcdmeta.agent.service.server import AgentServer
from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.consensus.local import LocalStrategy
from etcdmeta.embedded import TlsFiles
from etcdmeta.embedded.ports import PortLease
from etcdmeta.store import MetaStore, SystemClock

if TYPE_CHECKING:
    from pathlib import Path


DEFAULT_TIMEOUT_SECONDS = 30.0
"""The default timeout of all calls. It is long, so that tests do not fail only because the machine is busy."""


@contextmanager
def local_store(
    strategy: LocalStrategy | None = None,
    *,
    cluster: str = "default",
    timeout: float = DEFAULT_TIMEOUT_SECONDS,
    actor: str = "test",
    max_age: float | None = None,
    clock: SystemClock | None = None,
    init: bool = True,
) -> Iterator[MetaStore]:
    """A store whose metadata is in memory instead of in etcd. It is closed at the end of the ``with`` block.

    ``strategy`` is the connection of the store. Pass one to share a cluster between stores, or to cause faults (see
    `etcdmeta.testing`). Without it, the store gets a new cluster.

    With ``init=False``, the cluster is not initialised, as before ``etcdmeta cluster init``. The other parameters are
    those of `MetaStore`.
    """
    connection = strategy or LocalStrategy()
    with MetaStore(connection, cluster=cluster, timeout=timeout, actor=actor, max_age=max_age, clock=clock) as store:
        store.wait_live()
        if init:
            store.init_cluster()
        yield store


# --- Agents in the test's process

T = TypeVar("T")


@cache
def _agents_loop() -> asyncio.AbstractEventLoop:
    """One asyncio loop for all agents of this process. It runs in a thread until the process ends."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="etcdmeta-agents", daemon=True).start()
    return loop


def _run_on_loop(work: Coroutine[Any, Any, T]) -> T:
    return asyncio.run_coroutine_threadsafe(work, _agents_loop()).result(DEFAULT_TIMEOUT_SECONDS)


class InProcessAgent:
    """The gRPC server of an agent, for a store of the test.

    ``address`` is ``127.0.0.1:port``. It stays the same after `stop` and `start`.
    """

    def __init__(self, store: MetaStore, info: AgentInfo, listen: str, options: dict[str, Any]) -> None:
        self.store = store
        self.info = info
        self.address = listen
        self._options = options
        self._server: AgentServer | None = None

    @property
    def server(self) -> AgentServer:
        assert self._server is not None, "the agent is not running"
        return self._server

    def start(self) -> None:
        """Start the server, at the same address as before. Does nothing if it is running."""
        if self._server is None:
            _run_on_loop(self._start())

    async def _start(self) -> None:
        server = AgentServer(self.store, self.info, listen=self.address, **self._options)
        port = await server.start()
        self._server = server
        self.address = f"{self.address.rpartition(':')[0]}:{port}"
        self.info.address = self.address

    def stop(self, grace: float = 0.5) -> None:
        """Stop the server; open requests have ``grace`` seconds to end. Does nothing if it is not running."""
        server, self._server = self._server, None
        if server is not None:
            _run_on_loop(server.stop(grace))


@contextmanager
def serve_agent(
    store: MetaStore,
    *,
    authorise: CertificateAuthorizer | None = None,
    certificates: ServerCertificates | None = None,
    facts: AgentInfo | None = None,
    listen: str | None = None,
    limits: Limits | None = None,
) -> Iterator[InProcessAgent]:
    """Run an agent for a store until the end of the ``with`` block. The store is not closed.

    The options are those of `etcdmeta.agent.service.server.AgentServer`. Without ``listen``, the agent gets a reserved
    port, which no other test can take while the agent is stopped.
    """
    info = facts or AgentInfo(version="test")
    info.store = store
    with ExitStack() as resources:
        if listen is None:
            lease = PortLease("127.0.0.1", 1)
            resources.callback(lease.release)
            listen = f"127.0.0.1:{lease.ports[0]}"
        options = {"authorizer": authorise, "certificates": certificates, "limits": limits}
        serving = InProcessAgent(store, info, listen, options)
        serving.start()
        resources.callback(serving.stop)
        yield serving


# --- TLS certificates, created by the program ``openssl``

_OPENSSL_TIMEOUT_SECONDS = 30.0


def make_certificates(directory: Path, *, common_name: str = "etcdmeta-test") -> TlsFiles:
    """Create a certificate authority, and a certificate for an etcd on 127.0.0.1 and localhost and for its clients.

    They are valid for a year. Raises FileNotFoundError if openssl is not installed, and subprocess.CalledProcessError
    if it fails.
    """
    directory.mkdir(parents=True, exist_ok=True)
    ca, ca_key = directory / "ca.pem", directory / "ca.key"
    cert, key = directory / "cert.pem", directory / "cert.key"
    request, extensions = directory / "request.csr", directory / "extensions"
    extensions.write_text(
        "subjectAltName=DNS:localhost,IP:127.0.0.1\n"
        "keyUsage=digitalSignature,keyEncipherment\n"
        "extendedKeyUsage=serverAuth,clientAuth\n"
    )
    new_key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    _openssl(
        *("req", "-x509", *new_key, "-keyout", str(ca_key), "-out", str(ca), "-days", "365"),
        *("-subj", "/CN=etcdmeta test authority"),
    )
    _openssl("req", *new_key, "-keyout", str(key), "-out", str(request), "-subj", f"/CN={common_name}")
    _openssl(
        *("x509", "-req", "-in", str(request), "-CA", str(ca), "-CAkey", str(ca_key), "-CAcreateserial"),
        *("-out", str(cert), "-days", "365", "-extfile", str(extensions)),
    )
    return TlsFiles(ca=ca, cert=cert, key=key)


def _openssl(*arguments: str) -> None:
    subprocess.run(["openssl", *arguments], check=True, capture_output=True, timeout=_OPENSSL_TIMEOUT_SECONDS)
