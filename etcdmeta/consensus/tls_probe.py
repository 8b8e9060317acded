"""`TlsProbes`: finds out whether TLS is why gRPC cannot connect, by a handshake of its own.

gRPC reports the cause only as text, which differs between its versions and is often missing.
"""

from __future__ import annotations

import os
import socket
import ssl
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from etcdmeta.consensus.channels import CHECK_CLOCK, VALIDITY_RULE, ClientTls, Endpoint
from etcdmeta.consensus.tls_faults import TlsFault, TlsFinding, classify_tls_error, describe_tls_error
from etcdmeta.consensus.tls_files import load_authority, load_certificate
from etcdmeta.errors import Unavailable
from etcdmeta.model.certificates import KEY_RULE, NEW_KEY, describe_unusable_key
from etcdmeta.model.names import list_some
from etcdmeta.reading import read_pem
from etcdmeta.threads import Threads

if TYPE_CHECKING:
    from collections.abc import Iterator

_WAIT_SECONDS = 1.0
"""A probe delays the errors of a server by at most this time. A slower one still explains the later errors."""
_SOCKET_TIMEOUT_SECONDS = 2.0
_REUSE_SECONDS = 3.0
"""Calls fail at once while gRPC has no connection, so there can be thousands in a second."""
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""With empty settings. Every gRPC server answers it (RFC 9113, 3.4)."""
_SCHEME_RULE = "https://, agents:// and --cacert require TLS; http:// and agent:// do without"


class _Probe(NamedTuple):
    began_at: float
    tls_stamp: tuple[tuple[int, int], ...]
    result: Future[TlsFinding | None]


class TlsProbes:
    """Keeps the latest probe of each server. Thread-safe. ``server``: what should be running at the addresses."""

    def __init__(self, tls: ClientTls, server: str) -> None:
        self._tls = tls
        self._server = server
        self._lock = threading.Lock()
        self._latest: dict[Endpoint, _Probe] = {}
        self._threads = Threads("tls-probe")  # The look-up of a name has no timeout.

    def close(self) -> None:
        self._threads.close()

    def find_error(self, address: Endpoint, endpoint: str, deadline: float) -> Unavailable | None:
        """Returns None if TLS is not the cause, or if that is not known in time. ``endpoint`` is for the message."""
        finding = None
        with suppress(RuntimeError, TimeoutError):  # The first one says that no thread can start.
            probe = self._find_or_start(address)
            finding = probe.result.result(max(0.0, min(deadline, probe.began_at + _WAIT_SECONDS) - time.monotonic()))
        if finding is None:
            return None
        error = self._make_error(finding, address, endpoint)
        if finding.fault in (TlsFault.NO_TLS, TlsFault.TLS_REQUIRED):
            return error
        # An expired CA looks like an expired server, and a server does not always say why it refuses a client.
        return self._tls.find_invalid_certificate(endpoint) or error

    def _find_or_start(self, address: Endpoint) -> _Probe:
        now, tls_stamp = time.monotonic(), self._tls.stamp()
        with self._lock:
            probe = self._latest.get(address)
            if probe is not None:
                is_current = now < probe.began_at + _REUSE_SECONDS and probe.tls_stamp == tls_stamp
                if is_current or not probe.result.done():
                    return probe
            probe = self._latest[address] = _Probe(now, tls_stamp, self._threads.submit(_probe, address, self._tls))
            return probe

    def _make_error(self, finding: TlsFinding, address: Endpoint, endpoint: str) -> Unavailable:
        server, tls, detail = self._server, self._tls, finding.detail
        who = f"the {server} at {endpoint}"
        rule: str | None = None
        match finding.fault:
            case TlsFault.WRONG_NAME:
                text = f"the certificate of {who} is not valid for {address.host}"
                text += f", but only for {detail}" if detail else ""
                rule = "a server's certificate must contain the host of the endpoint"
                remedy = f"use a host that the certificate contains, or give that {server} one for {address.host}"
            case TlsFault.OUT_OF_DATE:
                text = f"the certificate of {who} is not valid: {detail}"
                rule, remedy = VALIDITY_RULE, f"renew the certificate of that {server}, {CHECK_CLOCK}"
            case TlsFault.NOT_TRUSTED:
                text = f"the certificate of {who} is not valid: {detail}"
                rule = "it must be a certificate for servers, signed by a trusted CA"
                trusted = f"those in {tls.ca}" if tls.ca else "those that the system trusts"
                remedy = f"give the certificate of its CA with --cacert; the trusted ones are now {trusted}"
            case TlsFault.CLIENT_REFUSED if tls.cert is None:
                text = f"{who} requires a client certificate ({detail})"
                rule = f"an {server} with a CA for its clients accepts only those with a certificate"
                remedy = "give --cert and --key"
            case TlsFault.CLIENT_REFUSED:
                text = f"{who} refuses the client certificate {tls.cert} ({detail})"
                rule = f"it must be a certificate for clients, signed by the CA that the {server} trusts for them"
                remedy = f"give --cert and --key with a client certificate of the CA that the {server} trusts"
            case TlsFault.CLOSED_AFTER_HANDSHAKE:
                refusal = f"refuses the client certificate {tls.cert}" if tls.cert else "requires a client certificate"
                text = f"{who} hangs up after the TLS handshake: it {refusal}, or is a proxy without its server"
                rule = "with TLS 1.3, a server checks the client's certificate only after the handshake"
                remedy = f"give --cert and --key with a client certificate that the {server} trusts, or check the proxy"
            case TlsFault.UNUSABLE_FILES:
                text = f"cannot connect to {who}: {detail}"
                rule = "--cacert, --cert and --key are PEM files"
                remedy = "correct these files, so that the key belongs to the certificate and is not encrypted"
            case TlsFault.KEY_TYPE:
                text = f"cannot connect to {who}: {detail}"
                rule, remedy = KEY_RULE, f"create that certificate again {NEW_KEY}"
            case TlsFault.NO_TLS:
                text, rule = f"{who} does not speak TLS", _SCHEME_RULE
                remedy = f"use http:// or agent:// if the {server} listens without TLS"
            case TlsFault.TLS_REQUIRED:
                text, rule = f"{who} requires TLS", _SCHEME_RULE
                remedy = "use https:// or agents://, with --cacert, and perhaps --cert and --key"
            case _:
                text = f"the TLS handshake with {who} failed: {detail}"
                remedy = f"check --cert and --key, and read the log of that {server}"
        return Unavailable(text, value=endpoint, rule=rule, remedy=remedy)


@contextmanager
def connect_for_http(address: Endpoint, tls: ClientTls) -> Iterator[socket.socket]:
    """A connection for HTTP/1.1, with the TLS that gRPC would use. Raises OSError, ValueError."""
    if not address.tls:
        with _connect(address) as plain:
            yield plain
        return
    context = _make_context()
    context.set_alpn_protocols(["http/1.1"])
    _trust(context, tls.ca)
    if tls.cert is not None and tls.key is not None:
        load_certificate(context, Path(tls.cert), Path(tls.key))
    with _shake_hands(address, context) as connection:
        yield connection


# --- One probe


def _probe(address: Endpoint, tls: ClientTls) -> TlsFinding | None:
    if not address.tls:
        return TlsFinding(TlsFault.TLS_REQUIRED) if _speaks_tls(address) else None
    context = _make_context()
    what = f"the CA certificate {tls.ca}"
    try:
        _trust(context, tls.ca)
        if tls.cert is not None and tls.key is not None:
            what = f"the client certificate {tls.cert} with the key {tls.key}"
            load_certificate(context, Path(tls.cert), Path(tls.key))
    except (OSError, ValueError) as error:
        if not _accepts_connections(address):  # gRPC may have accepted the files, because its rules are less strict.
            return None
        why = describe_tls_error(error) if isinstance(error, ssl.SSLError) else getattr(error, "strerror", error)
        return TlsFinding(TlsFault.UNUSABLE_FILES, f"{what} cannot be used ({why})")
    try:
        with _shake_hands(address, context) as connection:
            return _find_unusable_key(connection, tls) or _find_late_refusal(connection)
    except TimeoutError:
        return None
    except (OSError, ValueError) as error:  # The second one is for a name such as a..b.
        finding = classify_tls_error(error)
    if finding is None:  # etcd without TLS just closes the connection.
        return TlsFinding(TlsFault.NO_TLS) if _answers_without_tls(address) else None
    if finding.fault is TlsFault.WRONG_NAME:
        return finding._replace(detail=_read_names(address, context))
    return finding


def _make_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # gRPC also trusts an intermediate authority.
    context.set_alpn_protocols(["h2"])
    return context


def _trust(context: ssl.SSLContext, ca: str | None) -> None:
    if path := ca or os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        load_authority(context, Path(path))
    else:
        context.load_default_certs()


@contextmanager
def _shake_hands(address: Endpoint, context: ssl.SSLContext) -> Iterator[ssl.SSLSocket]:
    name = address.host.partition("%")[0].rstrip(".")  # A certificate has neither an interface nor a final dot.
    with _connect(address) as plain, context.wrap_socket(plain, server_hostname=name) as connection:
        yield connection


def _connect(address: Endpoint) -> socket.socket:
    return socket.create_connection((address.host, address.port), _SOCKET_TIMEOUT_SECONDS)


def _find_unusable_key(connection: ssl.SSLSocket, tls: ClientTls) -> TlsFinding | None:
    """OpenSSL knows more types of keys than gRPC. Raises OSError.

    The client's files are not refused at the start, because a server need not ask for its certificate.
    """
    of_server = ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"").encode()
    for name, fault in (
        ("the certificate of the server", describe_unusable_key(of_server)),
        (f"the CA certificate {tls.ca}", tls.ca and describe_unusable_key(read_pem(tls.ca), is_authority=True)),
        (f"the client certificate {tls.cert}", tls.cert and describe_unusable_key(read_pem(tls.cert))),
    ):
        if fault:
            return TlsFinding(TlsFault.KEY_TYPE, f"{name} {fault}")
    return None


def _find_late_refusal(connection: ssl.SSLSocket) -> TlsFinding | None:
    """With TLS 1.3, the client's handshake ends before the server has looked at its certificate.

    etcd then sends an alert, and an agent may just close the connection. Raises TimeoutError.
    """
    with suppress(OSError):  # An alert may be waiting although the connection is closed.
        connection.sendall(_HTTP2_PREFACE)
    try:
        if connection.recv(1):
            return None
    except (ssl.SSLError, ConnectionError) as error:
        if (finding := classify_tls_error(error)) is not None:
            return finding._replace(fault=TlsFault.CLIENT_REFUSED)
    if connection.version() == "TLSv1.2":
        return None
    return TlsFinding(TlsFault.CLOSED_AFTER_HANDSHAKE)


def _read_names(address: Endpoint, context: ssl.SSLContext) -> str:
    """The hosts in the server's certificate. Empty if they cannot be read."""
    context.check_hostname = False
    with suppress(OSError), _shake_hands(address, context) as connection:
        names = (connection.getpeercert() or {}).get("subjectAltName", ())
        return list_some([str(name[1]).strip() for name in names if name[0] in ("DNS", "IP Address")])
    return ""


def _accepts_connections(address: Endpoint) -> bool:
    with suppress(OSError, ValueError), _connect(address):
        return True
    return False


def _speaks_tls(address: Endpoint) -> bool:
    """The context trusts nobody, so the handshake ends with the server's certificate."""
    try:
        with _shake_hands(address, _make_context()):
            return True
    except (OSError, ValueError) as error:
        return isinstance(error, ssl.SSLCertVerificationError)


def _answers_without_tls(address: Endpoint) -> bool:
    with suppress(OSError, ValueError), _connect(address) as connection:
        connection.sendall(_HTTP2_PREFACE)
        return connection.recv(1) == b"\0"  # This begins the length of a frame, and no record of TLS.
    return False
