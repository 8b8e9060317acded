"""What the certificates of users and readers get over time. tests/access has the ports and routes."""

import ssl
import time
from contextlib import ExitStack
from dataclasses import replace
from http.client import HTTPSConnection
from unittest.mock import patch

import grpc
import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig, Rules
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.backup.sources import read_source
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb.agent_pb2_grpc import MetadataStub
from tests.agent import certs
from tests.rigs.nodes import NodeRig
from tests.rigs.waiting import TIMEOUT, wait_until

SECRET = "s3cr3t"
DESTINATIONS = (f"http://kapacitor:{SECRET}@h1:9092", f"https://h2:9092/write?p={SECRET}&db=a", "udp://h3:9")
HIDDEN = ("http://…@h1:9092", "https://h2:9092/write?p=…&db=a", "udp://h3:9")
RULES = Rules(read=("*.app.example",), execute=("*.ops.example",))


class Site:
    def __init__(self, rig, running):
        self.rig, self._running = rig, running
        self.cluster, self.users = certs.Authority(), certs.Authority()
        (rig.folder / "users.pem").write_bytes(self.users.pem)
        own = certs.write(rig.folder / "node", self.cluster.server(), self.cluster.pem)
        self.tls = replace(own, user_ca=rig.folder / "users.pem")

    def start(self, **config):
        [node] = self.rig.start_nodes(1, config={"tls": self.tls, "rules": RULES} | config)
        return node

    def open(self, node, certificate, **options):
        files = certs.write(self.rig.folder / f"client-{hash(certificate)}", certificate, None)
        options |= {"cacert": str(self.tls.client_ca), "cert": str(files.cert), "key": str(files.key)}
        store = MetaStore.open(f"agents://{node.address}", cluster=self.rig.name, timeout=TIMEOUT, **options)
        return self._running.enter_context(store)

    def connect(self, node, certificate):
        channel = grpc.secure_channel(node.address, certs.client_credentials(self.cluster.pem, certificate))
        return MetadataStub(self._running.enter_context(channel))

    def get(self, node, certificate, target):
        files = certs.write(self.rig.folder / "http-client", certificate, None)
        context = ssl.create_default_context(cafile=self.tls.client_ca)
        context.load_cert_chain(files.cert, files.key)
        connection = HTTPSConnection(node.config.host, timeout=TIMEOUT, context=context)
        self._running.callback(connection.close)
        connection.request("GET", target)
        return connection.getresponse().status

    def subscribe(self, name):
        self.rig.store.create_database("metrics", replicas=1)
        self.rig.store.create_subscription("metrics", "", name, "ALL", DESTINATIONS)


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig, ExitStack() as running:
        yield Site(rig, running)


def list_destinations(store):
    return [each.destinations for each in store.read_consistent().policy("metrics").subscriptions()]


# --- The secrets of subscriptions


def test_only_nodes_and_admins_see_the_secrets_of_subscriptions(site):
    site.subscribe("listed")
    site.rig.store.create_user("ann", "password", admin=True)
    node = site.start()
    reader = site.open(node, site.cluster.client("a.app.example"))
    trusted = (
        site.cluster.client("127.0.0.1"),
        site.cluster.client("a.ops.example"),
        site.users.client(common_name="ann"),
    )
    others = [site.open(node, certificate) for certificate in trusted]
    site.subscribe("watched")
    assert list_destinations(reader) == [HIDDEN] * 2
    assert [list_destinations(store) for store in others] == [[DESTINATIONS] * 2] * 3


def test_no_call_of_a_reader_shows_a_secret(site):
    store = site.rig.store
    site.subscribe("dropped")
    old = store.read_consistent()
    policy = old.policy("metrics")
    key = store.keyspace.absolute(keys.subscription(policy.database.id, policy.id, "damaged"))
    damage = Transaction((), (Put(key, b"\xff" + SECRET.encode()),))
    store.strategy.transact(damage, deadline=time.monotonic() + TIMEOUT)
    store.drop_subscription("metrics", "", "dropped")
    node = site.start()
    stub = site.connect(node, site.cluster.client("a.app.example"))
    position = stub.Status(pb.StatusRequest(), timeout=TIMEOUT).position
    node.store.create_subscription("metrics", "", "kept", "ALL", DESTINATIONS)
    start, end = store.keyspace.state_range
    watch = stub.Watch(pb.WatchRequest(revision=1), timeout=TIMEOUT)
    responses = {
        "the snapshot": list(stub.Fetch(pb.FetchRequest(), timeout=TIMEOUT)),
        "the changes": list(stub.Fetch(pb.FetchRequest(position=position), timeout=TIMEOUT)),
        "a watch's snapshot": [next(watch), next(watch)],
        "a read": [stub.Read(pb.ReadRequest(key=start, range_end=end), timeout=TIMEOUT)],
        "an old read": [stub.Read(pb.ReadRequest(key=start, range_end=end, revision=old.revision), timeout=TIMEOUT)],
    }
    watch.cancel()
    for name, messages in responses.items():
        sent = b"".join(message.SerializeToString() for message in messages)
        assert (HIDDEN[0].encode() in sent, SECRET.encode() in sent) == (True, False), name
    ledger = store.keyspace.absolute(b"ledger/")
    history = stub.Read(pb.ReadRequest(key=ledger, range_end=keys.prefix_end(ledger)), timeout=TIMEOUT)
    assert (b"create subscription" in history.SerializeToString(), SECRET in str(history)) == (True, False)


