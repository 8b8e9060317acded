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
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from etcdmeta.consensus.channels import file_stamps
from etcdmeta.consensus.tls_files import load_authority, load_certificate
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError
from etcdmeta.model.certificates import (
    KEY_RULE,
    NEW_KEY,
    Signing,
    describe_unusable_key,
    find_ends,
    list_certificates,
    read_host_names,
    read_signing,
)
from etcdmeta.quoting import quote_path
from etcdmeta.store.file_modes import KUBERNETES_REMEDY

log = logging.getLogger("etcdmeta.agent")


@dataclass(frozen=True, slots=True)
class ServerTls:
    """PEM files for the TLS of an agent's service."""

    cert: Path
    """Certificate, followed by the chain."""
    key: Path
    client_ca: Path | None = None
    """The cluster's authority, which signs the certificates of nodes and of clients with a rule. With it, every client
    must have a certificate. Without it, clients do not show any."""
    user_ca: Path | None = None
    """A second authority, whose certificates only name users of the cluster. etcd must not trust it."""

    def __post_init__(self) -> None:
        if self.user_ca is not None and self.client_ca is None:
            raise ConfigurationInvalid(
                "--tls-user-ca has no effect: the ports ask for no certificates",
                value=str(self.user_ca),
                rule="the users' authority is a second one, beside that of the nodes",
                remedy="add --tls-client-ca",
            )

    @classmethod
    def from_settings(
        cls, cert: str | None, key: str | None, client_ca: str | None, user_ca: str | None = None
    ) -> ServerTls | None:
        """Returns None if no file is configured. Raises `ConfigurationInvalid` if a required one is missing."""
        if cert is None and key is None and client_ca is None and user_ca is None:
            return None
        if cert is None or key is None:
            raise ConfigurationInvalid(
                "incomplete TLS configuration of the agent",
                value=cert or key or client_ca or user_ca,
                rule="TLS requires a certificate and its key, also with --tls-client-ca or --tls-user-ca",
                remedy="use both --tls-cert and --tls-key",
            )
        return cls(Path(cert), Path(key), *(None if ca is None else Path(ca) for ca in (client_ca, user_ca)))


class MutualTls(NamedTuple):
    """Both ends of a connection between nodes. Only the server also trusts the users' authority."""

    server: ssl.SSLContext
    client: ssl.SSLContext


class ServerCertificates:
    """The certificates of an agent's service, reloaded when the files change. Thread-safe."""

    def __init__(self, tls: ServerTls) -> None:
        """Raises `ConfigurationInvalid` if the files cannot be used."""
        self.tls = tls
        self._lock = threading.Lock()
        self._stamps = self._read_stamps()
        self._own: set[bytes] = set()
        self._cluster_issuers = frozenset[bytes]()
        self.host_names = frozenset[str]()
        """The DNS names of the current certificate, in lower case. They can have wildcards."""
        self._current = self._load()

    def is_own(self, der: bytes) -> bool:
        """Whether a certificate is the agent's. Earlier ones count, because clients may still use them."""
        return der in self._own

    def is_of_cluster(self, der: bytes) -> bool:
        """Whether a certificate that a handshake has accepted is of the cluster's authority, and not of the users'.

        Neither gRPC nor `ssl` tells which authority has verified it. So this goes by the issuer's name, and takes an
        unknown intermediate authority for the users'.
        """
        return self.tls.user_ca is None or _read_issuer(der) in self._cluster_issuers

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

    def expiries(self) -> dict[str, int]:
        """By setting; see `find_ends`. They are those of the next handshake, even if the files are unusable now."""
        self.reload(only_changed=True)
        return self._expiries

    def reload(self, *, only_changed: bool = False) -> bool:
        """Reads the files, even if they have not changed. Returns False if they cannot be used."""
        with self._lock:
            # From before the files are read, so that a change during the read is noticed later.
            stamps = self._read_stamps()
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

    def _read_stamps(self) -> tuple[tuple[int, int], ...]:
        return file_stamps(self.tls.cert, self.tls.key, self.tls.client_ca, self.tls.user_ca)

    def _load(self) -> Any:
        """Returns gRPC's configuration object. OpenSSL loads the files first, because gRPC does not name a fault."""
        tls = self.tls
        https, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.verify_mode = ssl.CERT_REQUIRED
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        key, chain = _load_own_certificate(tls, (https, server, client))
        of_cluster = _load_authority(tls.client_ca, "client authority", (server, client))
        of_users = _load_authority(tls.user_ca, "users' authority", (server,))
        with _naming_faults(f"the certificate {tls.cert}"):
            own, *_ = list_certificates(chain)
        _check_key_types(tls, chain, of_cluster, of_users)
        issuers = frozenset[bytes]()
        if tls.user_ca is not None:
            issuers = frozenset(signing.subject for signing in _read_signings(tls.client_ca, of_cluster))
            _check_separation(tls, issuers, own, _read_signings(tls.user_ca, of_users))
        self._context, self._mutual_tls, self._cluster_issuers = https, MutualTls(server, client), issuers
        self._own.add(own)
        self.host_names = read_host_names(chain)
        self._expiries = find_ends({"tls-cert": chain}, {"tls-client-ca": of_cluster, "tls-user-ca": of_users})
        authorities = b"\n".join(filter(None, (of_cluster, of_users)))
        return grpc.ssl_server_certificate_configuration([(key, chain)], authorities or None)


