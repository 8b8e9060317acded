"""TLS of the agent's service: loads the certificate files and reloads them when they change.

gRPC asks for new certificates before each handshake. The files are read only if the modification time or size of one of
them has changed. If the new files cannot be used, the agent keeps the old certificates and logs a warning, once per
change. Existing connections are not affected.
"""

from __future__ import annotations

import logging
import ssl
import stat
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from etcdmeta.agent.certificate_expiry import find_expiries, read_file
from etcdmeta.consensus.channels import file_stamps
from etcdmeta.consensus.tls_files import load_authority, load_certificate
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError
from etcdmeta.model.certificates import read_host_names
from etcdmeta.quoting import quote_path
from etcdmeta.reading import read_pem
from etcdmeta.store.file_modes import KUBERNETES_REMEDY

log = logging.getLogger("etcdmeta.agent")


@dataclass(frozen=True, slots=True)
class ServerTls:
    """PEM files for the TLS of an agent's service."""

    cert: Path
    """Certificate, followed by the chain."""
    key: Path
    client_ca: Path | None = None
    """Authority that signs clients' certificates. With it, every client must have a certificate. Without it, clients do
    not show any."""

    @classmethod
    def from_settings(cls, cert: str | None, key: str | None, client_ca: str | None) -> ServerTls | None:
        """Returns None if no file is configured. Raises `ConfigurationInvalid` if a required one is missing."""
        if cert is None and key is None and client_ca is None:
            return None
        if cert is None or key is None:
            raise ConfigurationInvalid(
                "incomplete TLS configuration of the agent",
                value=cert or key or client_ca,
                rule="TLS requires a certificate and its key, also with --tls-client-ca",
                remedy="use both --tls-cert and --tls-key",
            )
        return cls(Path(cert), Path(key), None if client_ca is None else Path(client_ca))


class MutualTls(NamedTuple):
    """Both ends of a connection on which each side shows the agent's certificate, and trusts its client authority."""

    server: ssl.SSLContext
    client: ssl.SSLContext


class ServerCertificates:
    """The certificates of an agent's service, reloaded when the files change. Thread-safe."""

    def __init__(self, tls: ServerTls) -> None:
        """Raises `ConfigurationInvalid` if the files cannot be used."""
        self.tls = tls
        self._lock = threading.Lock()
        self._stamps = file_stamps(tls.cert, tls.key, tls.client_ca)
        self._own: set[bytes] = set()
        self.host_names = frozenset[str]()
        """The DNS names of the current certificate, in lower case. They can have wildcards."""
        self._current = self._load()

    def is_own(self, certificate: bytes) -> bool:
        """Whether a certificate is the agent's. Earlier ones count, because clients may still use them."""
        return _first_certificate(certificate) in self._own

    def credentials(self) -> Any:
        """Creates gRPC credentials for one port. Each port needs its own, because they remember what gRPC has got."""
        initial = provided = self._current

        def fetch_changed() -> Any:
            nonlocal provided
            self.reload(only_changed=True)
            if provided is self._current:
                return None  # tells gRPC that nothing has changed
            provided = self._current
            return provided

        return grpc.dynamic_ssl_server_credentials(
            initial, fetch_changed, require_client_authentication=self.tls.client_ca is not None
        )

    def https_context(self) -> ssl.SSLContext:
        """The current certificate for the HTTP port. Its clients show none: InfluxDB's clients use passwords."""
        self.reload(only_changed=True)
        return self._context

    def mutual_tls(self) -> MutualTls:
        """The current certificate for the connections between database nodes."""
        self.reload(only_changed=True)
        return self._mutual_tls

    def expiries(self) -> tuple[float | None, float | None]:
        """See `find_expiries`. They are those of the next handshake, also if the files have become unusable."""
        self.reload(only_changed=True)
        return self._expiries

    def reload(self, *, only_changed: bool = False) -> bool:
        """Reads the files, even if they have not changed. Returns False if they cannot be used."""
        with self._lock:
            # From before the files are read, so that a change during the read is noticed later.
            stamps = file_stamps(self.tls.cert, self.tls.key, self.tls.client_ca)
            if only_changed and stamps == self._stamps:
                return True
            self._stamps = stamps
            try:
                self._current = self._load()
            except EtcdMetaError as error:
                log.warning("cannot use the new certificate files, keeping the old certificates: %s", error)
                return False
            log.info("reloaded the certificate %s", self.tls.cert)
            return True

    def _load(self) -> Any:
        https, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.verify_mode = ssl.CERT_REQUIRED
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        loaded = _load_certificates(self.tls, (https, server, client))
        self._context, self._mutual_tls = https, MutualTls(server, client)
        chain = read_pem(self.tls.cert)
        self._own.add(_first_certificate(chain))
        self.host_names = read_host_names(chain)
        self._expiries = find_expiries(chain, read_file(self.tls.client_ca))
        return loaded


def _first_certificate(pem: bytes) -> bytes:
    """Returns the first certificate in a PEM file as base64 without white space."""
    return b"".join(pem.partition(b"-----BEGIN CERTIFICATE-----")[2].partition(b"-----END")[0].split())


def _load_certificates(tls: ServerTls, contexts: Sequence[ssl.SSLContext]) -> Any:
    """Loads the files into the contexts, and returns them as gRPC's configuration object.

    Loads them with OpenSSL first, because gRPC does not report what is wrong with a file.
    """
    what = f"the certificate {tls.cert} with the key {tls.key}"
    pair = authority = None
    try:
        mode = tls.key.stat().st_mode
        for context in contexts:
            pair = load_certificate(context, tls.cert, tls.key)
        if tls.client_ca is not None:
            what = f"the client authority {tls.client_ca}"
            for context in contexts:
                authority = load_authority(context, tls.client_ca)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise ConfigurationInvalid(
            f"cannot use {what}: {reason}",
            value=what,
            rule="--tls-cert, --tls-key and --tls-client-ca are readable PEM files, and the key "
            "belongs to the certificate",
        ) from error
    if mode & (stat.S_IROTH | stat.S_IWOTH):
        raise ConfigurationInvalid(
            f"all users of this machine can read or write the key {tls.key}",
            value=f"{stat.S_IMODE(mode):04o}",
            rule="only the agent's user and group may have access to a private key",
            remedy=f"chmod 600 {quote_path(tls.key)}; {KUBERNETES_REMEDY}",
        )
    return grpc.ssl_server_certificate_configuration([pair], authority)
