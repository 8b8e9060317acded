"""Invalid input and unusable endpoints: each raises a typed error with a rule and a remedy, and writes nothing."""

from __future__ import annotations

import os
import secrets
import socket
import threading
from typing import TYPE_CHECKING, Any

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.commands.query import CreateContinuousQuery
from tests.sizes import soak
from tests.store.invariants import check_cache
from tests.store.worlds import World, etcd_world

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.embedded import Cluster
    from etcdmeta.testing.plugin import ClusterFactory

LONGEST = "ü" * 127 + "x"
"""255 bytes of UTF-8."""

GOOD_NAMES = {
    "plain": "name",
    "spaces": "two response",
    "percent": "%2F=%00",
    "255 bytes": LONGEST,
    "right to left": "\u05d0\u05d1\u05d2",
    "emoji": "\U0001f4c8\U0001f680",
    "dots within": "a.b..c",
}
BAD_NAMES = {
    "empty": "",
    "slash": "a/b",
    "backslash": "a\\b",
    "dot": ".",
    "dots": "..",
    "NUL": "a\0b",
    "newline": "a\nb",
    "not UTF-8": os.fsdecode(b"\xff\xfe"),
    "half a surrogate pair": "\ud83d",
    "256 bytes": LONGEST + "x",
    "an override of direction": "a\u202eb",
    "no-break space": "a\u00a0b",
}


def cases(names: dict[str, str], *in_ci: str) -> list[Any]:
    """Returns the names as cases. CI runs only some of them here, because `tests/model` checks the rules."""
    return [(pytest.param if key in in_ci else soak)(name, id=key) for key, name in names.items()]


@pytest.fixture(scope="module")
def world(etcd_cluster: Cluster) -> Iterator[World]:
    """Shared by all tests, because most of them write nothing. The others write only to databases of their own."""
    world = etcd_world(etcd_cluster, f"test-{secrets.token_hex(6)}")
    yield world
    world.close()


@pytest.fixture(scope="module")
def store(world: World) -> MetaStore:
    store = world.open()
    store.add_node("a:1")
    store.create_database("metrics")
    store.create_user("bob", "secret")
    return store


def expect_refusal(
    world: World, kind: type[errors.EtcdMetaError], call: Callable[[], Any], *, remedy: bool = False
) -> errors.EtcdMetaError:
    """Check that a call raises this kind of error and writes nothing. Returns the error."""
    before = world.records(), world.ledger()
    with pytest.raises(kind) as caught:
        call()
    assert (world.records(), world.ledger()) == before
    error = caught.value
    assert error.message
    assert error.rule is not None
    assert error.remedy is not None or not remedy
    str(error).encode("utf-8", "surrogateescape")
    return error


# --- Names.


@pytest.mark.parametrize("name", cases(GOOD_NAMES, "percent", "255 bytes", "emoji"))
def test_names_in_any_script_are_stored_unchanged(world: World, store: MetaStore, name: str) -> None:
    store.create_database(name)
    store.create_policy(name, name, duration="1d")
    store.create_continuous_query(name, name, f"select {name}")
    store.create_subscription(name, name, name, "ALL", ["udp://h:1"])
    store.create_user(name, "secret")
    store.grant(name, name, "read")
    other = world.open()
    snapshot = other.snapshot()
    assert name in [database.name for database in snapshot.databases()]
    assert snapshot.policy(name, name).subscription(name).name == name
    assert snapshot.database(name).query(name).query == f"select {name}"
    assert snapshot.privileges(snapshot.user(name)) == {name: "read"}
    assert name in store.history(limit=2)[0].summary or not name.isascii() or "%" in name
    check_cache(world, other)
    store.drop_database(name)
    check_cache(world, store)


