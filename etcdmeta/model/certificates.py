"""Reads when, and for which hosts, X.509 certificates are valid. `ssl` tells that only of peers and authorities."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from etcdmeta.model.durations import SECOND

_SEQUENCE, _UTC_TIME, _DNS_NAME, _EXTENSIONS = 0x30, 0x17, 0x82, 0xA3
_ALTERNATIVE_NAMES = bytes.fromhex("551d11")  # the id 2.5.29.17
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)-")


class Validity(NamedTuple):
    """In nanoseconds since 1970."""

    not_before: int
    not_after: int


def read_validities(pem: bytes) -> list[Validity]:
    """One for each certificate of a PEM file, in its order. Damaged ones are left out."""
    found = []
    for text in _CERTIFICATE.findall(pem):
        with suppress(ValueError, IndexError):
            content = base64.b64decode(text)
            for position in (0, 0, 2):  # the certificate, its signed part, and there after algorithm and issuer
                content = [value for tag, value in _split_der(content) if tag == _SEQUENCE][position]
            not_before, not_after = (_parse_time(*element) for element in _split_der(content))
            found.append(Validity(not_before, not_after))
    return found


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
