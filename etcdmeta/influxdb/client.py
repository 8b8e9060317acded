"""Fetches the metadata of a running InfluxDB 1.x server, over the protocol of InfluxDB's own ``backup`` command.

The client opens a TCP connection to the server's backup port and sends::

    03                  the port serves several protocols; 3 is the one for backups
    01 {"Type": 1}      the client requests the metadata

The server answers with a legacy backup, as `etcdmeta.influxdb.sources` describes it, and closes the connection.

Early 1.x versions expect the JSON without the byte 01. A server that does not understand a request closes the
connection without an answer. Therefore the client repeats the request in the early form if it gets no answer to the
first.
"""

from __future__ import annotations

import socket
import time
from typing import Final

from etcdmeta.errors import Unavailable
from etcdmeta.influxdb.sources import LEGACY_MAGIC, SourceUnreadable
from etcdmeta.model.names import check_node_address
from etcdmeta.reading import MAX_INFLUXDB_BYTES

DEFAULT_PORT: Final = 8088
MAX_BYTES: Final = MAX_INFLUXDB_BYTES
"""Size of the answer. A million groups with three owners each are about 50 MB."""

_REQUEST: Final = b'\x03\x01{"Type":1}\n'
_REQUEST_WITHOUT_TYPE_BYTE: Final = b'\x03{"Type":1}\n'


def fetch_metastore_backup(address: str, *, timeout: float) -> bytes:
    """Returns the server's metadata as a legacy backup, for `etcdmeta.influxdb.detect_source`.

    ``address`` is ``host``, ``host:port`` or ``[IPv6]:port``. ``timeout`` limits the whole call, in seconds.

    Raises `InvalidAddress`; `Unavailable` if the server cannot be reached or does not send everything in time;
    `SourceUnreadable` if it is not an InfluxDB 1.x server.
    """
    address = add_default_port(address)
    deadline = time.monotonic() + timeout
    host, _, port = address.rpartition(":")
    answer = b""
    for request in (_REQUEST, _REQUEST_WITHOUT_TYPE_BYTE):
        try:
            with socket.create_connection((host.strip("[]"), int(port)), _remaining_seconds(deadline)) as connection:
                answer = _ask(connection, request, deadline)
        except TimeoutError:
            raise _unavailable_error(f"{address} did not answer within {timeout:g} s") from None
        except OSError as error:
            raise _unavailable_error(f"cannot connect to {address}: {error.strerror or error}") from error
        if answer:
            break
    if answer.startswith(LEGACY_MAGIC) and len(answer) <= MAX_BYTES:
        return answer
    what = "answers with HTTP" if answer.startswith(b"HTTP/") else "does not answer with a backup of metadata"
    raise SourceUnreadable(
        f"{address} {what}",
        rule="a server of InfluxDB 1.x answers with its metadata",
        remedy=f"give the bind-address for backups (port {DEFAULT_PORT} by default), not the one for HTTP (port 8086)",
    )


def _ask(connection: socket.socket, request: bytes, deadline: float) -> bytes:
    """Sends a request, and returns everything that the server sends before it closes the connection."""
    answer = bytearray()
    try:
        connection.sendall(request)
        while len(answer) <= MAX_BYTES and answer[:8] == LEGACY_MAGIC[: len(answer)]:
            connection.settimeout(_remaining_seconds(deadline))
            chunk = connection.recv(1 << 18)
            if not chunk:
                break
            answer += chunk
    except ConnectionError:  # a server that did not read the whole request resets the connection
        pass
    return bytes(answer)


def add_default_port(address: str) -> str:
    """Returns the part of an URL after ``influxdb://`` as ``host:port``, with port 8088 if it has none.

    Raises `InvalidAddress`.
    """
    address = address.removesuffix("/")
    has_port = ":" in address and not address.endswith("]")
    return check_node_address(address if has_port else f"{address}:{DEFAULT_PORT}")


def _remaining_seconds(deadline: float) -> float:
    """Raises `TimeoutError` if the deadline has passed."""
    remaining = deadline - time.monotonic()
    if remaining <= 0:
        raise TimeoutError
    return remaining


def _unavailable_error(message: str) -> Unavailable:
    return Unavailable(
        f"cannot fetch InfluxDB's metadata: {message}",
        rule="the server must answer at its bind-address for backups",
        remedy=f"check that influxd runs there and accepts connections from this host (its default address is "
        f"127.0.0.1:{DEFAULT_PORT}), or import its meta.db or a backup",
    )