@pytest.mark.parametrize("name", cases(BAD_NAMES, "empty", "slash", "not UTF-8", "256 bytes"))
def test_invalid_names_of_databases_and_policies(world: World, store: MetaStore, name: str) -> None:
    for call in (
        lambda: store.create_database(name),
        lambda: store.create_policy("metrics", name, duration="1d"),
        lambda: store.alter_policy("metrics", "autogen", new_name=name),
    ):
        error = expect_refusal(world, errors.InvalidName, call)
        assert error.value == name


@pytest.mark.parametrize("name", [soak(""), "a\0b", soak(os.fsdecode(b"\xff")), "\ud83d", LONGEST + "x"])
def test_invalid_names_of_queries_subscriptions_and_users(world: World, store: MetaStore, name: str) -> None:
    for call in (
        lambda: store.create_continuous_query("metrics", name, "select 1"),
        lambda: store.create_subscription("metrics", "autogen", name, "ALL", ["udp://h:1"]),
        lambda: store.create_user(name, "secret"),
    ):
        expect_refusal(world, errors.InvalidName, call)


@pytest.mark.parametrize(
    "name", cases({**BAD_NAMES, "unknown": "none"}, "empty", "not UTF-8", "half a surrogate pair", "unknown")
)
def test_invalid_name_is_not_found(world: World, store: MetaStore, name: str) -> None:
    before = world.records(), world.ledger()
    for call in (
        lambda: store.drop_database(name),
        lambda: store.drop_user(name),
        lambda: store.drop_continuous_query("metrics", name),
        lambda: store.snapshot().database(name),
    ):
        with pytest.raises((errors.NotFound, errors.InvalidName)):
            call()
    assert (world.records(), world.ledger()) == before


@pytest.mark.parametrize("cluster", ["a/b", "", "/", "..", "-x", "a b", "x" * 64, "ü", "prod/", "\0"])
def test_invalid_cluster_names(etcd_cluster: Cluster, world: World, cluster: str) -> None:
    before = world.revision()
    with pytest.raises(errors.InvalidName) as caught:
        MetaStore.open(etcd_cluster.endpoints, cluster=cluster)
    assert caught.value.value == cluster
    assert caught.value.rule is not None
    assert caught.value.remedy is not None
    assert world.revision() == before


# --- Durations, times, numbers and addresses.


@pytest.mark.parametrize(
    "duration",
    [
        "106752d",
        "",
        2**63,
        -1,
        *map(soak, ["9223372036854775808ns", "99999999999999999999w", "-1h", "h", "1 h", "1y", "1.5"]),
    ],
)
def test_invalid_durations(world: World, store: MetaStore, duration: str | int) -> None:
    for call in (
        lambda: store.create_database("new", duration=duration),
        lambda: store.create_policy("metrics", "p", duration=duration),
        lambda: store.alter_policy("metrics", "autogen", group_duration=duration),
    ):
        expect_refusal(world, errors.InvalidDuration, call)


@pytest.mark.parametrize(
    "at",
    [-(2**63), 2**63 - 1, 2**63, soak(-(2**80)), soak(2**200)],
    ids=["1677", "2262", "overflow", "far past", "far future"],
)
def test_times_outside_of_the_allowed_range(world: World, store: MetaStore, at: int) -> None:
    for call in (
        lambda: store.create_shard_group("metrics", "", at=at),
        lambda: store.truncate_shard_groups(at, force=True),
        lambda: store.precreate_shard_groups(at),
        lambda: store.prune_shard_groups(at),
    ):
        assert expect_refusal(world, errors.InvalidTime, call).value == at


@pytest.mark.parametrize("at", [-(2**63) + 2, 2**63 - 3], ids=["first", "last"])
def test_first_and_last_allowed_time(world: World, store: MetaStore, at: int) -> None:
    store.create_database(f"at {at}")
    assert store.create_shard_group(f"at {at}", "", at=at).contains(at)
    check_cache(world, store)
    # The end of a group is exclusive, and there is no later time that could be the end.
    expect_refusal(world, errors.InvalidTime, lambda: store.create_shard_group("metrics", "", at=2**63 - 2))


