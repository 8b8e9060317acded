"""Whole nodes that half work: the cluster finds that out, works around them, and takes them back by itself."""

import errno
import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.dataplane.storage import full_disk
from etcdmeta.dataplane.wire.reachability import Reachability
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.probes import find_unconfirmed_nodes
from etcdmeta.node.wire.client import NodeClient
from etcdmeta.report.node_problems import find_unreachable_nodes
from tests.node.test_problems import SOON, wait_for_screen
from tests.rigs.nodes import NOW, NodeRig, make_points, times
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    quick = patient_times(**SOON, send_timeout=TIMEOUT / 10, first_retry=0.05, longest_retry=0.2)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=quick) as rig:
        yield rig


class Firewall:
    """Sends the requests for which ``blocks`` is true to a port at which nobody listens. It gets both nodes."""

    def __init__(self, rig, monkeypatch):
        self.blocks = lambda _sender, _receiver: False
        self.asked_hosts = set()
        closed, senders = rig.reserve_address(), {}
        find_address, start = NodeClient._address, Reachability.__init__

        def note_sender(reachability, store, node_id, client, times):
            senders[client] = next(node for node in rig.nodes if node._info.store is store)
            start(reachability, store, node_id, client, times)

        def redirect(client, host, path):
            self.asked_hosts.add(host)
            receiver = next((node for node in rig.nodes if node.config.host == host), None)
            return find_address(client, closed if self.blocks(senders[client], receiver) else host, path)

        monkeypatch.setattr(Reachability, "__init__", note_sender)
        monkeypatch.setattr(NodeClient, "_address", redirect)

    def block_port(self, node):
        self.blocks = lambda _, receiver: receiver is node

    def open(self):
        self.blocks = lambda _sender, _receiver: False


@pytest.fixture
def firewall(rig, monkeypatch):
    return Firewall(rig, monkeypatch)


def wait_until_unreachable(rig, *nodes):
    """The nodes' own caches show it, too."""
    expected = sorted(node.node_id for node in nodes)
    for store in (rig.store, *(node.store for node in rig.running_nodes())):
        store.wait_for(lambda now: find_unreachable_nodes(now) == expected, TIMEOUT)


def count_rounds(monkeypatch):
    """Returns a function that waits until a node has probed so many more times."""
    rounds, probe = [], Reachability._probe_round

    async def count(reachability, last):
        rounds.append(reachability._node_id)
        return await probe(reachability, last)

    def wait(node, number):
        rounds.clear()
        wait_until(lambda: rounds.count(node.node_id) >= number)

    monkeypatch.setattr(Reachability, "_probe_round", count)
    return wait


def read_metrics(node):
    return {
        tuple(sample.labels.values())
        for metric in node._metrics.registry.collect()
        for sample in metric.samples
        if sample.name == "etcdmeta_node_impaired"
    }


def test_only_the_node_with_the_blocked_port_may_be_stopped(rig, firewall):
    rig.start_nodes(3)
    shard = rig.create_shard(replicas=2, points=5)
    (blocked, partner), (third,) = shard.owners, shard.others
    firewall.block_port(blocked)
    wait_until_unreachable(rig, blocked)  # No request has met the fault.

    refusal = rig.run(f"node ok-to-stop {partner.node_id}")
    assert (refusal.code, f"1 shard: n{blocked.node_id} is unreachable" in refusal.text) == (4, True)
    rig.do(f"node ok-to-stop {blocked.node_id} --wait")
    blocked.stop()
    third.write(shard.database, make_points(1, first=5), timeout=TIMEOUT)
    assert times(third.read(shard.database)) == times(make_points(6))


