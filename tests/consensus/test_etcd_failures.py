"""Failures of a real etcd cluster and of the network, and endpoints that are not etcd."""

from __future__ import annotations

import socket
import threading
import time
from concurrent import futures
from contextlib import closing, suppress
from typing import TYPE_CHECKING

import grpc
import pytest

from etcdmeta import errors
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.records.transaction import Put, Transaction
from tests.consensus.conftest import TIMEOUT
from tests.store.worlds import SHORT_TIMEOUT, new_deadline, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.embedded import Cluster
    from etcdmeta.testing.plugin import ClusterFactory
    from etcdmeta.testing.proxy import Proxy
    from tests.consensus.conftest import Client

    Open = Callable[[EtcdStrategy], Client]
    MakeProxy = Callable[[str], Proxy]


@pytest.fixture
def proxied(
    etcd_cluster: Cluster, proxy_factory: MakeProxy, open_client: Open, sticky_member: None
) -> Iterator[tuple[Client, Proxy, Client]]:
    """A client that reaches one member through a proxy, the proxy, and a client without a proxy."""
    direct = open_client(EtcdStrategy(etcd_cluster.endpoints))
    proxy = proxy_factory(etcd_cluster.endpoints[0])
    yield open_client(EtcdStrategy(proxy.address)), proxy, direct
    proxy.heal()


# --- lost requests and answers

LARGE = b"v" * 20_000


