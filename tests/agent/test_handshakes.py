"""TLS between real servers and clients: accepted certificates, the rights of clients, and certificate rotation."""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

import grpc
import pytest

from etcdmeta.agent.authorization import CertificateAuthorizer, Rules
from etcdmeta.agent.tls import ServerCertificates, ServerTls
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.errors import PermissionDenied, Unauthenticated, Unavailable
from etcdmeta.rpc.commands import command_to_wire
from etcdmeta.rpc.errors import DETAILS_KEY, error_from_status
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb import agent_pb2_grpc
from etcdmeta.store import new_operation_id
from etcdmeta.testing.stores import local_store, serve_agent
from tests.agent.certs import Authority, Certificate, client_credentials, replace, write
from tests.agent.client import SECONDS, status_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import MetaStore
    from etcdmeta.testing.stores import InProcessAgent


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


@pytest.fixture(scope="module")
def store() -> Iterator[MetaStore]:
    with local_store() as store:
        yield store


ALL_READ = Rules(read=("*",))


@contextmanager
def agent(
    store: MetaStore, tls: ServerTls, rules: Rules = ALL_READ
) -> Iterator[tuple[InProcessAgent, ServerCertificates]]:
    certificates = ServerCertificates(tls)
    authorizer = CertificateAuthorizer(rules, tls)
    with serve_agent(store, authorise=authorizer, certificates=certificates) as serving:
        yield serving, certificates


@contextmanager
def stub(
    serving: InProcessAgent, trusted: bytes, certificate: Certificate | None
) -> Iterator[agent_pb2_grpc.MetadataStub]:
    """A new connection. Errors that the agent has sent are raised as exceptions of `etcdmeta.errors`."""
    options = (("grpc.use_local_subchannel_pool", 1),)
    with grpc.secure_channel(serving.address, client_credentials(trusted, certificate), options) as channel:
        try:
            yield agent_pb2_grpc.MetadataStub(channel)
        except grpc.RpcError as error:
            if any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ()):
                raise error_from_status(status_of(error)) from None
            raise


def ask(serving: InProcessAgent, trusted: bytes, certificate: Certificate | None) -> str:
    with stub(serving, trusted, certificate) as service:
        return service.Status(pb.StatusRequest(), timeout=SECONDS).cluster


def execute(
    serving: InProcessAgent, trusted: bytes, certificate: Certificate | None, database: str
) -> pb.ExecuteResponse:
    operation = pb.Operation(id=new_operation_id(), command=command_to_wire(CreateDatabase(name=database)))
    with stub(serving, trusted, certificate) as service:
        return service.Execute(pb.ExecuteRequest(operations=[operation], actor="me"), timeout=SECONDS)