def test_it_is_shown_and_catches_up_only_when_it_can_be_reached(rig, firewall, monkeypatch):
    wait_for_rounds = count_rounds(monkeypatch)
    rig.start_nodes(3)
    shard = rig.create_shard(replicas=2, points=5)
    (blocked, partner), name = shard.owners, f"n{shard.owners[0].node_id}"
    firewall.block_port(blocked)
    wait_until_unreachable(rig, blocked)

    wait_for_screen(rig, "shard status", 10, "1/2", f"{name}: unreachable", "Check its firewall")
    wait_for_screen(rig, "health", 10, f"unreachable: {name}", "refused")
    wait_for_screen(rig, "health --lenient", 0, f"not counted: unreachable: {name}")
    wait_for_screen(rig, "node list --exit-code", 0, f"{name} live (unreachable")
    wait_for_screen(rig, f"node show {name}", 0, f"node drain {blocked.node_id}")
    wait_until(lambda: read_metrics(partner) == {(str(blocked.node_id), "unreachable")})

    partner.write(shard.database, make_points(1, first=5), timeout=TIMEOUT)
    marked = shard.record()
    wait_for_rounds(blocked, 10)
    assert shard.record() == marked
    assert not marked.owner(blocked.node_id).serves

    firewall.open()
    shard.wait_until_all_serve()
    wait_for_screen(rig, "shard status", 0, "2/2")
    assert blocked.storage.times(shard.id) == times(make_points(6))


def test_a_node_that_joins_under_a_wrong_address_gets_no_shards(rig, firewall):
    def find_owners_of_new_group():
        group = rig.store.create_shard_group(rig.create_database(replicas=1), "", NOW)
        return {owner.node_id for shard in group.shards for owner in shard.owners}

    rare = {"problem_look": 4 * TIMEOUT}  # no regular probe comes in this test
    first, second = (rig.start_nodes(1, times=patient_times(**rare, first_contact=TIMEOUT))[0] for _ in range(2))
    assert find_owners_of_new_group() == {first.node_id, second.node_id}
    wrong = rig.make_node(times=patient_times(**rare, first_contact=0))
    firewall.block_port(wrong)
    wrong.start()
    assert not wrong._first_contact.note_request(first.config.host)  # as if that address led to it
    assert find_owners_of_new_group() == {first.node_id, second.node_id}
    assert "new shards avoid it" in rig.do(f"node show {wrong.node_id}")

    firewall.open()
    rig.wait_for(lambda now: not find_unconfirmed_nodes(now))
    assert find_owners_of_new_group() == {first.node_id, second.node_id, wrong.node_id}


@pytest.mark.long
def test_a_shard_without_another_copy_is_unavailable(rig, firewall):
    rig.start_nodes(3)
    shard = rig.create_shard(replicas=1, points=5)
    (blocked,), (asker, _) = shard.owners, shard.others
    firewall.block_port(blocked)
    wait_until_unreachable(rig, blocked)
    assert rig.run("shard status").code == 11
    assert rig.run("health --lenient").code == 11
    assert times(blocked.read(shard.database)) == times(make_points(5))
    with pytest.raises(ShardUnavailable, match=f"shard {shard.id}"):
        list(asker.read(shard.database))

    firewall.blocks = lambda sender, receiver: receiver is blocked and sender is not asker
    assert times(asker.read(shard.database)) == times(make_points(5))


@pytest.mark.long
def test_a_repair_replaces_its_copies(rig, firewall):
    rig.start_nodes(3)
    shard = rig.create_shard(replicas=2, points=5)
    (blocked, partner), (spare,) = shard.owners, shard.others
    firewall.block_port(blocked)
    wait_until_unreachable(rig, blocked)
    rig.do("shard repair --yes --wait")
    assert shard.statuses() == {partner.node_id: "active", spare.node_id: "active"}
    assert spare.storage.times(shard.id) == times(make_points(5))


@pytest.mark.long
def test_a_move_to_it_waits_until_it_can_be_reached(rig, firewall, monkeypatch):
    wait_for_rounds = count_rounds(monkeypatch)
    rig.start_nodes(3)
    shard = rig.create_shard(replicas=2, points=5)
    (drained, partner), (blocked,) = shard.owners, shard.others
    firewall.block_port(blocked)
    wait_until_unreachable(rig, blocked)
    draining = rig.background.submit(rig.do, f"node drain {drained.node_id} --yes --wait")
    rig.wait_for(lambda now: any(plan.state == "running" for plan in now.plans()))
    wait_for_rounds(blocked, 10)
    assert blocked.node_id not in shard.statuses()
    firewall.open()
    draining.result(TIMEOUT)
    assert shard.statuses() == {partner.node_id: "active", blocked.node_id: "active"}