def wait_for_request(proxy: Proxy, sent: int) -> None:
    """Waits until a request with a `LARGE` value has passed. Small HTTP/2 frames are not mistaken for it."""
    proxy.wait_for(lambda now: now.to_server > sent + len(LARGE) // 2, TIMEOUT)


def test_transaction_with_a_lost_answer_is_ambiguous(proxied: tuple[Client, Proxy, Client]) -> None:
    client, proxy, direct = proxied
    client.put("first")
    proxy.drop_answers()
    with pytest.raises(Ambiguous):
        client.strategy.transact(Transaction((), (Put(client.key("a"), b""),)), deadline=new_deadline(SHORT_TIMEOUT))
    wait_until(lambda: "a" in direct.names(), "the transaction is committed")


def test_transaction_with_a_lost_request_is_ambiguous(proxied: tuple[Client, Proxy, Client]) -> None:
    client, proxy, direct = proxied
    client.put("first")
    proxy.drop_requests()
    with pytest.raises(Ambiguous):
        client.strategy.transact(Transaction((), (Put(client.key("a"), b""),)), deadline=new_deadline(SHORT_TIMEOUT))
    assert direct.names() == ["first"]


def test_lost_connection_is_ambiguous_only_if_the_request_was_sent(
    proxied: tuple[Client, Proxy, Client],
) -> None:
    client, proxy, _ = proxied
    client.put("first")
    proxy.hold_answers()
    sent = proxy.seen.to_server
    threading.Thread(target=lambda: (wait_for_request(proxy, sent), proxy.cut())).start()
    with pytest.raises(Ambiguous):
        client.put("a", LARGE)
    # The member is known to be unreachable now, so that nothing is sent, and the error is definite.
    with pytest.raises(errors.Unavailable):
        client.put("b")


def test_watch_reports_a_lost_connection(etcd_cluster: Cluster, proxy_factory: MakeProxy, open_client: Open) -> None:
    proxy = proxy_factory(etcd_cluster.endpoints[0])
    client = open_client(EtcdStrategy(proxy.address))
    revision = client.put("a")
    reader = client.watch(revision).created()
    reader.events(1)
    proxy.cut()
    assert isinstance(reader.end(), errors.Unavailable)
    proxy.heal()
    assert [event.kv.key for event in client.watch(revision).events(1)] == [client.key("a")]


def test_watch_delivers_events_and_can_be_cancelled(etcd_cluster: Cluster, open_client: Open) -> None:
    client = open_client(EtcdStrategy(etcd_cluster.endpoints))
    reader = client.watch(client.put("a")).created()
    client.put("b")
    assert [event.kv.key for event in reader.events(2)] == [client.key("a"), client.key("b")]
    reader.cancel()


@pytest.mark.long
def test_large_revision_arrives_in_one_response(etcd_cluster: Cluster, open_client: Open) -> None:
    client = open_client(EtcdStrategy(etcd_cluster.endpoints))
    reader = client.watch(client.put("a") + 1).created()
    for n in range(3):
        client.commit(*(Put(client.key(f"{n}-{m}"), b"x" * 100_000) for m in range(14)))
    again = client.watch(reader.events(1)[0].kv.mod_revision)
    again.events(42)
    responses = [{event.kv.mod_revision for event in each.events} for each in again.until(bool) if each.events]
    assert sum(map(len, responses)) == len(set().union(*responses)), "no revision is split"


# --- crashed and frozen members, and members without a leader


@pytest.mark.long
def test_another_member_takes_over(etcd_cluster_factory: ClusterFactory, open_client: Open) -> None:
    cluster = etcd_cluster_factory(3)
    client = open_client(EtcdStrategy(cluster.endpoints))
    client.put("a")
    cluster.kill(0)
    assert client.names() == ["a"]
    client.put("b")
    with pytest.raises(errors.Unavailable, match=cluster.endpoints[0]):
        client.read_once()
    # Another member continues a list at the same revision.
    pages = client.strategy.list(*client.range, page=1, deadline=client.new_deadline(5 * TIMEOUT))
    first = next(pages)
    index = next(n for n, each in enumerate(cluster.endpoints) if n and _answered(client, each, first))
    cluster.restart(0)
    cluster.kill(index)
    assert [kv.key for page in pages for kv in page.kvs] == [client.key("b")]


def _answered(client: Client, endpoint: str, page: object) -> bool:
    member = client.strategy.status(endpoint, deadline=client.new_deadline()).member_id
    return bool(member == page.header.member_id)  # type: ignore[attr-defined]


@pytest.mark.long
@pytest.mark.usefixtures("sticky_member")
def test_frozen_member(etcd_cluster_factory: ClusterFactory, open_client: Open) -> None:
    cluster = etcd_cluster_factory(3)
    client = open_client(EtcdStrategy(cluster.endpoints))
    reader = client.watch(client.put("a")).created()
    reader.events(1)
    client.read_once()  # the next transaction goes to this member
    cluster.freeze(0)
    with pytest.raises(Ambiguous):
        client.strategy.transact(Transaction((), (Put(client.key("queued"), b""),)), deadline=client.new_deadline(1))
    with pytest.raises(errors.Unavailable, match=r"did not answer in time"):
        client.strategy.read(b"x", endpoint=cluster.endpoints[0], deadline=client.new_deadline(0.5))
    assert "a" in client.names()
    client.put("b")
    # Pings detect it. Without grpc.http2.ping_timeout_ms this would take a minute, which is longer than `end` waits.
    assert isinstance(reader.end(), errors.Unavailable)
    cluster.thaw(0)


@pytest.mark.long
def test_without_quorum(etcd_cluster_factory: ClusterFactory, open_client: Open) -> None:
    cluster = etcd_cluster_factory(3)
    client = open_client(EtcdStrategy(cluster.endpoints))
    revision = client.put("a")
    watched = client.watch(revision, cluster.endpoints[0]).created()
    watched.events(1)
    cluster.kill(1)
    cluster.kill(2)
    # Without the metadata `hasleader`, this watch and the next one would never get an error.
    assert isinstance(watched.end(), errors.Unavailable)
    alone = client.watch(revision, cluster.endpoints[0])
    assert isinstance(alone.end(), errors.Unavailable)
    assert "no leader" in str(alone.error)
    status = client.strategy.status(cluster.endpoints[0], deadline=client.new_deadline())
    assert (status.leader, status.is_leader) == (0, False)
    for call in (
        lambda: client.strategy.read(b"x", deadline=client.new_deadline(SHORT_TIMEOUT)),
        lambda: client.strategy.transact(
            Transaction((), (Put(client.key("b"), b""),)), deadline=client.new_deadline(SHORT_TIMEOUT)
        ),
    ):
        with pytest.raises(errors.Unavailable) as caught:
            call()
        assert "no leader" in str(caught.value)
        assert all(endpoint in str(caught.value) for endpoint in cluster.endpoints)
    cluster.restart(1)
    assert client.names() == ["a"]


@pytest.mark.long
def test_transaction_fails_at_once_without_etcd(etcd_cluster_factory: ClusterFactory, open_client: Open) -> None:
    cluster = etcd_cluster_factory(1)
    client = open_client(EtcdStrategy(cluster.endpoints))
    client.put("a")
    cluster.kill(0)
    with pytest.raises(errors.Unavailable):
        client.read_once()
    with pytest.raises(errors.Unavailable, match="refused the connection"):
        client.strategy.transact(Transaction((), (Put(client.key("b"), b""),)), deadline=client.new_deadline(600))
    cluster.restart(0)
    assert client.names() == ["a"]
    client.put("b")


@pytest.mark.long
def test_etcd_with_an_exceeded_quota(etcd_cluster_factory: ClusterFactory, open_client: Open) -> None:
    cluster = etcd_cluster_factory(1, quota_bytes=1_000_000)
    client = open_client(EtcdStrategy(cluster.endpoints))

    # etcd updates its database size every 100 ms only. On a fast machine, many puts beyond the quota succeed before
    # that.
    def fill() -> None:
        for n in range(5_000):
            client.put(f"{n % 100}", b"x" * 100_000)

    with pytest.raises(Ambiguous) as caught:
        fill()
    assert isinstance(caught.value.refusal, errors.NoSpace)
    assert client.strategy.status(cluster.endpoints[0], deadline=client.new_deadline()).alarms == ("NOSPACE",)
    assert client.names()


# --- endpoints that are not etcd


@pytest.fixture
def fake_server() -> Iterator[Callable[[bytes], str]]:
    """Starts a server that sends the same bytes to every client. Returns its address."""
    listeners: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def make(answer: bytes) -> str:
        listener = socket.create_server(("127.0.0.1", 0))

        def serve() -> None:
            while True:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                with connection, suppress(OSError):  # the client may reset the connection at any time
                    connection.sendall(answer)
                    connection.shutdown(socket.SHUT_WR)
                    while connection.recv(4096):
                        pass

        listeners.append(listener)
        threads.append(threading.Thread(target=serve, name="peer"))
        threads[-1].start()
        return "{}:{}".format(*listener.getsockname())

    yield make
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
    for thread in threads:
        thread.join(10)


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\nContent-Length: 5\r\n\r\nhello",
        b"SSH-2.0-OpenSSH_9.2p1\r\n",
        bytes(range(255, 55, -1)),
    ],
)
def test_endpoint_with_another_protocol(fake_server: Callable[[bytes], str], open_client: Open, answer: bytes) -> None:
    client = open_client(EtcdStrategy(fake_server(answer)))
    with pytest.raises(errors.NotEtcd) as caught:
        client.read_once()
    assert client.strategy.endpoints[0] in str(caught.value)
    with pytest.raises(errors.NotEtcd):
        client.put("a")
    assert isinstance(client.watch(1).end(), errors.NotEtcd)
    with pytest.raises(errors.NotEtcd):
        client.strategy.status(client.strategy.endpoints[0], deadline=client.new_deadline())