@pytest.mark.long
def test_other_invalid_values(world: World, store: MetaStore) -> None:
    cases: list[tuple[type[errors.EtcdMetaError], Callable[[], Any]]] = [
        (errors.ReplicationFactorTooLow, lambda: store.create_database("new", replicas=0)),
        (errors.InvalidInput, lambda: store.create_database("new", replicas=2**32)),
        (errors.InvalidInput, lambda: store.create_database("new", replicas="two")),  # type: ignore[arg-type]
        (errors.InvalidAddress, lambda: store.add_node("")),
        (errors.InvalidAddress, lambda: store.add_node("a:99999")),
        (errors.InvalidAddress, lambda: store.add_node("a b:1")),
        (errors.InvalidInput, lambda: store.add_node("b:1", {"": "x"})),
        (errors.InvalidInput, lambda: store.add_node("b:1", {"rack": "x" * 300})),
        (errors.InvalidInput, lambda: store.add_node("b:1", {"rack": "\ud83d"})),
        (errors.InvalidAddress, lambda: store.create_subscription("metrics", "autogen", "s", "ALL", ["gopher://h:1"])),
        (errors.InvalidInput, lambda: store.create_subscription("metrics", "autogen", "s", "ALL", [])),
        (errors.InvalidInput, lambda: store.create_subscription("metrics", "autogen", "s", "SOME", ["udp://h:1"])),
        (errors.InvalidInput, lambda: store.create_continuous_query("metrics", "q", " ")),
        (errors.InvalidInput, lambda: store.create_continuous_query("metrics", "q", "\ud83d")),
        (errors.InvalidInput, lambda: store.create_user("new", "")),
        (errors.InvalidInput, lambda: store.create_user("new", "x" * 73)),
        (errors.InvalidInput, lambda: store.create_user("new", "a\0b")),
        (errors.InvalidInput, lambda: store.grant("bob", "metrics", "everything")),
    ]
    for kind, call in cases:
        expect_refusal(world, kind, call)


@pytest.mark.long
def test_record_that_is_too_large(world: World, store: MetaStore) -> None:
    store.create_database("large")
    for size in (1 << 20, 5 << 20):
        expect_refusal(
            world,
            errors.EtcdMetaError,
            lambda size=size: store.create_continuous_query("large", "q", "x" * size),
            remedy=True,
        )
    with pytest.raises((errors.RecordTooLarge, errors.CommandTooLarge)):
        store.create_continuous_query("large", "q", "x" * (2 << 20))
    store.create_continuous_query("large", "q", "x" * 900_000)
    check_cache(world, store)
    store.drop_database("large")


def test_errors_do_not_show_passwords(world: World, store: MetaStore) -> None:
    secret = "correct horse" + "x" * 70
    for call in (
        lambda: store.create_user("new", secret),
        lambda: store.set_password("bob", secret),
        lambda: store.set_password("nobody", "correct horse"),
    ):
        with pytest.raises(errors.EtcdMetaError) as caught:
            call()
        assert "correct horse" not in f"{caught.value} {caught.value!r} {caught.value.value!r}"


# --- Endpoints.


@pytest.fixture
def start_server() -> Iterator[Callable[[bytes], str]]:
    """A function that starts a server which sends the same bytes to every client. It returns the address."""
    listeners: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def serve(listener: socket.socket, response: bytes) -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            with connection:
                connection.settimeout(5)
                try:
                    connection.sendall(response)
                    while connection.recv(4096):
                        pass
                except OSError:
                    continue

    def make(response: bytes) -> str:
        listener = socket.create_server(("127.0.0.1", 0))
        listeners.append(listener)
        threads.append(threading.Thread(target=serve, args=(listener, response)))
        threads[-1].start()
        return "{}:{}".format(*listener.getsockname())

    yield make
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
    for thread in threads:
        thread.join(10)


