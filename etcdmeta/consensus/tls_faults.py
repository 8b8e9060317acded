"""`TlsFault`: why TLS has failed. It comes from OpenSSL's codes, and is the same for etcd, agents and nodes."""

from __future__ import annotations

import ssl
from enum import Enum, auto
from typing import NamedTuple

# These are from OpenSSL's x509_vfy.h.
_NOT_YET_VALID, _EXPIRED, _HOSTNAME_MISMATCH, _IP_ADDRESS_MISMATCH = 9, 10, 62, 64

_NOT_A_RECORD = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "UNKNOWN_PROTOCOL")
"""OpenSSL's reasons for an answer that is not TLS."""
_ALERTS_ABOUT_CERTIFICATE = ("CERTIFICATE", "UNKNOWN_CA")


class TlsFault(Enum):
    """What a client has found."""

    WRONG_NAME = auto()
    """The server's certificate does not have the host that the client has asked for."""
    OUT_OF_DATE = auto()
    """The server's certificate, or its authority's, has expired or is not valid yet."""
    NOT_TRUSTED = auto()
    """The server's certificate is refused for another reason. Most often its authority is unknown."""
    CLIENT_REFUSED = auto()
    """The server misses the client's certificate, or does not accept it."""
    CLOSED_AFTER_HANDSHAKE = auto()
    """With TLS 1.3, a server may refuse a client in this way. But so does a proxy whose server is down."""
    UNUSABLE_FILES = auto()
    KEY_TYPE = auto()
    """Only gRPC fails. The detail names the certificate and its key."""
    NO_TLS = auto()
    TLS_REQUIRED = auto()
    OTHER = auto()


class TlsFinding(NamedTuple):
    """``detail`` is a few words for people, and may be empty."""

    fault: TlsFault
    detail: str = ""


def classify_tls_error(error: BaseException | None) -> TlsFinding | None:
    """Returns None if the error is not one of TLS, or only says that the connection has ended."""
    if not isinstance(error, ssl.SSLError) or isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return None
    if isinstance(error, ssl.SSLCertVerificationError):
        code, detail = getattr(error, "verify_code", None), getattr(error, "verify_message", "").rstrip(".")
        if code in (_HOSTNAME_MISMATCH, _IP_ADDRESS_MISMATCH):
            return TlsFinding(TlsFault.WRONG_NAME, detail)
        if code in (_NOT_YET_VALID, _EXPIRED):
            return TlsFinding(TlsFault.OUT_OF_DATE, detail)
        return TlsFinding(TlsFault.NOT_TRUSTED, detail)
    reason = getattr(error, "reason", None) or ""
    if reason == "UNEXPECTED_EOF_WHILE_READING":
        return None
    if reason in _NOT_A_RECORD:
        return TlsFinding(TlsFault.NO_TLS)
    _, is_alert, alert = reason.partition("_ALERT_")
    if is_alert and any(word in alert for word in _ALERTS_ABOUT_CERTIFICATE):
        return TlsFinding(TlsFault.CLIENT_REFUSED, describe_tls_error(error))
    return TlsFinding(TlsFault.OTHER, describe_tls_error(error))


def describe_tls_error(error: ssl.SSLError) -> str:
    """OpenSSL's reason in plain words, such as ``certificate has expired``."""
    if message := getattr(error, "verify_message", ""):
        return message.rstrip(".")
    reason: str = getattr(error, "reason", None) or "invalid data"
    return reason.rpartition("_ALERT_")[2].replace("_", " ").lower()
