"""Loads PEM files into a context of `ssl`, in any encoding that `read_pem` knows."""

from __future__ import annotations

import os
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from etcdmeta.reading import read_pem


def load_certificate(context: ssl.SSLContext, cert: Path, key: Path) -> tuple[bytes, bytes]:
    """Returns the key and the certificate. Raises OSError, and ValueError for an encrypted key."""
    key_pem, cert_pem = read_pem(key), read_pem(cert)
    with _plain_file(key, key_pem) as plain_key, _plain_file(cert, cert_pem) as plain_cert:
        context.load_cert_chain(plain_cert, plain_key, password=_refuse_encrypted_key)
    return key_pem, cert_pem


def load_authority(context: ssl.SSLContext, ca: Path) -> bytes:
    """Returns its certificates. Raises OSError."""
    pem = read_pem(ca)
    with _plain_file(ca, pem) as plain:
        context.load_verify_locations(cafile=plain)
    return pem


@contextmanager
def _plain_file(path: Path, pem: bytes) -> Iterator[Path]:
    """A file with ``pem``, the decoded content of ``path``: `ssl` loads keys only from files, and decodes nothing.

    A copy has no name in any directory, and on Linux it is only in memory.
    """
    with path.open("rb") as original:
        is_plain = original.read(len(pem) + 1) == pem
    if is_plain:
        yield path
        return
    with open(os.memfd_create("pem"), "w+b") if hasattr(os, "memfd_create") else tempfile.TemporaryFile() as copy:
        copy.write(pem)
        copy.flush()
        copy.seek(0)
        yield Path(f"/dev/fd/{copy.fileno()}")


def _refuse_encrypted_key() -> NoReturn:
    raise ValueError("the key is encrypted, and etcdmeta cannot ask for a password")
