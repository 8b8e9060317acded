"""`node ok-to-stop` says yes only after the remaining owners have looked at their files, or says that they have not."""

import asyncio
import shutil
import threading
from types import SimpleNamespace

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.commands.damage import CountStart
from etcdmeta.errors import WaitTimedOut
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from etcdmeta.testing.stores import serve_agent
from tests.cli.conftest import cli, environ  # noqa: F401
from tests.damage import faults
from tests.damage.checked_shards import CheckedShard
from tests.damage.reference_node import ReferenceNode
from tests.rigs.parts import sharing_rig
from tests.rigs.waiting import TIMEOUT
from tests.sizes import soak
from tests.store.worlds import etcd_world

POINTS = 100


@pytest.mark.long
@pytest.mark.parametrize(
    ("storage", "fault", "is_before_upgrade"),
    [
        soak(ParquetStorage, faults.empty, False),
        (ParquetStorage, faults.delete, False),
        soak(ParquetStorage, faults.cut_in_half, False),
        soak(Storage, faults.empty, False),
        soak(Storage, faults.delete, False),
        soak(Storage, faults.cut_in_half, False),
        (Storage, faults.empty, True),
    ],
)
def test_no_yes_if_the_partner_has_lost_a_file_unnoticed(cluster, monkeypatch, storage, fault, is_before_upgrade):
    victim, intact = ReferenceNode(cluster, storage), ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    shard.write_parts(victim, [0, POINTS // 2, POINTS])
    may_heal, set_aside = threading.Event(), storage.set_aside

    def set_aside_later(files, shard_id):
        may_heal.wait(2 * TIMEOUT)
        set_aside(files, shard_id)

    monkeypatch.setattr(storage, "set_aside", set_aside_later)
    if is_before_upgrade:
        victim.stop()
        shutil.rmtree(victim.folder / "shards" / "gate.stored")  # release 0.2.0 does not record its shards
    fault(victim.file(shard))
    if is_before_upgrade:
        victim.start(ParquetStorage)
    try:
        refusal = cluster.run(f"node ok-to-stop {intact.id}")
    finally:
        may_heal.set()
    assert (refusal.code, f"{victim} is damaged" in refusal.text) == (4, True), refusal.text
    assert "will keep a complete serving copy" in cluster.do(f"node ok-to-stop {intact.id} --wait")
    intact.stop()
    assert len(victim.stored(shard)) == POINTS


# --- Nodes whose check a test controls


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    """Three nodes own one shard. None of them runs yet."""
    with sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path, nodes=3) as site:
        site.create_shard()
        yield site


async def find_nothing(_shard_ids):
    """A check of intact files."""


async def hang(_shard_ids):
    await asyncio.Event().wait()


async def fail(_shard_ids):
    raise OSError("the disk is not mounted")


def start(site, node_id, check=find_nothing):
    site.nodes[node_id].on_check = check
    site.nodes[node_id].start()


def test_a_yes_through_an_agent_follows_a_new_check_each_time(site):
    async def check(shard_ids):
        checked.append(shard_ids)

    checked = []
    start(site, 3, check)
    with (
        serve_agent(site.store) as agent,
        MetaStore.open(f"agent://{agent.address}", cluster=site.store.cluster_name, timeout=TIMEOUT) as client,
    ):
        answers = [admin.ok_to_stop(client, 1, 2, min_copies=1, wait=wait) for wait in (False, True)]
    assert [(answer.ok, answer.unchecked_nodes) for answer in answers] == [(True, ())] * 2
    assert checked == [[1], [1]]


@pytest.mark.long
def test_the_answer_comes_after_the_report_of_the_damage(site, monkeypatch):
    async def check(_shard_ids):
        site.nodes[3].gate.report_damage(1, "its file is missing")

    # Otherwise the copy could heal before the caller looks, and a yes would be right.
    monkeypatch.setattr("etcdmeta.copies.healing.may_salvage", lambda *_: False)
    start(site, 3, check)
    assert "n3 is damaged" in str(admin.ok_to_stop(site.store, 1, 2, min_copies=1))


@pytest.mark.long
def test_a_node_that_cannot_look_does_not_count(site):
    start(site, 3, fail)
    answer = admin.ok_to_stop(site.store, 1, 2, min_copies=1)
    assert (answer.ok, answer.examples) == (False, [1])
    assert "n3 cannot check its files: OSError: the disk is not mounted" in str(answer)


@pytest.mark.long
def test_a_silent_node_does_not_count_and_delays_no_yes_that_can_do_without_it(site):
    start(site, 2)
    start(site, 3, hang)
    assert admin.ok_to_stop(site.store, 1, min_copies=1)
    assert "no answer from n3" in str(admin.ok_to_stop(site.store, 1, min_copies=2, timeout=1))
    with pytest.raises(WaitTimedOut, match="n3 has not answered yet"):
        admin.ok_to_stop(site.store, 1, 2, min_copies=1, wait=True, timeout=1)


@pytest.mark.long
def test_a_wait_asks_again_after_a_failed_check(site):
    async def fail_once(shard_ids):
        site.nodes[3].on_check = find_nothing
        await fail(shard_ids)

    start(site, 3, fail_once)
    assert admin.ok_to_stop(site.store, 1, 2, min_copies=1, wait=True, timeout=TIMEOUT)


# --- Nodes that cannot be asked


def assert_unchecked(answer, why):
    assert (answer.ok, answer.unchecked_nodes) == (True, (3,))
    assert answer.headline == "ok to stop n1, n2 by the metadata alone: the files on n3 were not checked"
    assert any(why in warning for warning in answer.warnings), answer.warnings


@pytest.mark.long
def test_a_node_whose_last_start_has_not_offered_checks_is_not_awaited(site):
    start(site, 3)
    site.nodes[3].stop()
    site.store.execute(CountStart(node_id=3, starts=2))
    assert_unchecked(admin.ok_to_stop(site.store, 1, 2, min_copies=1), "has not opted in")


@pytest.mark.long
def test_an_unchecked_node_is_named_only_if_the_yes_relies_on_it(site):
    start(site, 2)
    assert admin.ok_to_stop(site.store, 1, min_copies=1).unchecked_nodes == ()
    assert_unchecked(admin.ok_to_stop(site.store, 1, 2, min_copies=1), "cannot push its rows")


@pytest.mark.long
def test_a_read_only_cluster_cannot_be_asked(site):
    start(site, 3)
    site.store.set_read_only(True)
    assert_unchecked(admin.ok_to_stop(site.store, 1, 2, min_copies=1), "may be lost: the cluster is read-only")


@pytest.mark.long
def test_a_writer_of_etcd_asks_and_a_reader_is_told_that_it_cannot(etcd_cluster_factory, cli, tmp_path):  # noqa: F811
    etcd = etcd_cluster_factory(1)
    for line in cli("cluster", "init", "--print-roles").lines:
        if line.startswith("etcdctl"):
            etcd.etcdctl(*line.split()[1:])
    for user in ("writer", "reader"):
        etcd.etcdctl("user", "add", user, "--interactive=false", stdin="geheim\n")
        etcd.etcdctl("user", "grant-role", user, f"etcdmeta-default-{user}")
    etcd.enable_auth("root-geheim")

    def sign_in(user):
        return MetaStore.open(etcd.endpoints, user=user, password="geheim", timeout=TIMEOUT)

    with sign_in("writer") as writer, sign_in("reader") as reader:
        world = SimpleNamespace(open=lambda **_: writer, close=lambda: None)
        with sharing_rig(world, tmp_path, nodes=3) as site:
            site.create_shard()
            start(site, 3)
            assert "will keep a complete serving copy" in admin.ok_to_stop(writer, 1, 2, min_copies=1).headline
            assert_unchecked(admin.ok_to_stop(reader, 1, 2, min_copies=1), "the permission to write")
