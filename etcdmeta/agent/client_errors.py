"""Says why a request of aiohttp has failed. It never uses the error's text, whose URL may have a password."""

from __future__ import annotations

import errno
import os
from typing import NamedTuple

from aiohttp import (
    ClientConnectorCertificateError,
    ClientConnectorDNSError,
    ClientConnectorError,
    ClientOSError,
    ServerDisconnectedError,
)

from etcdmeta.consensus.tls_faults import TlsFault, TlsFinding, classify_tls_error

_TRUST_REMEDY = "both ends need certificates that have not expired, of the authority in --tls-client-ca"
_CLIENT_REMEDY = f"read the server's log; {_TRUST_REMEDY}"
_SCHEME_REMEDY = "use TLS on both ends, or on neither"


class ClientFailure(NamedTuple):
    """``cause``: a few words, in which "it" is the server. ``remedy``: None unless TLS can be the cause."""

    cause: str
    remedy: str | None = None


def explain_client_error(error: BaseException, *, uses_tls: bool, has_answer: bool = False) -> ClientFailure:
    """``has_answer``: the head of the response had arrived, so the server has accepted the connection."""
    if not has_answer:
        if (finding := _find_tls_fault(error)) is not None:
            return _explain_tls_fault(finding)
        if _is_hang_up(error):
            return _explain_hang_up(uses_tls=uses_tls)
    if isinstance(error, ClientConnectorDNSError):
        return ClientFailure("the name cannot be resolved")
    if isinstance(error, TimeoutError):
        return ClientFailure("it is silent")
    if isinstance(error, OSError) and classify_tls_error(error) is None and (error.errno or 0) > 0:
        return ClientFailure(os.strerror(error.errno or 0).lower())
    if has_answer or isinstance(error, EOFError):
        return ClientFailure("the answer is cut off")
    return ClientFailure(type(error).__name__)


def _find_tls_fault(error: BaseException) -> TlsFinding | None:
    """aiohttp wraps OpenSSL's error in one of its own, which may be an SSLError without the codes."""
    if isinstance(error, ClientConnectorCertificateError):
        return classify_tls_error(error.certificate_error)
    if isinstance(error, ClientConnectorError):
        return classify_tls_error(error.os_error)
    return classify_tls_error(error.__cause__) or classify_tls_error(error)


def _explain_tls_fault(finding: TlsFinding) -> ClientFailure:
    match finding.fault:
        case TlsFault.WRONG_NAME:
            remedy = "use a host that its certificate contains, or give it a certificate for this host"
            return ClientFailure("its certificate is not valid for this host", remedy)
        case TlsFault.OUT_OF_DATE:
            remedy = "renew its certificate, or correct this machine's clock"
            return ClientFailure(f"its certificate is not accepted: {finding.detail}", remedy)
        case TlsFault.NOT_TRUSTED:
            return ClientFailure(f"its certificate is not accepted: {finding.detail}", _TRUST_REMEDY)
        case TlsFault.CLIENT_REFUSED:
            return ClientFailure(f"it refuses the client certificate: {finding.detail}", _TRUST_REMEDY)
        case TlsFault.NO_TLS:
            return ClientFailure("it does not speak TLS", _SCHEME_REMEDY)
    return ClientFailure(f"the TLS handshake failed: {finding.detail}", _CLIENT_REMEDY)


def _is_hang_up(error: BaseException) -> bool:
    if isinstance(error, ClientConnectorError):
        error = error.os_error
    elif isinstance(error, ClientOSError):  # It has no number if the request's body cannot be written.
        return error.errno in (None, errno.ECONNRESET, errno.EPIPE)
    return isinstance(error, ServerDisconnectedError | ConnectionResetError | BrokenPipeError)


def _explain_hang_up(*, uses_tls: bool) -> ClientFailure:
    """asyncio's servers send no alert when a handshake fails, so a refusal looks like a server that has stopped."""
    if uses_tls:
        return ClientFailure(
            "it hangs up: it has stopped, refuses the client certificate, or is cut off", _CLIENT_REMEDY
        )
    return ClientFailure("it hangs up: it has stopped, requires TLS, or is cut off", "read the server's log")