@pytest.mark.long
@pytest.mark.parametrize(
    "response",
    [b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi", b"SSH-2.0-OpenSSH_9.2\r\n", bytes(range(255, 0, -1)) * 4],
    ids=["http", "ssh", "noise"],
)
def test_endpoint_that_is_not_etcd(start_server: Callable[[bytes], str], response: bytes) -> None:
    address = start_server(response)
    with pytest.raises(errors.NotEtcd) as caught:
        MetaStore.open(address, timeout=2.0)
    assert address in str(caught.value)
    assert caught.value.remedy is not None


@pytest.mark.parametrize("endpoints", ["", ",", "a b:1", "host:port", "ftp://h:1", "agent://", "h:99999", []])
def test_invalid_endpoints(endpoints: str | list[str]) -> None:
    with pytest.raises((errors.InvalidAddress, errors.ConfigurationInvalid)) as caught:
        MetaStore.open(endpoints, timeout=1.0)
    assert caught.value.rule is not None or caught.value.remedy is not None


def test_endpoint_without_a_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = "{}:{}".format(*taken.getsockname())
    with pytest.raises(errors.Unavailable) as caught:
        MetaStore.open(address, timeout=1.0)
    assert address in str(caught.value)
    assert caught.value.remedy is not None


# --- An etcd that cannot be used.


@pytest.mark.long
def test_refused_credentials(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory(1, extra_args=["--bcrypt-cost=4"])
    cluster.etcdctl("user", "add", "eve", "--interactive=false", stdin="pw\n")
    cluster.enable_auth("rootpw")
    with MetaStore.open(cluster.endpoints, user="root", password="rootpw") as store:
        store.init_cluster()
        store.create_user("bob", "secret")
    cases: list[tuple[type[errors.EtcdMetaError], dict[str, Any]]] = [
        (errors.Unauthenticated, {"user": "root", "password": "wrong horse"}),
        (errors.Unauthenticated, {"user": "nobody", "password": "rootpw"}),
        (errors.AccessRefused, {}),
        (errors.PermissionDenied, {"user": "eve", "password": "pw"}),
        (errors.ConfigurationInvalid, {"user": "root"}),
    ]
    before = cluster.revision()
    for kind, credentials in cases:
        with pytest.raises(kind) as caught:
            MetaStore.open(cluster.endpoints, timeout=5.0, **credentials)
        assert caught.value.remedy is not None, credentials
        assert "wrong horse" not in f"{caught.value!r}{caught.value.value!r}"
    assert cluster.revision() == before


@pytest.mark.long
def test_user_with_read_permission_cannot_write(etcd_cluster_factory: ClusterFactory) -> None:
    cluster = etcd_cluster_factory(1, extra_args=["--bcrypt-cost=4"])
    cluster.etcdctl("role", "add", "reader")
    for prefix in ("state/", "ledger/"):
        cluster.etcdctl("role", "grant-permission", "reader", "read", "--prefix", f"/etcdmeta/default/{prefix}")
    cluster.etcdctl("user", "add", "ann", "--interactive=false", stdin="pw\n")
    cluster.etcdctl("user", "grant-role", "ann", "reader")
    cluster.enable_auth("rootpw")
    with (
        MetaStore.open(cluster.endpoints, user="root", password="rootpw") as writer,
        MetaStore.open(cluster.endpoints, user="ann", password="pw") as reader,
    ):
        writer.init_cluster()
        writer.create_database("metrics")
        assert reader.read_consistent().database("metrics").name == "metrics"
        assert len(reader.history()) == 2
        before = cluster.revision()
        for command in (
            CreateContinuousQuery(database="metrics", name="q", query="select 1"),
            CreateContinuousQuery(database="metrics", name="r", query="select 1"),
        ):
            with pytest.raises(errors.PermissionDenied) as caught:
                reader.execute(command)
            assert caught.value.remedy is not None
        assert cluster.revision() == before