def test_endpoint_that_closes_the_connection(fake_server: Callable[[bytes], str], open_client: Open) -> None:
    client = open_client(EtcdStrategy(fake_server(b"")))
    with pytest.raises(errors.Unavailable):
        client.read_once()


def test_other_grpc_server_is_not_etcd(open_client: Open) -> None:
    server = grpc.server(futures.ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        client = open_client(EtcdStrategy(f"127.0.0.1:{port}"))
        with pytest.raises(errors.NotEtcd):
            client.read_once()
    finally:
        server.stop(None).wait(10)


@pytest.mark.long
def test_timeout_of_the_last_attempt_does_not_hide_the_cause() -> None:
    causes = [errors.NotEtcd("an HTTP/1 server")]

    def attempt(_: str, until: float) -> None:
        if causes:
            raise causes.pop()
        wait_until(lambda: time.monotonic() >= until, "the attempt times out")
        raise errors.Unavailable("no answer in time")

    with closing(EtcdStrategy("127.0.0.1:1")) as strategy, pytest.raises(errors.NotEtcd):
        strategy._transport.try_each(attempt, new_deadline(SHORT_TIMEOUT), small=True)


def test_unknown_host(open_client: Open) -> None:
    client = open_client(EtcdStrategy("no-such-host.invalid:2379"))
    with pytest.raises(errors.Unavailable, match=r"no-such-host\.invalid"):
        client.strategy.read(b"x", deadline=client.new_deadline(1))


def test_wrong_endpoint_is_skipped(
    etcd_cluster: Cluster, fake_server: Callable[[bytes], str], open_client: Open
) -> None:
    client = open_client(EtcdStrategy([fake_server(b"HTTP/1.1 200 OK\r\n\r\n"), *etcd_cluster.endpoints]))
    client.put("a")
    assert client.names() == ["a"]


def test_reader_can_stop_before_all_events_are_read(etcd_cluster: Cluster, open_client: Open) -> None:
    """Closing a channel waits until all events of its calls are read. The reader itself must not wait for that."""
    client = open_client(EtcdStrategy(etcd_cluster.endpoints))
    stream = client.strategy.watch(b"a", b"b", from_revision=0, endpoint=etcd_cluster.endpoints[0])
    done = threading.Event()

    def read_one() -> None:
        answers = iter(stream)
        assert next(answers).created
        answers.close()  # type: ignore[attr-defined]
        done.set()

    reader = threading.Thread(target=read_one, daemon=True)
    reader.start()
    assert done.wait(10), "closing the channel blocks"
    reader.join(10)