@lru_cache(4096)
def _read_issuer(der: bytes) -> bytes:
    return read_signing(der).issuer


def _read_signings(path: Path | None, pem: bytes) -> list[Signing]:
    """Reads the names of the authorities in a file. OpenSSL may have skipped a damaged one, as in a comment."""
    try:
        return [read_signing(der) for der in list_certificates(pem)]
    except (ValueError, IndexError):
        raise ConfigurationInvalid(
            f"cannot use {path}: it has a damaged certificate",
            value=str(path),
            rule="each line BEGIN CERTIFICATE must begin a whole certificate, even in a comment",
            remedy="delete that certificate from the file",
        ) from None


def _check_key_types(tls: ServerTls, chain: bytes, of_cluster: bytes, of_users: bytes) -> None:
    """With such a key, gRPC would open its port, and then fail in each handshake."""
    for path, fault in (
        (tls.cert, describe_unusable_key(chain)),
        (tls.client_ca, describe_unusable_key(of_cluster, is_authority=True)),
        (tls.user_ca, describe_unusable_key(of_users, is_authority=True)),
    ):
        if fault:
            message, remedy = f"the certificate {path} {fault}", f"create it again {NEW_KEY}"
            raise ConfigurationInvalid(message, value=str(path), rule=KEY_RULE, remedy=remedy)


def _check_separation(tls: ServerTls, cluster_issuers: frozenset[bytes], own: bytes, of_users: list[Signing]) -> None:
    """Raises `ConfigurationInvalid` unless `ServerCertificates.is_of_cluster` can tell the two authorities apart."""
    if any(signing.subject in cluster_issuers or signing.issuer in cluster_issuers for signing in of_users):
        raise ConfigurationInvalid(
            f"the users' authority {tls.user_ca} is not separate from {tls.client_ca}",
            value=str(tls.user_ca),
            rule="it must have another name than the cluster's authority, which etcd trusts, and not be signed by that",
            remedy="create an authority of its own, as `etcdmeta help production` shows",
        )
    if _read_issuer(own) not in cluster_issuers:
        raise ConfigurationInvalid(
            f"the issuer of the certificate {tls.cert} is not in {tls.client_ca}",
            value=str(tls.cert),
            rule="with --tls-user-ca, a certificate can be a node's only if its own issuer is in --tls-client-ca",
            remedy="use a certificate of the cluster's authority; add its intermediate authorities to that file",
        )


@contextmanager
def _naming_faults(what: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise ConfigurationInvalid(
            f"cannot use {what}: {reason}",
            value=what,
            rule="the --tls-… options name readable PEM files, and the key belongs to the certificate",
        ) from error


def _load_authority(path: Path | None, name: str, contexts: Sequence[ssl.SSLContext]) -> bytes:
    """Loads the file into the contexts, and returns its content."""
    pem = b""
    if path is not None:
        with _naming_faults(f"the {name} {path}"):
            for context in contexts:
                pem = load_authority(context, path)
    return pem


def _load_own_certificate(tls: ServerTls, contexts: Sequence[ssl.SSLContext]) -> tuple[bytes, bytes]:
    """Loads the files into the contexts, and returns the key and the chain."""
    with _naming_faults(f"the certificate {tls.cert} with the key {tls.key}"):
        mode = tls.key.stat().st_mode
        pair, *_ = [load_certificate(context, tls.cert, tls.key) for context in contexts]
    if mode & (stat.S_IROTH | stat.S_IWOTH):
        raise ConfigurationInvalid(
            f"all users of this machine can read or write the key {tls.key}",
            value=f"{stat.S_IMODE(mode):04o}",
            rule="only the agent's user and group may have access to a private key",
            remedy=f"chmod 600 {quote_path(tls.key)}; {KUBERNETES_REMEDY}",
        )
    return pair
