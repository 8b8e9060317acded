"""Just enough gRPC over HTTP/2 to hold watches, and to send reads whose answers nobody needs.

With grpcio, the events of a thousand watches would take more CPU than etcd and all real nodes together.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from typing import Any

from etcdmeta.consensus.etcd.messages import rpc

Metadata = Sequence[tuple[str, str]]

READ_PATHS = {
    "range": "/etcdserverpb.KV/Range",
    "member_list": "/etcdserverpb.Cluster/MemberList",
    "status": "/etcdserverpb.Maintenance/Status",
    "alarm": "/etcdserverpb.Maintenance/Alarm",
}
"""By the names of the methods in `EtcdTransport`."""
_WATCH_PATH = "/etcdserverpb.Watch/Watch"

# The numbers are those of RFC 9113.
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GO_AWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_INITIAL_WINDOW_SIZE = 4
_DEFAULT_WINDOW = 65_535
_LARGEST_WINDOW = 2**31 - 1
"""No run receives that much on one connection, so the window is never renewed."""
_FRAME_HEAD = struct.Struct(">IBI")
"""The length and the type in one number, the flags, and the stream."""
_MESSAGE_HEAD = struct.Struct(">BI")
"""Whether the message is compressed, and its length."""


class BareConnection:
    """Any thread may send, and one at a time may receive. The methods raise `OSError` if the connection has ended."""

    def __init__(self, endpoint: str, timeout: float) -> None:
        host, _, port = endpoint.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._endpoint = endpoint
        self._sending = threading.Lock()
        self._next_stream = 1
        self._unparsed = b""
        self._watches: dict[int, bytes] = {}
        """For each stream of a watch, the beginning of its next message."""
        settings = _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW_SIZE, _LARGEST_WINDOW))
        window = _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _LARGEST_WINDOW - _DEFAULT_WINDOW))
        self._send(_PREFACE + settings + window)

    def send_read(self, method: str, request: bytes, metadata: Metadata) -> None:
        self._open_stream(READ_PATHS[method], request, metadata)

    def open_watch(self, start: bytes, end: bytes, from_revision: int, metadata: Metadata) -> None:
        create = rpc.WatchCreateRequest(key=start, range_end=end, start_revision=from_revision, progress_notify=True)
        self._open_stream(_WATCH_PATH, rpc.WatchRequest(create_request=create).SerializeToString(), metadata)

    def receive(self) -> Iterator[Any]:
        """Reads from the socket once, and yields the responses of the watches."""
        chunk = self.socket.recv(1 << 16)
        if not chunk:
            raise ConnectionError("the connection has ended")
        data, offset = self._unparsed + chunk, 0
        while offset + _FRAME_HEAD.size <= len(data):
            length_and_kind, flags, stream = _FRAME_HEAD.unpack_from(data, offset)
            length, kind = divmod(length_and_kind, 256)
            start = offset + _FRAME_HEAD.size
            if start + length > len(data):
                break
            offset = start + length
            if stream in self._watches:
                yield from self._read_watch_frame(stream, kind, flags, data[start:offset])
            elif kind == _GO_AWAY:
                raise ConnectionError("etcd has ended the connection")
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                self._send(_frame(kind, _ACK, 0, data[start:offset] if kind == _PING else b""))
        self._unparsed = data[offset:]

    def _read_watch_frame(self, stream: int, kind: int, flags: int, payload: bytes) -> Iterator[Any]:
        if kind == _RESET or (kind == _HEADERS and flags & _END_STREAM):
            raise ConnectionError("etcd has ended the watch")
        if kind != _DATA:
            return
        data = self._watches[stream] + payload
        while len(data) >= _MESSAGE_HEAD.size:
            _, length = _MESSAGE_HEAD.unpack_from(data)
            end = _MESSAGE_HEAD.size + length
            if end > len(data):
                break
            yield rpc.WatchResponse.FromString(data[_MESSAGE_HEAD.size : end])
            data = data[end:]
        self._watches[stream] = data

    def _open_stream(self, path: str, request: bytes, metadata: Metadata) -> None:
        target = (":method", "POST"), (":scheme", "http"), (":path", path), (":authority", self._endpoint)
        headers = (*target, ("content-type", "application/grpc"), ("te", "trailers"), *metadata)
        block = b"".join(b"\0" + _literal(name) + _literal(value) for name, value in headers)
        message = _MESSAGE_HEAD.pack(0, len(request)) + request
        is_watch = path == _WATCH_PATH
        with self._sending:
            stream = self._next_stream
            self._next_stream += 2
            if is_watch:
                self._watches[stream] = b""
            flags = 0 if is_watch else _END_STREAM
            self.socket.sendall(_frame(_HEADERS, _END_HEADERS, stream, block) + _frame(_DATA, flags, stream, message))

    def _send(self, data: bytes) -> None:
        with self._sending:
            self.socket.sendall(data)


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _FRAME_HEAD.pack(len(payload) * 256 + kind, flags, stream) + payload


def _literal(text: str) -> bytes:
    assert len(text) < 127, "a longer text needs more bytes for its length"
    return bytes([len(text)]) + text.encode()
