"""With mutual TLS and etcd's password, the manual's log store loses no acknowledged entry through any fault."""

import ssl
from contextlib import closing, contextmanager
from http.client import HTTPException, HTTPSConnection
from urllib.error import HTTPError

import pytest

from etcdmeta import admin
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.log_store.clients import FIRST_NUMBERS, START, Clients, require_rows
from tests.shard_server.log_store.cluster import LogStore
from tests.shard_server.log_store.faults import FAULTS, PAGE_BYTES, Faults
from tests.sizes import soak

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

RANDOM_FAULTS = 20
FAULTS_IN_CI = (
    Faults.recent_image,
    Faults.corrupt_file,
    Faults.source_dies_during_a_copy,
    Faults.restore_of_etcd_that_is_accepted,
)
"""The other faults take the steps of one of these, or have a test in the parent folder."""


@pytest.fixture
def cluster(etcd_cluster_factory, tmp_path):
    with LogStore(etcd_cluster_factory, tmp_path) as cluster:
        yield cluster


@contextmanager
def writing(cluster):
    cluster.start(nodes=3, replicas=2)
    clients = Clients(cluster)
    clients.add_week()
    clients.add_week()
    with clients.running():
        yield clients
    print(f"{len(clients.acknowledged)} acknowledged entries, {clients.searches} searches under faults")


def survive(faults, fault, clients):
    print(fault.__name__)
    fault(faults)
    clients.wait_for_more()
    clients.require_healed()


@pytest.mark.parametrize("faults", [FAULTS_IN_CI, soak(FAULTS)], ids=["main", "all"])
def test_each_fault_once_and_then_a_drain(cluster, faults):
    with writing(cluster) as clients:
        require_mutual_tls(cluster)
        for fault in faults:
            survive(Faults(cluster, clients), fault, clients)
        drained, _ = cluster.owners(cluster.shards()[0].id)
        admin.drain(cluster.store, drained.id, timeout=TIMEOUT)
        clients.wait_for_more()
        clients.require_healed()

    admin.remove(cluster.store, drained.id, timeout=TIMEOUT)
    drained.process.wait(TIMEOUT)
    assert "NodeRemoved" in drained.log.read_text()
    node, _ = set(cluster.nodes) - {drained}
    clients.search_everything(node)
    for bad_request in (lambda: node.write([(START, "web", "x" * 10_001)]), lambda: node.search(9, 1)):
        with pytest.raises(HTTPError, match="400") as refusal:
            bad_request()
        assert refusal.value.headers["Content-Type"].startswith("text/plain")
        refusal.value.close()


def require_mutual_tls(cluster):
    def ask():
        connection = HTTPSConnection(cluster.nodes[0].host, context=context, timeout=TIMEOUT)
        with closing(connection):
            connection.request("GET", "/")
            connection.getresponse().read()

    files = cluster.folder / "tls"
    context = ssl.create_default_context(cafile=files / "ca.pem")
    with pytest.raises((OSError, HTTPException)):
        ask()
    context.load_cert_chain(files / "cert.pem", files / "key.pem")
    ask()


@pytest.mark.soak
def test_random_faults(cluster, rng):
    with writing(cluster) as clients:
        for fault in rng.choices(FAULTS, k=RANDOM_FAULTS):
            survive(Faults(cluster, clients, rng), fault, clients)


@pytest.mark.parametrize("is_random", [False, soak(True)])
def test_a_last_copy_whose_damage_is_accepted_keeps_its_readable_entries(cluster, is_random, rng):
    cluster.start(nodes=1, replicas=1)
    clients, (node,) = Clients(cluster), cluster.nodes
    clients.add_week()
    shard = cluster.shards()[0]
    rows, file = clients.sort_by_shard()[shard.id], node.shards / f"{shard.id}.db"
    content = bytearray(file.read_bytes())
    # The first two pages lead to all others, and a cut must leave one with rows.
    start = rng.randrange(3 * PAGE_BYTES, len(content), PAGE_BYTES) if is_random else 5 * PAGE_BYTES
    is_cut = is_random and rng.random() < 0.5
    content[start : None if is_cut else start + PAGE_BYTES] = b"" if is_cut else bytes(PAGE_BYTES)
    file.write_bytes(content)

    with pytest.raises(HTTPError, match="503") as failure:
        node.search(START, START + FIRST_NUMBERS)
    failure.value.close()
    wait_until(lambda: cluster.shards()[0].owner(node.id).damage)
    assert cluster.run(f"shard repair {shard.id}").code == 4  # Without consent, it leaves the shard out.
    assert file.read_bytes() == content
    assert cluster.run(f"shard repair {shard.id} --yes").code == 0

    # Python's sqlite3 reads one row ahead, so it loses the row on each side of the damage.
    intact = [row for row in sorted(rows) if f"{row[1]}{row[2]}".encode() in content]
    gap = sorted(rows - set(intact))
    readable = {row for row in intact if row[0] < gap[0][0] - 1 or (row[0] > gap[-1][0] + 1 and not is_cut)}
    assert len(readable) > 100
    require_rows("the repaired shard", node.search(START, START + FIRST_NUMBERS), readable, allowed=rows)
    assert content in [aside.read_bytes() for aside in node.shards.glob(f"{shard.id}.damaged*")]
    node.write(gap)
    assert node.search(START, START + FIRST_NUMBERS) >= {*readable, *gap}
