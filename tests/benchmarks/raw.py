"""The baselines: the same requests as etcdmeta's, sent with etcd's gRPC stubs.

The transaction of a real command is recorded and sent again under another prefix of the same length, with new operation
ids. So it has the same compares, writes, reads and sizes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import grpc
from grpc.experimental import ChannelOptions

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.etcd.client import encode_transaction
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Transaction, TxnResult
from etcdmeta.store import new_operation_id

_UNLIMITED = (("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1))
_DEADLINE = 30.0


class Recorder(EtcdStrategy):
    """Records the last transaction, and which member answered."""

    transaction: Transaction
    member_id: int

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        result = super().transact(txn, deadline=deadline)
        self.transaction, self.member_id = txn, result.header.member_id
        return result


class RawMember:
    """A connection to one member: a channel for calls, and one for each watch."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint.removeprefix("http://")
        self._channel = grpc.insecure_channel(self.endpoint, _UNLIMITED)
        kv = rpc.KVStub(self._channel)
        self.txn, self.range = kv.Txn, kv.Range

    def close(self) -> None:
        self._channel.close()

    def read_all(self, start: bytes, end: bytes, page: int) -> int:
        """Reads a range in pages, all at one revision. Returns the number of keys."""
        request = rpc.RangeRequest(key=start, range_end=end, limit=page)
        count = 0
        while True:
            answer = self.range(request, timeout=_DEADLINE)
            count += len(answer.kvs)
            if not answer.more:
                return count
            request.revision = answer.header.revision
            request.key = answer.kvs[-1].key + b"\0"

    def watch(self, start: bytes, end: bytes) -> RawWatch:
        return RawWatch(self.endpoint, start, end)


class RawWatch:
    """A watch on grpcio's fastest kind of stream. It is active when the constructor returns."""

    def __init__(self, endpoint: str, start: bytes, end: bytes) -> None:
        self._channel = grpc.insecure_channel(endpoint, (*_UNLIMITED, (ChannelOptions.SingleThreadedUnaryStream, 1)))
        watch = self._channel.unary_stream(
            "/etcdserverpb.Watch/Watch", rpc.WatchRequest.SerializeToString, rpc.WatchResponse.FromString
        )
        create = rpc.WatchCreateRequest(key=start, range_end=end)
        self._answers = watch(rpc.WatchRequest(create_request=create))
        next(self._answers)

    def __iter__(self) -> Iterator[Any]:
        yield from self._answers

    def until(self, revision: int) -> None:
        """Waits until the events of a revision have arrived."""
        for answer in self._answers:
            if answer.events and answer.events[-1].kv.mod_revision >= revision:
                return

    def close(self) -> None:
        self._answers.cancel()
        self._channel.close()


class RawCommand:
    """A recorded transaction that can be sent again any number of times under another prefix.

    Each time it has a new operation id and compares the last revision of the record that it changes.
    """

    def __init__(self, recorded: Transaction, source: Keyspace, target: Keyspace) -> None:
        if len(source.prefix) != len(target.prefix):
            raise ValueError(
                "the prefixes must have the same length, so that the size of the transaction does not change"
            )
        self._template = encode_transaction(recorded).replace(source.prefix, target.prefix)
        request = rpc.TxnRequest.FromString(self._template)
        head = target.absolute(b"ledger/")
        written = [write.request_put.key for write in request.success]
        self._operation_id = next(key for key in written if key.startswith(head))[len(head) :]
        self._record_index = next(index for index, compare in enumerate(request.compare) if compare.key == written[0])
        self._record_revision = 0

    def begin(self, member: RawMember) -> None:
        """Creates the records that the transaction compares, unless they exist, and reads their revisions."""
        request = rpc.TxnRequest.FromString(self._template)
        for compare in request.compare:
            if compare.target == rpc.Compare.MOD:
                found = member.range(rpc.RangeRequest(key=compare.key), timeout=_DEADLINE)
                compare.mod_revision = found.kvs[0].mod_revision if found.kvs else self._put(member, compare.key)
        self._template = request.SerializeToString()
        self._record_revision = request.compare[self._record_index].mod_revision

    def _put(self, member: RawMember, key: bytes) -> int:
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=b"x"))
        return int(member.txn(rpc.TxnRequest(success=[put]), timeout=_DEADLINE).header.revision)

    def prepare(self) -> Any:
        """Creates the next request, which only lacks the revision of the record."""
        return rpc.TxnRequest.FromString(self._template.replace(self._operation_id, new_operation_id().encode()))

    def send(self, member: RawMember, request: Any) -> int:
        """Sends a prepared request and returns its revision."""
        request.compare[self._record_index].mod_revision = self._record_revision
        answer = member.txn(request, timeout=_DEADLINE)
        if not answer.succeeded:
            raise RuntimeError("a raw transaction conflicted with another one")
        self._record_revision = int(answer.header.revision)
        return self._record_revision
