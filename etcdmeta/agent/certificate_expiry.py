"""When an agent's certificates expire, for the metrics."""

from __future__ import annotations

from pathlib import Path

from etcdmeta.model.certificates import read_validities
from etcdmeta.reading import read_pem


def find_expiries(chain: bytes, authorities: bytes) -> tuple[float | None, float | None]:
    """When two PEM files expire, in seconds since 1970; None for one without a certificate.

    A chain ends with its first link. A file of authorities often holds retired ones, so it ends with its last.
    """
    return (
        min((validity.not_after / 1e9 for validity in read_validities(chain)), default=None),
        max((validity.not_after / 1e9 for validity in read_validities(authorities)), default=None),
    )


def read_file(path: str | Path | None) -> bytes:
    """Empty if it cannot be read. The connection that uses the file reports that."""
    try:
        return read_pem(path) if path else b""
    except OSError:
        return b""