def test_hidden_secrets_do_not_get_into_a_recovery_unnoticed(site, tmp_path):
    node, reader = site.start(), site.cluster.client("a.app.example")
    assert list(site.connect(node, reader).Fetch(pb.FetchRequest(last_good=True), timeout=TIMEOUT))
    site.subscribe("kept")
    node.store.read_consistent()
    with pytest.raises(grpc.RpcError, match="may only read"):
        list(site.connect(node, reader).Fetch(pb.FetchRequest(last_good=True), timeout=TIMEOUT))
    site.open(node, reader, cache_file=tmp_path / "reader.cache").close()
    assert "lacks the tokens" in read_source(tmp_path / "reader.cache", site.rig.name).warning
    node.stop(TIMEOUT)
    assert not read_source(node.config.data_dir / "picture.cache", site.rig.name).warning


def test_an_agent_that_may_only_read_gets_whole_records_or_none(site):
    node = site.start()
    files = certs.write(site.rig.folder / "reader", site.cluster.client("a.app.example"), None)
    tls = {"cacert": str(site.tls.client_ca), "cert": str(files.cert), "key": str(files.key)}
    config = AgentConfig(join=(node.address,), listen="127.0.0.1:0", cluster=site.rig.name, timeout=TIMEOUT, **tls)
    with Agent(config) as agent:
        site.subscribe("kept")
        wait_until(lambda: "may only read" in str(agent.store.freshness().problem), agent.store.freshness)
        assert not any(
            policy.subscriptions() for view in agent.store.latest().databases() for policy in view.policies()
        )
    with pytest.raises(errors.PermissionDenied, match="may only read"), Agent(config):
        pass


@pytest.mark.long
def test_an_agent_follows_a_peer_only_until_that_would_hide_a_secret(site, proxy_factory):
    own = certs.write(site.rig.folder / "peer", site.cluster.client("127.0.0.1", "peer.example"), site.cluster.pem)
    site.start(tls=own, rules=Rules(read=("*",), join=("peer.example",)))
    link = proxy_factory(site.rig.endpoints[0])
    node = site.start(endpoints=(link.address,), sync=False, reconnect_delay=0.1)
    link.cut()
    site.rig.store.create_database("metrics", replicas=1)
    wait_until(lambda: node.store.latest().find_database("metrics") and node.store.internal.follows_peer)
    site.subscribe("kept")
    wait_until(lambda: node.store.freshness().state != "live")
    link.heal()
    wait_until(lambda: node.store.latest().policy("metrics").subscriptions(), node.store.freshness)
    assert [each.destinations for each in node.store.latest().policy("metrics").subscriptions()] == [DESTINATIONS]


# --- When access ends


@pytest.mark.parametrize("has_rule", [False, True])
def test_the_watch_of_an_admin_shows_no_secret_after_its_demotion(site, has_rule):
    site.rig.store.create_user("ann", "password", admin=True)
    node = site.start()
    certificate = site.cluster.client("a.app.example" if has_rule else "a.example", common_name="ann")
    watch = site.connect(node, certificate).Watch(pb.WatchRequest(), timeout=TIMEOUT)
    assert next(watch).opened
    site.rig.store.set_admin("ann", False)
    site.subscribe("later")
    with pytest.raises(grpc.RpcError) as ending:  # noqa: PT012 - it ends at any message
        for message in watch:
            assert SECRET not in str(message)
    assert ending.value.code() is (grpc.StatusCode.UNAVAILABLE if has_rule else grpc.StatusCode.PERMISSION_DENIED)