@pytest.fixture(scope="module")
def mutual(
    store: MetaStore, authority: Authority, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[InProcessAgent]:
    tls = write(tmp_path_factory.mktemp("mutual"), authority.server(), authority.pem)
    rules = Rules.parse(
        read=["*.example", "dashboard"], execute=["ops.db.example", "node-*.db.example"], join=["node-*.db.example"]
    )
    with agent(store, tls, rules) as (serving, _):
        yield serving


# --- Which certificates are accepted.


@pytest.mark.parametrize("kind", ["no certificate", "expired", "another authority", "another authority's ops"])
def test_other_clients_are_refused_and_get_a_helpful_error(
    mutual: InProcessAgent, authority: Authority, kind: str, tmp_path: Path
) -> None:
    certificate = {
        "no certificate": lambda: None,
        "expired": lambda: authority.client("ops.db.example", expired=True),
        "another authority": lambda: Authority().client("dashboard.example"),
        "another authority's ops": lambda: Authority().client("ops.db.example"),
    }[kind]()
    with pytest.raises(grpc.RpcError) as caught:
        ask(mutual, authority.pem, certificate)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    with pytest.raises(
        Unavailable, match=r"expired at .* renew .*shown.pem" if kind == "expired" else "--cert"
    ) as caught:
        strategy_status(mutual, tmp_path, authority.pem, certificate)
    assert (str(tmp_path) if kind == "expired" else mutual.address) in str(caught.value)
    assert ask(mutual, authority.pem, authority.client("dashboard.example")) == "default"


@pytest.mark.parametrize(("kind", "message"), [("unknown", "local issuer"), ("expired", "expired")])
def test_a_client_refuses_an_untrusted_agent_and_reports_why(
    store: MetaStore, authority: Authority, kind: str, message: str, tmp_path: Path
) -> None:
    tls = write(tmp_path / "agent", authority.server(expired=kind == "expired"), authority.pem)
    trusted = authority.pem if kind == "expired" else Authority().pem
    remedy = "renew the certificate of that agent" if kind == "expired" else "--cacert"
    with agent(store, tls) as (serving, _), pytest.raises(Unavailable, match=remedy) as caught:
        strategy_status(serving, tmp_path, trusted, authority.client("a.example"))
    assert message in str(caught.value)


def strategy_status(serving: InProcessAgent, directory: Path, trusted: bytes, certificate: Certificate | None) -> None:
    """Asks for the status with `AgentStrategy` and certificate files, like a process that uses ``agents://``."""
    paths = {"ca": directory / "trusted.pem", "cert": directory / "shown.pem", "key": directory / "shown.key"}
    replace(paths["ca"], trusted)
    if certificate is not None:
        replace(paths["cert"], certificate.cert)
        replace(paths["key"], certificate.key)
    strategy = AgentStrategy(
        f"agents://{serving.address}", **{name: str(path) for name, path in paths.items() if path.exists()}
    )
    try:
        strategy.status(serving.address, deadline=time.monotonic() + SECONDS)
    finally:
        strategy.close()


# --- The rights of clients.


def database_names(snapshot: Snapshot) -> set[str]:
    return {database.name for database in snapshot.databases()}


def test_the_right_to_read_does_not_include_executing(
    mutual: InProcessAgent, authority: Authority, store: MetaStore
) -> None:
    certificate = authority.client("x.ops.db.example", common_name="dashboard")
    assert ask(mutual, authority.pem, certificate) == "default"
    with pytest.raises(PermissionDenied, match="--allow-execute") as caught:
        execute(mutual, authority.pem, certificate, "stolen")
    assert caught.value.value == "dashboard"
    assert "x.ops.db.example" in str(caught.value)
    assert "stolen" not in database_names(store.snapshot())


def test_a_rule_allows_to_execute_and_the_history_has_the_name(
    mutual: InProcessAgent, authority: Authority, store: MetaStore
) -> None:
    answer = execute(mutual, authority.pem, authority.client("node-7.db.example"), "allowed")
    assert answer.outcomes[0].changed
    store.wait_for(lambda snapshot: "allowed" in database_names(snapshot), timeout=SECONDS)
    newest = store.history()[-1]
    assert "me" in newest.actor
    assert "node-7.db.example" in newest.actor


def test_the_right_to_execute_does_not_include_joining(mutual: InProcessAgent, authority: Authority) -> None:
    with (
        pytest.raises(PermissionDenied, match="--allow-join"),
        stub(mutual, authority.pem, authority.client("ops.db.example")) as service,
    ):
        service.Join(pb.JoinRequest(), timeout=SECONDS)


def test_streams_require_the_right_to_read(store: MetaStore, authority: Authority, tmp_path: Path) -> None:
    tls = write(tmp_path, authority.server(), authority.pem)
    with agent(store, tls, Rules.parse(read=["*.readers.example"])) as (serving, _):
        with stub(serving, authority.pem, authority.client("a.readers.example")) as service:
            assert next(service.Fetch(pb.FetchRequest(), timeout=SECONDS)).revision > 0
        with (
            pytest.raises(PermissionDenied, match="--allow-read"),
            stub(serving, authority.pem, authority.client("a.example")) as service,
        ):
            next(service.Watch(pb.WatchRequest(), timeout=SECONDS))


def test_without_a_client_authority_clients_have_no_names(
    store: MetaStore, authority: Authority, tmp_path: Path
) -> None:
    tls = write(tmp_path, authority.server(), None)
    with agent(store, tls, Rules()) as (serving, _), pytest.raises(Unauthenticated, match="--tls-client-ca"):
        ask(serving, authority.pem, None)
    with agent(store, tls, Rules.parse(read=["*"])) as (serving, _):
        assert ask(serving, authority.pem, None) == "default"
        # Names in certificates that the agent does not verify are ignored.
        assert ask(serving, authority.pem, Authority().client("ops.db.example")) == "default"
        with pytest.raises(Unauthenticated, match="--tls-client-ca"):
            execute(serving, authority.pem, Authority().client("ops.db.example"), "stolen")


# --- Certificate rotation.


@pytest.mark.parametrize("how", ["by itself", "reload"])
def test_certificates_rotate_while_running(store: MetaStore, authority: Authority, tmp_path: Path, how: str) -> None:
    """First the agent gets a certificate of another authority, then the authority of its clients changes."""
    other = Authority()
    tls = write(tmp_path, authority.server(), authority.pem)

    def rotate(certificates: ServerCertificates) -> None:
        if how == "reload":
            assert certificates.reload()

    with (
        agent(store, tls) as (serving, certificates),
        stub(serving, authority.pem, authority.client("a.example")) as existing,
    ):
        assert existing.Status(pb.StatusRequest(), timeout=SECONDS).cluster == "default"
        write(tmp_path, other.server(), authority.pem)
        rotate(certificates)
        assert ask(serving, other.pem, authority.client("a.example")) == "default"
        expect_refused_handshake(lambda: ask(serving, authority.pem, authority.client("a.example")))
        write(tmp_path, other.server(), other.pem)
        rotate(certificates)
        assert ask(serving, other.pem, other.client("a.example")) == "default"
        expect_refused_handshake(lambda: ask(serving, other.pem, authority.client("a.example")))
        # An existing connection keeps working.
        assert existing.Status(pb.StatusRequest(), timeout=SECONDS).cluster == "default"


def test_invalid_new_files_are_ignored_until_they_are_repaired(
    store: MetaStore, authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    other, client = Authority(), authority.client("a.example")
    tls = write(tmp_path, authority.server(), authority.pem)
    with agent(store, tls) as (serving, _):
        new_certificate = other.server()
        replace(tls.cert, new_certificate.cert)  # without the new key, the files do not match
        for _ in range(3):
            assert ask(serving, authority.pem, client) == "default"
        warnings = [
            text for name, level, text in caplog.record_tuples if (name, level) == ("etcdmeta.agent", logging.WARNING)
        ]
        assert len(warnings) == 1, "one warning per change of the files, not per client"
        assert "keeping the old certificates" in warnings[0]
        replace(tls.key, new_certificate.key)
        assert ask(serving, other.pem, client) == "default"


def test_two_ports_with_the_same_files_both_rotate(store: MetaStore, authority: Authority, tmp_path: Path) -> None:
    other, client = Authority(), authority.client("a.example")
    tls = write(tmp_path, authority.server(), authority.pem)
    certificates = ServerCertificates(tls)
    authorizer = CertificateAuthorizer(ALL_READ, tls)
    with (
        serve_agent(store, authorise=authorizer, certificates=certificates) as first,
        serve_agent(store, authorise=authorizer, certificates=certificates) as second,
    ):
        for serving in (first, second):
            assert ask(serving, authority.pem, client) == "default"
        write(tmp_path, other.server(), authority.pem)
        for serving in (first, second):
            assert ask(serving, other.pem, client) == "default"


def expect_refused_handshake(call: Callable[[], object]) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
