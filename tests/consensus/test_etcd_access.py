"""Users, tokens and TLS certificates."""

from __future__ import annotations

import os
import re
import threading
import time
import urllib.request
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.agent.sources import FallbackStrategy
from etcdmeta.consensus.etcd import EtcdStrategy, tokens
from etcdmeta.consensus.transport import Transport
from etcdmeta.embedded import Cluster
from etcdmeta.testing.stores import make_certificates
from tests.rigs.waiting import TIMEOUT
from tests.sizes import soak

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.embedded import Binaries, TlsFiles
    from tests.consensus.conftest import Client

    Open = Callable[[EtcdStrategy], Client]

pytestmark = pytest.mark.xdist_group("etcd-access")

PASSWORD = "correct-horse"


@pytest.fixture(scope="module")
def etcd_with_users(etcd_binaries: Binaries) -> Iterator[Cluster]:
    """One member with the users root and reader. The latter may only read below /open/."""
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries, extra_args=["--bcrypt-cost=4"]) as cluster:
        cluster.etcdctl("role", "add", "reader")
        cluster.etcdctl("role", "grant-permission", "reader", "--prefix=true", "read", "/open/")
        cluster.etcdctl("user", "add", "reader", "--interactive=false", stdin=f"{PASSWORD}\n")
        cluster.etcdctl("user", "grant-role", "reader", "reader")
        cluster.enable_auth(PASSWORD)
        yield cluster


@pytest.fixture
def root(etcd_with_users: Cluster, open_client: Open) -> Client:
    return open_client(EtcdStrategy(etcd_with_users.endpoints, user="root", password=PASSWORD))


def test_user_and_password(root: Client) -> None:
    reader = root.watch(root.put("a")).created()
    assert [event.kv.key for event in reader.events(1)] == [root.key("a")]
    assert root.names() == ["a"]
    lease = root.strategy.grant_lease(10, deadline=root.new_deadline())
    assert root.strategy.keep_alive(lease, deadline=root.new_deadline()) == 10
    assert root.strategy.status(root.strategy.endpoints[0], deadline=root.new_deadline()).is_leader


@pytest.mark.long
def test_token_is_renewed_after_etcd_restarted(etcd_with_users: Cluster, root: Client) -> None:
    first = root.put("a")
    etcd_with_users.restart(0)  # etcd keeps tokens in memory only
    assert root.put("b") == first + 1
    etcd_with_users.restart(0)
    assert root.names() == ["a", "b"]
    etcd_with_users.restart(0)
    assert len(root.watch(first).events(2)) == 2
    etcd_with_users.restart(0)
    pages = root.strategy.list(*root.range, page=1, deadline=root.new_deadline())
    next(pages)
    assert len([kv for page in pages for kv in page.kvs]) == 1


@pytest.mark.parametrize("call", ["put", "watch"])
def test_token_is_renewed_again_if_a_member_refuses_the_one_of_another_thread(root, monkeypatch, call):
    """A member does not know a token that another one has issued until it has applied the sign-in."""
    first, transport = root.put("a"), root.strategy._transport
    sign_in, unknown = transport.tokens.get, ["unknownToTheMmbr.1", "unknownToTheMmbr.2"]

    def sign_in_while_another_thread_does(*arguments, **options):
        if unknown:
            transport.tokens.token = unknown.pop()
        return sign_in(*arguments, **options)

    monkeypatch.setattr(transport.tokens, "get", sign_in_while_another_thread_does)
    if call == "put":
        assert root.put("b") == first + 1
    else:
        assert len(root.watch(first).events(1)) == 1
    assert not unknown


def count_sign_ins(etcd):
    with urllib.request.urlopen(f"http://{etcd.endpoints[0]}/metrics", timeout=30) as answer:
        return int(
            re.search(r'grpc_server_started_total{grpc_method="Authenticate".* (\d+)', answer.read().decode())[1]
        )


@pytest.mark.parametrize("is_signed_in", [False, True])
def test_calls_that_time_out_cause_no_further_sign_in(
    etcd_with_users, proxy_factory, open_client, monkeypatch, is_signed_in
):
    # On a busy machine, the two reads that check a token can be answered far apart.
    monkeypatch.setattr(tokens, "SUSPICIOUS_SILENCE", 60)
    proxy, before = proxy_factory(etcd_with_users.endpoints[0]), count_sign_ins(etcd_with_users)
    client = open_client(EtcdStrategy(proxy.address, user="root", password=PASSWORD))
    client.names()
    if not is_signed_in:  # but connected, so that each sign-in would reach etcd
        client.strategy._transport.tokens.token = None
    proxy.hold_answers()
    for _ in range(2):
        with pytest.raises(errors.Unavailable):
            client.strategy.read(b"x", deadline=time.monotonic() + 0.2)
    proxy.heal()
    assert client.names() == []
    assert count_sign_ins(etcd_with_users) - before == (1 if is_signed_in else 2)


