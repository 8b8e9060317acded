"""If TLS keeps nodes apart, their errors, their problems and their logs say so. All handshakes are real."""

import asyncio
import socket
import ssl
import threading
from contextlib import suppress
from unittest.mock import patch

import pytest
from aiohttp import ClientError, ClientSession

from etcdmeta.agent.client_errors import explain_client_error
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import NotAcknowledged, ShardUnavailable, Unavailable
from etcdmeta.node.wire import encoding
from etcdmeta.node.wire.client import KnownPeers, NodeClient
from etcdmeta.node.wire.server import NodeServer
from etcdmeta.replication import Destination, Ticket
from tests.agent.certs import Authority, write
from tests.node.test_problems import rig, wait_for_problems, wait_for_screen  # noqa: F401
from tests.rigs.nodes import make_points
from tests.rigs.waiting import TIMEOUT

HANGS_UP = "client certificate"
"""Newer versions of asyncio may send an alert, and then the words differ."""


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder, authority = tmp_path_factory.mktemp("certificates"), Authority()
    issued = {
        "good": authority.server(),
        "expired": authority.server(expired=True),
        "foreign": Authority().server(),
        "another name": authority.client("a.example"),
    }
    return {name: ServerCertificates(write(folder / name, each, authority.pem)) for name, each in issued.items()}


@pytest.mark.parametrize(
    ("own", "theirs", "cause", "logged"),
    [
        ("foreign", "good", HANGS_UP, "unable to get local issuer certificate"),
        ("expired", "good", HANGS_UP, "certificate has expired"),
        ("good", "foreign", "its certificate is not accepted: unable to get local issuer", ""),
        ("good", "expired", "its certificate is not accepted: certificate has expired", ""),
        ("good", "another name", "its certificate is not valid for this host", ""),
        ("good", "none", "it does not speak TLS", ""),
        ("none", "good", "requires TLS", "http request"),
    ],
)
def test_probes_and_requests_name_the_fault(rig, certificates, caplog, own, theirs, cause, logged):  # noqa: F811
    async def refuse():
        raise Unavailable("the handshake has succeeded")

    async def ask():
        server = NodeServer(refuse, [], certificates.get(theirs), None, print)
        client, host = NodeClient(certificates.get(own), KnownPeers(1)), rig.reserve_address()
        await server.start("127.0.0.1", int(host.partition(":")[2]))
        try:
            assert cause in await client.probe(2, host)
            to = Destination(2, host, Ticket(1, 1, 2, 1, 0, 0))
            for body in (b"[]", bytes(2_000_000)):
                with pytest.raises(ShardUnavailable, match=cause) as raised:
                    async with client.request("POST", to, encoding.WRITE_PATH, body=body):
                        pass
                assert raised.value.remedy
        finally:
            await client.close()
            await server.stop()

    asyncio.run(ask())
    warnings = [record.getMessage() for record in caplog.records if "TLS handshake" in record.getMessage()]
    if logged:
        (warning,) = warnings  # There is one for many handshakes.
        assert "127.0.0.1" in warning
        assert logged in warning


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_server_that_sends_an_alert(certificates, version):
    """Databases behind --data-url and nodes in other languages do that."""
    files = certificates["good"].tls
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=files.client_ca)
    context.load_cert_chain(files.cert, files.key)
    context.verify_mode, context.maximum_version = ssl.CERT_REQUIRED, version

    def serve():
        with context.wrap_socket(listening.accept()[0], server_side=True, do_handshake_on_connect=False) as connection:
            with suppress(OSError):
                connection.do_handshake()
            has_failed.wait(TIMEOUT)  # A reset could overtake the alert.

    async def ask(url):
        async with ClientSession() as session:
            await session.post(url, ssl=certificates["foreign"].mutual_tls().client)

    has_failed = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(ClientError) as raised:
            asyncio.run(ask(f"https://127.0.0.1:{listening.getsockname()[1]}"))
        has_failed.set()
        thread.join()
    assert explain_client_error(raised.value, uses_tls=True).cause == "it refuses the client certificate: unknown ca"


@pytest.mark.long
def test_the_screens_name_certificates_until_the_files_are_renewed(rig, tmp_path):  # noqa: F811
    authority = Authority()
    for name in "ab":
        rig.start_nodes(1, config={"tls": write(tmp_path / name, authority.server(), authority.pem)})
    shard = rig.create_shard(replicas=1)
    (owner,), (asker,) = shard.owners, shard.others
    folder = asker.config.tls.cert.parent

    write(folder, authority.server(expired=True), authority.pem)
    with pytest.raises(NotAcknowledged, match=HANGS_UP):
        asker.write(shard.database, make_points(1), timeout=1)
    wait_for_screen(rig, "health", 11, HANGS_UP, "--tls-client-ca", f"n{asker.node_id} cannot reach n{owner.node_id}")

    write(folder, authority.server(), authority.pem)
    wait_for_problems(rig)


@pytest.mark.long
def test_a_node_whose_certificate_has_expired_is_unreachable_and_may_be_stopped(rig, tmp_path):  # noqa: F811
    authority = Authority()
    for name in "abc":
        rig.start_nodes(1, config={"tls": write(tmp_path / name, authority.server(), authority.pem)})
    expired, partner = rig.create_shard(replicas=2).owners
    write(expired.config.tls.cert.parent, authority.server(expired=True), authority.pem)
    expired.stop()
    with patch("etcdmeta.dataplane.base_node.check_own_certificate"):  # Open connections would outlast the certificate.
        rig.make_successor(expired).start()
    wait_for_screen(rig, "health", 11, f"unreachable: n{expired.node_id}", "certificate has expired")
    rig.do(f"node ok-to-stop {expired.node_id} --wait")
    assert rig.run(f"node ok-to-stop {partner.node_id}").code == 4
