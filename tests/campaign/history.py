"""Copies the history of a cluster's keys from etcd into a file, with plain etcd calls, and reads it again."""

from __future__ import annotations

import base64
import json
import time
from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc

from etcdmeta.consensus.etcd.messages import kv as mvcc
from etcdmeta.consensus.etcd.messages import rpc
from tests.campaign.root import root_channel

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

MARK = b"/campaign/mark"
"""Written to find out the current revision. The watch ends there."""
_CALL_SECONDS = 5.0
_FETCH_SECONDS = 60.0


class Row(NamedTuple):
    """A key at one revision."""

    value: bytes
    mod: int
    create: int
    version: int


@dataclass
class Revision:
    """What one transaction changed. Keys are relative to the cluster's prefix."""

    number: int
    puts: dict[str, Row]
    deletes: list[str]


@dataclass
class World:
    """The history of etcd's data until a restore, or from then on."""

    cut: int = 0
    """The revision of the backup. Later ones belong to this world alone."""
    copied: dict[str, Row] = field(default_factory=dict)
    """All keys right after the restore. None at all if etcd was emptied."""
    revisions: list[Revision] = field(default_factory=list)


class Recorder:
    """Writes the history to a file. Call `fetch` before etcd loses a part of it by a compaction or a restore."""

    def __init__(self, path: Path, cluster: str) -> None:
        self._path = path
        self._prefix = f"/etcdmeta/{cluster}/".encode()
        self._next = 1

    def fetch(self, endpoints: Sequence[str]) -> int:
        """Write all revisions up to now. Returns the last one. etcd may be full, but must work otherwise."""
        last = self._try_each(endpoints, self._mark)
        events = self._try_each(endpoints, lambda channel: self._watch(channel, last))
        with self._path.open("a", encoding="ascii") as file:
            for number, group in groupby(events, lambda event: event.kv.mod_revision):
                puts, deletes = {}, []
                for event in group:
                    if event.type == mvcc.Event.DELETE:
                        deletes.append(self._relative(event.kv.key))
                    else:
                        puts[self._relative(event.kv.key)] = _encode_row(event.kv)
                file.write(json.dumps({"revision": number, "puts": puts, "deletes": deletes}) + "\n")
        self._next = last + 1
        return last

    def begin_world(self, endpoints: Sequence[str]) -> None:
        """Call this after a restore, before any client can reach etcd."""

        def read(channel: Any) -> Any:
            end = self._prefix[:-1] + b"0"
            return rpc.KVStub(channel).Range(rpc.RangeRequest(key=self._prefix, range_end=end), timeout=_CALL_SECONDS)

        answer = self._try_each(endpoints, read)
        copied = {self._relative(row.key): _encode_row(row) for row in answer.kvs}
        with self._path.open("a", encoding="ascii") as file:
            file.write(json.dumps({"cut": answer.header.revision, "copied": copied}) + "\n")
        self._next = answer.header.revision + 1

    def _relative(self, key: bytes) -> str:
        return key[len(self._prefix) :].decode("latin-1")

    @staticmethod
    def _mark(channel: Any) -> int:
        store = rpc.KVStub(channel)
        try:
            answer = store.Put(rpc.PutRequest(key=MARK), timeout=_CALL_SECONDS)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
                raise
            answer = store.DeleteRange(rpc.DeleteRangeRequest(key=MARK), timeout=_CALL_SECONDS)  # needs no space
        revision: int = answer.header.revision
        return revision

    def _watch(self, channel: Any, last: int) -> list[Any]:
        """All events of the cluster's keys up to the mark at the revision ``last``."""
        # The range begins with the mark, because "/campaign/" sorts before "/etcdmeta/".
        create = rpc.WatchCreateRequest(key=MARK, range_end=self._prefix[:-1] + b"0", start_revision=self._next)
        events = []
        for answer in rpc.WatchStub(channel).Watch(
            iter([rpc.WatchRequest(create_request=create)]), timeout=_FETCH_SECONDS
        ):
            if answer.canceled:
                raise RuntimeError(f"etcd does not have the history from revision {self._next} any more")
            for event in answer.events:
                if event.kv.key.startswith(self._prefix):
                    events.append(event)
                elif event.kv.mod_revision >= last:
                    return events
        raise RuntimeError("the watch ended too early")

    @staticmethod
    def _try_each(endpoints: Sequence[str], work: Callable[[Any], Any]) -> Any:
        deadline = time.monotonic() + _FETCH_SECONDS
        while True:
            for endpoint in endpoints:
                try:
                    with root_channel(endpoint) as channel:
                        return work(channel)
                except grpc.RpcError:
                    if time.monotonic() > deadline:
                        raise


def _encode_row(row: Any) -> tuple[str, int, int, int]:
    return base64.b64encode(row.value).decode(), row.mod_revision, row.create_revision, row.version


def _decode_rows(rows: dict[str, Any]) -> dict[str, Row]:
    return {key: Row(base64.b64decode(row[0]), *row[1:]) for key, row in rows.items()}


def read_history(path: Path) -> list[World]:
    """The history until the first restore, and after each."""
    worlds = [World()]
    with path.open(encoding="ascii") as lines:
        for line in map(json.loads, lines):
            if "cut" in line:
                worlds.append(World(line["cut"], _decode_rows(line["copied"])))
            else:
                worlds[-1].revisions.append(Revision(line["revision"], _decode_rows(line["puts"]), line["deletes"]))
    return worlds