def test_one_of_many_clients_signs_in_only_when_the_member_is_not_busy(etcd_with_users, root, monkeypatch):
    root.put("a")
    transport, before = root.strategy._transport, count_sign_ins(etcd_with_users)
    root.strategy.pace_sign_ins(lambda: 1000)
    sign_ins_at_pauses = []

    def pause(_):
        sign_ins_at_pauses.append(count_sign_ins(etcd_with_users) - before)
        if len(sign_ins_at_pauses) == 3:
            monkeypatch.setattr(tokens, "_BUSY_SECONDS", 60)

    monkeypatch.setattr(tokens, "_BUSY_SECONDS", -60)
    monkeypatch.setattr(transport, "pause", pause)
    transport.tokens.token = "expiredLongBefore.1"
    assert root.names() == ["a"]
    assert sign_ins_at_pauses == [0, 0, 0]


@pytest.fixture
def waited(monkeypatch):
    """The member always seems busy. Returns the seconds that each renewal has paused, on a clock of its own."""
    waited, real_pause = Counter(), Transport.pause

    def pause(transport, seconds):
        if threading.current_thread().name == "etcdmeta-sign-in":
            waited[threading.current_thread()] += seconds
        else:
            real_pause(transport, seconds)

    def monotonic():
        return time.monotonic() + waited[threading.current_thread()]

    monkeypatch.setattr(tokens, "_BUSY_SECONDS", -60)
    monkeypatch.setattr(tokens, "time", SimpleNamespace(monotonic=monotonic))
    monkeypatch.setattr(Transport, "pause", pause)
    return waited


def read_with_expired_token(strategy):
    strategy._transport.tokens.token = "expiredLongBefore.1"
    strategy.read(b"x", deadline=time.monotonic() + TIMEOUT)


@pytest.mark.long
def test_sign_ins_at_a_member_that_stays_busy_do_not_come_together(root, waited):
    root.put("a")
    root.strategy.pace_sign_ins(lambda: 1000)
    for _ in range(12):
        read_with_expired_token(root.strategy)
    assert len(waited) == 12
    assert max(waited.values()) - min(waited.values()) > 40
    assert max(waited.values()) < 400


def test_a_client_signs_in_at_once_at_a_slow_member(root, waited):
    root.put("a")
    read_with_expired_token(root.strategy)
    assert not waited


@pytest.mark.parametrize("was_silent", [False, True])
def test_a_failed_sign_in_delays_the_next_only_after_a_silence(
    etcd_with_users, proxy_factory, open_client, monkeypatch, waited, was_silent
):
    monkeypatch.setattr(tokens, "_UNANSWERED_SECONDS", 0 if was_silent else TIMEOUT)
    proxy = proxy_factory(etcd_with_users.endpoints[0])
    client = open_client(EtcdStrategy(proxy.address, user="root", password=PASSWORD))
    proxy.cut()
    with pytest.raises(errors.Unavailable):
        client.read_once()
    proxy.heal()
    assert client.names() == []
    assert bool(waited) == was_silent

    waited.clear()
    read_with_expired_token(client.strategy)
    assert not waited


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "has_lease", "most_seconds"), [(100, True, 0), (1, False, 0), (100, False, 36)])
def test_a_node_waits_only_without_its_lease_and_only_for_its_cluster(
    etcd_with_users, etcd_prefix, waited, nodes, has_lease, most_seconds
):
    etcd = EtcdStrategy(etcd_with_users.endpoints, user="root", password=PASSWORD)
    as_in_an_agent = FallbackStrategy(etcd, list, None, check_key=b"x")
    with MetaStore(as_in_an_agent, cluster=etcd_prefix, timeout=TIMEOUT) as store, ExitStack() as stack:
        store.init_cluster()
        for number in range(nodes):
            store.add_node(f"h{number}:8088")
        holder, rival = (Heartbeat(store, 1, host="h0:8088", version="1", ttl=3600) for _ in range(2))
        stack.callback(holder.stop)
        holder.start()
        assert holder.wait_live(TIMEOUT)
        if not has_lease:  # The connection now serves a heartbeat that cannot get the key.
            stack.callback(rival.stop)
            rival.start()
        read_with_expired_token(etcd)
    assert bool(waited) == bool(most_seconds)
    assert max(waited.values(), default=0) <= most_seconds