@pytest.mark.long
def test_a_node_that_reaches_nobody_condemns_nobody_and_may_be_stopped(rig, firewall):
    rig.start_nodes(3)
    shard = rig.create_shard(replicas=2, points=5)
    (broken, _), (third,) = shard.owners, shard.others
    rig.create_shard(replicas=3)
    firewall.blocks = lambda sender, _: sender is broken
    rig.wait_for(lambda now: len(now.tables.unreached_by) == 2)
    rig.do(f"node ok-to-stop {broken.node_id} --wait")
    assert "2 shards: 2 ok" in wait_for_screen(rig, "shard status", 10, f"n{broken.node_id} cannot reach")
    refusal = rig.run(f"node ok-to-stop {third.node_id} --min-copies 2")
    assert (refusal.code, f"n{broken.node_id} cannot reach" in refusal.text) == (4, True)


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("half", [6, soak(12)])
def test_an_even_partition_condemns_nobody(rig, firewall, half):
    """From twelve nodes on, the four regular probes of a node cannot show that it misses over a third."""
    nodes = rig.start_nodes(2 * half, times=patient_times(lasting_problem=1, problem_look=1))
    side, condemned = {node for node in nodes if node.node_id <= half}, set()
    rig.store.internal.tap(lambda news: condemned.update(find_unreachable_nodes(news.snapshot)))
    firewall.blocks = lambda sender, receiver: (sender in side) != (receiver in side)
    rig.wait_for(lambda now: all(len(now.unreached_by(node_id)) >= 5 for node_id in (1, 5, half + 1, half + 5)))
    assert not condemned
    assert "cannot reach over a third of the nodes, such as" in rig.run("health").text


@pytest.mark.long
def test_a_plain_agent_is_not_probed(rig, firewall, monkeypatch, tmp_path):
    wait_for_rounds = count_rounds(monkeypatch)
    nodes = rig.start_nodes(2)
    settings = {"endpoints": rig.endpoints, "cluster": rig.name, "listen": "127.0.0.1:0", "ttl": TIMEOUT}
    with Agent(AgentConfig(data_dir=tmp_path / "plain", host=rig.reserve_address(), services=("none",), **settings)):
        for node in nodes:
            node.store.wait_for(lambda now: now.is_live(3))
            wait_for_rounds(node, 2)
    assert firewall.asked_hosts == {node.config.host for node in nodes}


# --- A disk that refuses writes. tests/stress/test_read_only_disk.py has a real one.


@contextmanager
def refusing_writes(node, number, monkeypatch):
    """As on a failing disk, the folder's permissions show nothing."""
    error, open_file = OSError(number, os.strerror(number)), full_disk.TemporaryFile

    def refuse(*, dir, **options):  # noqa: A002
        if Path(dir) == node.storage.folder:
            raise error
        return open_file(dir=dir, **options)

    with monkeypatch.context() as patches:
        patches.setattr(full_disk, "TemporaryFile", refuse)
        node.storage.fail("merge", error)
        yield
        node.storage.before.clear()


@pytest.mark.parametrize("number", [errno.EROFS, pytest.param(errno.EPERM, marks=pytest.mark.long)])
def test_an_unwritable_disk_is_a_storage_problem(rig, monkeypatch, number):
    rig.start_nodes(3, config={"services": ("retention", "ledger")})
    shard, other_shard = rig.create_shard(replicas=2, points=5), rig.create_shard(replicas=3)
    (broken, partner), (spare,) = shard.owners, shard.others
    with refusing_writes(broken, number, monkeypatch):
        for database in (shard.database, other_shard.database):
            partner.write(database, make_points(1, first=5), timeout=TIMEOUT)
        screen = wait_for_screen(rig, "health", 10, f"disk unwritable: n{broken.node_id}", os.strerror(number).lower())
        assert "run fsck" in screen
        wait_for_screen(rig, "node list", 0, f"n{broken.node_id} live (disk unwritable")
        wait_until(lambda: read_metrics(partner) == {(str(broken.node_id), "unwritable")})

        rig.wait_for(lambda now: now.impaired_nodes())
        group = rig.store.create_shard_group(rig.create_database(replicas=1), "", NOW)
        assert {each.owners[0].node_id for each in group.shards} == {partner.node_id, spare.node_id}
        rig.do(f"shard repair {shard.id} --yes --wait")
        assert shard.statuses() == {partner.node_id: "active", spare.node_id: "active"}
    other_shard.wait_until_all_serve()
    wait_for_screen(rig, "health", 0)