@pytest.mark.long
def test_a_user_keeps_access_without_etcd_only_for_the_grace(site, proxy_factory):
    site.rig.store.create_user("ann", "password", admin=True)
    links = [proxy_factory(site.rig.endpoints[0]) for _ in range(2)]
    patient, strict = nodes = [
        site.start(endpoints=(link.address,), sync=False, reconnect_delay=0.1, login_grace=grace)
        for link, grace in zip(links, (None, 0), strict=True)
    ]
    ann = site.users.client(common_name="ann")

    def ask(node):
        try:
            site.connect(node, ann).Status(pb.StatusRequest(), timeout=TIMEOUT)
        except grpc.RpcError as error:
            return error.code()
        return grpc.StatusCode.OK

    assert [ask(node) for node in nodes] == [grpc.StatusCode.OK] * 2
    for link in links:
        link.cut()
    wait_until(lambda: ask(strict) is grpc.StatusCode.UNAVAILABLE)
    wait_until(lambda: patient.store.freshness().state == "stale")
    assert ask(patient) is grpc.StatusCode.OK
    for link in links:
        link.heal()


def test_a_cache_that_lags_refuses_no_new_member(site, proxy_factory):
    link = proxy_factory(site.rig.endpoints[0])
    node = site.start(endpoints=(link.address,), sync=False)
    link.hold_answers()
    site.rig.store.add_node("new.db.example:8088")
    read_consistent = node.store.read_consistent
    try:
        with patch.object(node.store, "read_consistent", lambda *rest: (link.heal(), read_consistent(*rest))[1]):
            assert site.get(node, site.cluster.client("new.db.example"), "/shard/read") == 400  # It has no ticket.
    finally:
        link.heal()


# --- The two authorities


@pytest.fixture
def authorities(tmp_path):
    """Returns a function that loads the files of an agent, and the cluster's authority."""
    cluster = certs.Authority()

    def load(users_pem, issuer=cluster, cluster_pem=cluster.pem):
        (tmp_path / "users.pem").write_bytes(users_pem)
        own = certs.write(tmp_path, issuer.server(), cluster_pem)
        return ServerCertificates(replace(own, user_ca=tmp_path / "users.pem"))

    return load, cluster


def test_the_authority_of_users_must_be_separate(authorities):
    load, cluster = authorities
    for users_pem in (cluster.pem, cluster.intermediate().pem, certs.Authority().pem + cluster.pem):
        with pytest.raises(errors.ConfigurationInvalid, match="is not separate"):
            load(users_pem)
    with pytest.raises(errors.ConfigurationInvalid, match=r"cannot use the users' authority .*users\.pem"):
        load(b"")


def test_only_listed_intermediates_belong_to_the_cluster(authorities):
    load, cluster = authorities
    users, listed = certs.Authority(), cluster.intermediate()
    with pytest.raises(errors.ConfigurationInvalid, match="add its intermediate"):
        load(users.pem, issuer=listed)
    certificates = load(users.pem, issuer=listed, cluster_pem=cluster.pem + listed.pem)

    def is_of_cluster(authority):
        first = authority.client().cert.decode().partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER
        return certificates.is_of_cluster(ssl.PEM_cert_to_DER_cert(first))

    issuers = cluster, listed, cluster.intermediate(), users, users.intermediate()
    assert list(map(is_of_cluster, issuers)) == [True, True, False, False, False]


def test_nodes_trust_no_server_of_the_users_authority(authorities):
    load, _ = authorities
    server, client = load(certs.Authority().pem).mutual_tls()
    assert (len(server.get_ca_certs()), len(client.get_ca_certs())) == (2, 1)


def test_the_authority_of_users_needs_mutual_tls(tmp_path):
    without_authority = certs.write(tmp_path, certs.Authority().server(), None)
    with pytest.raises(errors.ConfigurationInvalid, match="add --tls-client-ca"):
        replace(without_authority, user_ca=tmp_path / "users.pem")


def test_text_that_openssl_ignores_is_no_defect(authorities, tmp_path):
    """Only with the users' authority does the agent read the cluster's file itself."""
    load, cluster = authorities
    retired = b"# -----BEGIN CERTIFICATE-----\n# retired\n# -----END CERTIFICATE-----\n"
    assert ServerCertificates(certs.write(tmp_path, cluster.server(), retired + cluster.pem)).host_names == {
        "localhost"
    }
    with pytest.raises(errors.ConfigurationInvalid, match=r"ca\.pem: it has a damaged certificate"):
        load(certs.Authority().pem, cluster_pem=retired + cluster.pem)