def test_a_node_signs_in_before_its_first_snapshot(etcd_with_users, proxy_factory, etcd_prefix):
    proxy = proxy_factory(etcd_with_users.endpoints[0])
    proxy.cut()
    etcd = EtcdStrategy(proxy.address, user="root", password=PASSWORD)
    with MetaStore(etcd, cluster=etcd_prefix) as store, ExitStack() as stack:
        heartbeat = Heartbeat(store, 1, host="h0:8088", version="1")
        stack.callback(heartbeat.stop)
        heartbeat.start()
        proxy.heal()
        assert not etcd.read(b"x", deadline=time.monotonic() + TIMEOUT).kvs


def test_token_is_renewed_if_etcd_waits_for_its_index(etcd_with_users, proxy_factory, open_client, monkeypatch):
    """As after a restore from a snapshot."""
    proxy = proxy_factory(etcd_with_users.endpoints[0])
    root = open_client(EtcdStrategy(proxy.address, user="root", password=PASSWORD))
    root.put("a")
    transport, start_call = root.strategy._transport, Transport.start_call
    transport.tokens.token = "fromBeforeRestor.1000000000"

    def start_short_call(self, endpoint, method, request, _deadline):
        """Its time begins only here, so that a busy machine cannot shorten the member's silence."""
        return start_call(self, endpoint, method, request, time.monotonic() + 0.2)

    proxy.hold_answers()  # etcd refuses the token at the call's deadline, and that can arrive just before our timeout.
    with monkeypatch.context() as patch:
        patch.setattr(Transport, "start_call", start_short_call)
        patch.setattr(transport, "may_repeat", lambda: False)
        with pytest.raises(errors.Unavailable):
            root.names()
    proxy.heal()
    monkeypatch.setattr(tokens, "_DOUBT_SECONDS", 60)  # or a slow renewal would let the next call use the old token
    assert root.names() == ["a"]


def test_token_is_renewed_after_users_changed(etcd_with_users: Cluster, root: Client) -> None:
    root.put("a")
    etcd_with_users.etcdctl("user", "add", "other", "--interactive=false", stdin=f"{PASSWORD}\n")
    assert root.put("b")


@pytest.mark.parametrize(("user", "password"), [("root", "wrong"), ("nobody", PASSWORD), (None, None), ("root", "")])
def test_unknown_user_or_password_is_reported(
    etcd_with_users: Cluster, open_client: Open, user: str | None, password: str | None
) -> None:
    client = open_client(EtcdStrategy(etcd_with_users.endpoints, user=user, password=password))
    for call in (client.names, lambda: client.put("a")):
        with pytest.raises(errors.AccessRefused) as caught:
            call()
        assert caught.value.rule
        assert "wrong" not in str(caught.value)
    assert isinstance(client.watch(1).end(), errors.AccessRefused)


def test_missing_permission_is_reported(etcd_with_users: Cluster, root: Client, open_client: Open) -> None:
    root.prefix = b"/open/"
    root.put("a")
    client = open_client(EtcdStrategy(etcd_with_users.endpoints, user="reader", password=PASSWORD))
    client.prefix = b"/open/"
    assert client.names() == ["a"]
    assert len(client.watch(1).events(1)) == 1
    with pytest.raises(errors.PermissionDenied):
        client.put("b")
    client.prefix = b"/closed/"
    with pytest.raises(errors.PermissionDenied):
        client.names()
    assert isinstance(client.watch(1).end(), errors.PermissionDenied)


def test_user_is_ignored_by_an_etcd_without_authentication(etcd_cluster: Cluster, open_client: Open) -> None:
    client = open_client(EtcdStrategy(etcd_cluster.endpoints, user="root", password=PASSWORD))
    client.put("a")
    assert client.names() == ["a"]


def test_password_is_not_in_any_repr(root: Client) -> None:
    assert PASSWORD not in repr(vars(root.strategy))


