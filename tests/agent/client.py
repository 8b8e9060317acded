"""A client of the agent's service that uses only the protobuf schema, like a client in another language."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2

from etcdmeta.commands.base import Command
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.errors import EtcdMetaError
from etcdmeta.rpc.commands import command_to_wire
from etcdmeta.rpc.errors import DETAILS_KEY, error_from_status
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb import agent_pb2_grpc
from etcdmeta.store import new_operation_id

SECONDS = 25.0


class Client:
    """One gRPC channel. Usable in ``with``."""

    def __init__(self, address: str, options: tuple[tuple[str, Any], ...] = ()) -> None:
        # Without this option, clients of the same address share a connection.
        self.channel = grpc.insecure_channel(address, options=(("grpc.use_local_subchannel_pool", 1), *options))
        self.stub: Any = agent_pb2_grpc.MetadataStub(self.channel)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.channel.close()

    def fetch(self, position: bytes = b"", *, wait: bool = False, timeout: float = SECONDS) -> FetchResult:
        request = pb.FetchRequest(position=position, wait=wait)
        return FetchResult(list(self.stub.Fetch(request, timeout=timeout)))

    def watch(self, position: bytes = b"", *, revision: int = 0) -> Stream:
        """Returns after the first message."""
        return Stream(self.stub.Watch(pb.WatchRequest(position=position, revision=revision), timeout=60))

    def execute(
        self,
        *commands: Command,
        ids: list[str] | None = None,
        position: bytes = b"",
        actor: str = "tester",
        timeout: float = SECONDS,
        once: bool = False,
    ) -> pb.ExecuteResponse:
        ids = ids or [new_operation_id() for _ in commands]
        operations = [pb.Operation(id=i, command=command_to_wire(c)) for i, c in zip(ids, commands, strict=True)]
        request = pb.ExecuteRequest(operations=operations, position=position, actor=actor, once=once)
        return self.stub.Execute(request, timeout=timeout)

    def create(self, name: str) -> pb.ExecuteResponse:
        return self.execute(CreateDatabase(name=name))

    def status(self) -> pb.StatusResponse:
        return self.stub.Status(pb.StatusRequest(), timeout=SECONDS)


class FetchResult:
    """The messages of one Fetch, combined."""

    def __init__(self, messages: list[pb.FetchResponse]) -> None:
        self.messages = messages
        self.head = messages[0]
        self.revisions = [revision for message in messages for revision in message.revisions]
        self.records = {record.key: record for message in messages for record in message.records}

    @property
    def kind(self) -> int:
        return self.head.kind


class Stream:
    """One Watch call, and a summary of the messages received so far."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self.opened: pb.WatchResponse = next(call)
        assert self.opened.opened
        self.position = self.opened.position
        self.revisions: list[int] = []
        self.generations: list[int] = []
        self.lags = 0

    def next(self) -> pb.WatchResponse:
        message: pb.WatchResponse = next(self._call)
        assert not message.opened
        self.revisions += [revision.revision for revision in message.revisions]
        self.generations += [revision.generation for revision in message.revisions]
        self.lags += message.lagged
        self.position = message.position or self.position
        return message

    def until(self, done: Callable[[pb.WatchResponse], Any]) -> pb.WatchResponse:
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline:
            message = self.next()
            if done(message):
                return message
        raise AssertionError("the expected message did not arrive in time")

    def cancel(self) -> None:
        self._call.cancel()

    def failure(self) -> grpc.RpcError:
        """Reads until the stream fails, and returns the error."""
        try:
            while True:
                self.next()
        except grpc.RpcError as error:
            return error


def status_of(error: Any) -> status_pb2.Status:
    found = [value for key, value in error.trailing_metadata() or () if key == DETAILS_KEY]
    assert len(found) == 1, f"no error details: {error.code()}: {error.details()}"
    return status_pb2.Status.FromString(found[0])


def info_of(error: Any) -> error_details_pb2.ErrorInfo:
    info = error_details_pb2.ErrorInfo()
    assert status_of(error).details[0].Unpack(info)
    return info


def expect_error(call: Callable[[], Any]) -> tuple[EtcdMetaError, Any]:
    """Runs a call that must fail. Returns the error as an exception of `etcdmeta.errors`, and gRPC's exception."""
    with pytest.raises(grpc.RpcError) as caught:
        call()
    return error_from_status(status_of(caught.value)), caught.value


def wait_until(done: Callable[[], Any], what: str) -> None:
    deadline = time.monotonic() + SECONDS
    while not done():
        assert time.monotonic() < deadline, f"did not happen in time: {what}"
        time.sleep(0.005)


def in_background(work: Callable[[], Any]) -> Iterator[Any]:
    """The first ``next`` starts the work in a thread. The second waits for the result and returns it."""
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.append(work()), daemon=True)
    thread.start()
    yield None
    thread.join(SECONDS)
    assert found, "the work did not end in time"
    yield found[0]
