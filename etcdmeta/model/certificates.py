"""Reads the validity, hosts, issuer and key type of X.509 certificates, which `ssl` does not tell of a file."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.model.times import MAX_TIME

_EXPIRY_NOTICE = 21 * DAY
_SEQUENCE, _OBJECT_ID, _UTC_TIME, _DNS_NAME, _EXTENSIONS = 0x30, 0x06, 0x17, 0x82, 0xA3
_ALTERNATIVE_NAMES = bytes.fromhex("551d11")  # the id 2.5.29.17
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)-")
_KEY_TYPES = {  # by the id of the curve, or else of the algorithm
    "2a864886f70d010101": "RSA",
    "2a864886f70d01010a": "RSA-PSS",
    "2a8648ce3d030107": "P-256",
    "2b81040021": "P-224",
    "2b81040022": "P-384",
    "2b81040023": "P-521",
    "2b8104000a": "secp256k1",
    "2b6570": "Ed25519",
    "2b6571": "Ed448",
}
_USABLE_KEYS = frozenset({"RSA", "P-256", "P-384"})
_USABLE_KEYS_OF_AUTHORITIES = _USABLE_KEYS | {"P-224", "P-521", "Ed25519"}
KEY_RULE = "gRPC works only with keys of the types RSA, P-256 and P-384; a CA may also have P-521 or Ed25519"
NEW_KEY = "with a new key, such as that of `openssl req -newkey rsa:3072`"


class Validity(NamedTuple):
    """In nanoseconds since 1970."""

    not_before: int
    not_after: int


class FirstEnd(NamedTuple):
    """When the first of some certificates expires, and the setting that names its file. 0 if there is none."""

    time: int = 0
    setting: str = ""

    def is_near(self, now: int) -> bool:
        """Whether the certificate must be renewed: it has expired, or will within three weeks."""
        return 0 < self.time < now + _EXPIRY_NOTICE


class Signing(NamedTuple):
    """The distinguished names of a certificate and of its authority, as they are encoded. Only compare them."""

    subject: bytes
    issuer: bytes


def list_certificates(pem: bytes) -> list[bytes]:
    """Returns the certificates of a PEM file as DER. Raises ValueError."""
    return [base64.b64decode(text) for text in _CERTIFICATE.findall(pem)]


def read_signing(der: bytes) -> Signing:
    """Reads the names in a certificate. Raises ValueError or IndexError if it is damaged."""
    _algorithm, issuer, _validity, subject, *_ = _list_signed_parts(der)
    return Signing(subject, issuer)


def read_validities(pem: bytes) -> list[Validity]:
    """One for each certificate of a PEM file, in its order. Damaged ones are left out."""
    found = []
    for text in _CERTIFICATE.findall(pem):
        with suppress(ValueError, IndexError):
            _algorithm, _issuer, validity, *_ = _list_signed_parts(base64.b64decode(text))
            not_before, not_after = (_parse_time(*element) for element in _split_der(validity))
            found.append(Validity(not_before, not_after))
    return found


def find_ends(chains: Mapping[str, bytes], authorities: Mapping[str, bytes]) -> dict[str, int]:
    """When PEM files expire, by their settings. One without a certificate is left out.

    A chain ends with its first link. A file of authorities often holds retired ones, so it ends with its last.
    """
    return {
        setting: choose(validity.not_after for validity in validities)
        for files, choose in ((chains, min), (authorities, max))
        for setting, pem in files.items()
        if (validities := read_validities(pem))
    }


def find_first_end(ends: Mapping[str, int]) -> FirstEnd:
    """The earliest of `find_ends`. It fits a record, although a certificate without an end has the year 9999."""
    return min((FirstEnd(min(max(end, 1), MAX_TIME), setting) for setting, end in ends.items()), default=FirstEnd())


def read_host_names(pem: bytes) -> frozenset[str]:
    """The alternative DNS names of the first certificate of a PEM file, in lower case. Empty if it is damaged."""
    with suppress(ValueError, LookupError):
        content = base64.b64decode(_CERTIFICATE.findall(pem)[0])
        for tag in (_SEQUENCE, _SEQUENCE, _EXTENSIONS, _SEQUENCE):  # the certificate, its signed part, the extensions
            content = [value for found, value in _split_der(content) if found == tag][0]  # noqa: RUF015 - for the error
        for _, extension in _split_der(content):
            kind, *_, value = (part for _, part in _split_der(extension))
            if kind == _ALTERNATIVE_NAMES:
                names = _split_der(dict(_split_der(value))[_SEQUENCE])
                return frozenset(name.decode().lower() for found, name in names if found == _DNS_NAME)
    return frozenset()


def describe_unusable_key(pem: bytes, *, is_authority: bool = False) -> str:
    """``has a key of type P-521`` if the first certificate breaks `KEY_RULE`, or each of a file of authorities.

    Otherwise empty, also for a damaged file.
    """
    with suppress(ValueError, IndexError):
        types = [_read_key_type(der) for der in list_certificates(pem)[: None if is_authority else 1]]
        if (_USABLE_KEYS_OF_AUTHORITIES if is_authority else _USABLE_KEYS).isdisjoint(types):
            return f"has a key of type {types[0]}" if types[0] else "has a key of an unusual type"
    return ""


def _read_key_type(der: bytes) -> str:
    _algorithm, _issuer, _validity, _subject, key, *_ = _list_signed_parts(der)
    (_, algorithm), *_ = _split_der(key)
    ids = [value for tag, value in _split_der(algorithm) if tag == _OBJECT_ID]
    return _KEY_TYPES.get(ids[-1].hex(), "")


def _list_signed_parts(der: bytes) -> list[bytes]:
    parts = [der]
    for _ in ("the certificate", "its signed part", "the parts of that"):
        parts = [value for tag, value in _split_der(parts[0]) if tag == _SEQUENCE]
    return parts


def _split_der(data: bytes) -> Iterator[tuple[int, bytes]]:
    while data:
        start = 2 + max(0, data[1] - 0x80)
        end = start + (int.from_bytes(data[2:start]) if start > 2 else data[1])
        yield data[0], data[start:end]
        data = data[end:]


def _parse_time(tag: int, text: bytes) -> int:
    if tag == _UTC_TIME:
        text = (b"20" if text < b"50" else b"19") + text
    return int(datetime.strptime(text.decode(), "%Y%m%d%H%M%S%z").timestamp()) * SECOND