@pytest.mark.parametrize("given", [{"user": "a"}, {"password": "b"}, {"user": "", "password": "b"}])
def test_user_and_password_must_be_given_together(given: dict[str, str]) -> None:
    with pytest.raises(errors.ConfigurationInvalid) as caught:
        EtcdStrategy("localhost:1", **given)  # type: ignore[arg-type]
    assert "'b'" not in repr(caught.value)


# --- certificates


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    return make_certificates(tmp_path_factory.mktemp("good"))


@pytest.fixture(scope="module")
def tls_endpoint(etcd_binaries: Binaries, certificates: TlsFiles) -> Iterator[str]:
    """The endpoint of a member with TLS that requires a client certificate."""
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries, tls=certificates) as cluster:
        yield f"https://{cluster.endpoints[0]}"


def _files(tls: TlsFiles) -> dict[str, str]:
    return {"ca": str(tls.ca), "cert": str(tls.cert), "key": str(tls.key)}


def test_tls_with_a_client_certificate(tls_endpoint: str, certificates: TlsFiles, open_client: Open) -> None:
    client = open_client(EtcdStrategy(tls_endpoint, **_files(certificates)))
    reader = client.watch(client.put("a")).created()
    assert len(reader.events(1)) == 1
    assert client.strategy.endpoints == (tls_endpoint,)


def test_tls_with_the_wrong_ca(tls_endpoint: str, tmp_path: Path, open_client: Open) -> None:
    other = make_certificates(tmp_path / "other")
    client = open_client(EtcdStrategy(tls_endpoint, **_files(other)))
    with pytest.raises(errors.Unavailable, match="certificate"):
        client.read_once()


def test_tls_without_a_client_certificate(tls_endpoint: str, certificates: TlsFiles, open_client: Open) -> None:
    client = open_client(EtcdStrategy(tls_endpoint, ca=str(certificates.ca)))
    with pytest.raises(errors.Unavailable) as caught:
        client.read_once()
    assert tls_endpoint in str(caught.value)


@pytest.mark.long
@pytest.mark.parametrize("call", [soak("read"), "watch"])
def test_client_signs_in_when_authentication_is_turned_on(etcd_cluster_factory, certificates, open_client, call):
    """etcd takes a request without a token as one of the certificate's name, and does not ask for a user."""
    etcd = etcd_cluster_factory(1, tls=certificates, extra_args=["--bcrypt-cost=4"])
    client = open_client(EtcdStrategy(etcd.endpoints, user="root", password=PASSWORD, **_files(certificates)))
    revision = client.put("a")
    etcd.enable_auth(PASSWORD)
    if call == "read":
        assert client.names() == ["a"]
    else:
        assert [event.kv.key for event in client.watch(revision).created().events(1)] == [client.key("a")]


def test_wrong_scheme_has_a_remedy(tls_endpoint: str, etcd_cluster: Cluster, open_client: Open) -> None:
    plain = open_client(EtcdStrategy(tls_endpoint.replace("https://", "http://")))
    with pytest.raises(errors.Unavailable, match="https://"):
        plain.read_once()
    tls = open_client(EtcdStrategy(f"https://{etcd_cluster.endpoints[0]}"))
    with pytest.raises(errors.Unavailable, match="http://"):
        tls.read_once()


def test_renewed_certificate_is_used(
    tls_endpoint: str, certificates: TlsFiles, tmp_path: Path, open_client: Open
) -> None:
    wrong = make_certificates(tmp_path / "other")
    used = {name: tmp_path / f"used.{name}" for name in ("ca", "cert", "key")}
    for name, path in _files(wrong).items():
        used[name].write_bytes(Path(path).read_bytes())
        os.utime(used[name], (0, 0))  # files that are written within milliseconds can have the same time
    client = open_client(EtcdStrategy(tls_endpoint, **{name: str(path) for name, path in used.items()}))
    with pytest.raises(errors.Unavailable):
        client.read_once()
    for name, path in _files(certificates).items():
        used[name].write_bytes(Path(path).read_bytes())
    client.put("a")
    assert client.names() == ["a"]


def test_missing_certificate_files_are_reported(tmp_path: Path) -> None:
    missing = str(tmp_path / "missing.pem")
    strategy = EtcdStrategy("https://localhost:1", ca=missing)
    with pytest.raises(errors.ConfigurationInvalid, match=r"missing\.pem"):
        strategy.read(b"x", deadline=float("inf"))
    with pytest.raises(errors.ConfigurationInvalid):
        EtcdStrategy("https://localhost:1", cert=missing)
    strategy.close()
