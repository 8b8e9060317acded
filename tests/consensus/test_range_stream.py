"""Lists with ``RangeStream``, which etcd has since 3.7.

The tests have no such etcd. A server in front of a real one adds the call as etcd's API documentation describes it:
chunks in the order of the keys, at one revision, and a header only in the last one.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from etcdmeta.consensus.base import Compacted
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.embedded import Cluster
from etcdmeta.errors import Unavailable
from etcdmeta.records.transaction import Delete, Put, ReadResult
from tests.consensus.conftest import TIMEOUT, Client


class StreamingMember:
    """Passes ``Range`` on to a real member, and answers ``RangeStream`` in chunks of three keys."""

    def __init__(self, channel: Any) -> None:
        self.endpoint = ""
        self.fails_after_first_chunk = False
        self.freezes_after_first_chunk = False
        self.is_frozen = False
        self.thawed = threading.Event()
        self._kv = rpc.KVStub(channel)

    def range(self, request: Any, context: Any) -> Any:
        self._wait_while_frozen()
        try:
            return self._kv.Range(request, timeout=TIMEOUT)
        except grpc.RpcError as error:
            context.abort(error.code(), error.details())

    def range_stream(self, request: Any, context: Any) -> Iterator[Any]:
        whole = self.range(request, context)
        for first in range(0, len(whole.kvs), 3):
            yield rpc.RangeStreamResponse(range_response={"kvs": whole.kvs[first : first + 3]})
            self.is_frozen = self.freezes_after_first_chunk
            self._wait_while_frozen()
            if self.fails_after_first_chunk:
                context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: leader changed")
        yield rpc.RangeStreamResponse(range_response={"header": whole.header, "count": whole.count})

    def _wait_while_frozen(self) -> None:
        if self.is_frozen:
            self.thawed.wait(TIMEOUT)
            self.is_frozen = self.freezes_after_first_chunk = False


@pytest.fixture
def member(etcd_cluster: Cluster) -> Iterator[StreamingMember]:
    target = etcd_cluster.endpoints[0].removeprefix("http://")
    with grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)]) as channel, ThreadPoolExecutor(8) as threads:
        member = StreamingMember(channel)
        coders = rpc.RangeRequest.FromString, lambda response: response.SerializeToString()
        methods = {
            "Range": grpc.unary_unary_rpc_method_handler(member.range, *coders),
            "RangeStream": grpc.unary_stream_rpc_method_handler(member.range_stream, *coders),
        }
        handler = grpc.method_handlers_generic_handler("etcdserverpb.KV", methods)
        # By default, gRPC would hang up on a client that pings as often as ours.
        options = [("grpc.so_reuseport", 0), ("grpc.http2.max_ping_strikes", 0)]
        server = grpc.server(threads, [handler], options=options)
        member.endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        yield member
        member.thawed.set()
        server.stop(None).wait(TIMEOUT)


@pytest.fixture
def writer(etcd_cluster: Cluster, open_client: Callable[..., Client]) -> Client:
    client = open_client(EtcdStrategy(etcd_cluster.endpoints))
    client.commit(*(Put(client.key(name), name.encode()) for name in "abcdefghi"))
    return client


def list_pages(client: Client) -> Iterator[ReadResult]:
    strategy = client.strategy
    return strategy.list(*client.range, deadline=client.new_deadline(), page=2, endpoint=strategy.endpoints[0])


@pytest.mark.parametrize(
    ("fails", "expected"), [(False, [b"ab", b"cde", b"fgh", b"i", b""]), (True, [b"ab", b"cde", b"fg", b"hi"])]
)
def test_a_list_has_each_key_of_its_revision_once_wherever_the_stream_ends(
    writer: Client, member: StreamingMember, open_client: Callable[..., Client], fails: bool, expected: list[bytes]
) -> None:
    member.fails_after_first_chunk = fails
    listing = list_pages(open_client(EtcdStrategy(member.endpoint)))
    first = next(listing)
    writer.commit(Delete(writer.key("d")), Put(writer.key("z"), b"z"))
    pages = [first, *listing]
    assert [b"".join(kv.value for kv in page.kvs) for page in pages] == expected
    assert [page.more for page in pages] == [True] * (len(pages) - 1) + [False]
    assert min(page.header.revision for page in pages) == first.header.revision


@pytest.mark.long
def test_a_member_that_freezes_during_the_stream_is_left(
    writer: Client, member: StreamingMember, open_client: Callable[..., Client], etcd_cluster: Cluster
) -> None:
    """The list has no deadline, and the member still answers gRPC's pings, so only the watchdog can end the wait."""
    member.freezes_after_first_chunk = True
    client = open_client(EtcdStrategy([member.endpoint, *etcd_cluster.endpoints]))
    listing = client.strategy.list(*client.range, deadline=math.inf, page=2, endpoint=client.strategy.endpoints[0])
    with pytest.raises(Unavailable):
        list(listing)
    assert member.is_frozen


def test_a_list_is_complete_whether_or_not_the_real_member_has_the_call(writer: Client) -> None:
    assert b"".join(kv.value for page in list_pages(writer) for kv in page.kvs) == b"abcdefghi"


def test_a_compaction_before_the_stream_is_reported(
    writer: Client, member: StreamingMember, open_client: Callable[..., Client], etcd_cluster: Cluster
) -> None:
    listing = list_pages(open_client(EtcdStrategy(member.endpoint)))
    next(listing)
    etcd_cluster.compact(writer.put("z"))
    with pytest.raises(Compacted):
        next(listing)
