"""Reads when X.509 certificates are valid. Python's `ssl` tells that only of peers and of authorities."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from etcdmeta.model.durations import SECOND

_SEQUENCE, _UTC_TIME = 0x30, 0x17


class Validity(NamedTuple):
    """In nanoseconds since 1970."""

    not_before: int
    not_after: int


def read_validities(pem: bytes) -> list[Validity]:
    """One for each certificate of a PEM file, in its order. Damaged ones are left out."""
    found = []
    for text in re.findall(rb"-----BEGIN CERTIFICATE-----([^-]+)-", pem):
        with suppress(ValueError, IndexError):
            content = base64.b64decode(text)
            for position in (0, 0, 2):  # the certificate, its signed part, and there after algorithm and issuer
                content = [value for tag, value in _split_der(content) if tag == _SEQUENCE][position]
            not_before, not_after = (_parse_time(*element) for element in _split_der(content))
            found.append(Validity(not_before, not_after))
    return found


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
