"""A write or deletion that begins after another one was acknowledged has the greater version, whatever clocks say."""

import asyncio
import json
import secrets
import shutil
import threading
import time
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from unittest.mock import DEFAULT, patch

import pytest
from aiohttp import web

from etcdmeta import MetaStore, errors
from etcdmeta.agent.cluster_clock import ClusterClock
from etcdmeta.agent.datadir import CACHE_FILE
from etcdmeta.copies.node_jobs import NodeJobs
from etcdmeta.model.deletions import can_delete_points
from etcdmeta.model.doubts import find_report
from etcdmeta.model.durations import DAY, HOUR, SECOND
from etcdmeta.node import DataPoint, Job, Selection
from etcdmeta.node.data.stamps import BOUND_LEAD, MAX_VERSION, GreatestVersion
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.repair.transfer import RowTransfer
from tests.agent import certs
from tests.late import late_watch
from tests.rigs.nodes import NOW, PAGE_ROWS, NodeRig
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.stress.mixed_load import secured_etcd

pytestmark = pytest.mark.xdist_group("later-write")

YEARS = 1000 * DAY


class WrongClock:
    def __init__(self, error=0):
        self.error = error

    def now(self):
        return time.time_ns() + self.error


class Site(NodeRig):
    """Each node takes its versions from its ``clock``, which no other node corrects."""

    def _add(self, config, storage, options):
        node = super()._add(config, storage, {"verify_every": None} | options)
        node.clock = WrongClock()
        node._clock.version_time = node.clock.now
        return node

    def start_machines(self, *clock_errors, **options):
        """The clocks of these nodes are those of their machines, so the cluster's clock may correct them."""
        nodes = [self.make_node(**options) for _ in clock_errors]
        for node, error in zip(nodes, clock_errors, strict=True):
            node._clock = ClusterClock(WrongClock(error))
        list(self.background.map(lambda node: node.start(), nodes))
        self.wait_until_able_to_delete()
        return nodes

    def create_database(self, replicas, **options):
        return super().create_database(replicas, **{"shards_per_group": 1} | options)

    def wait_until_able_to_delete(self):
        self.wait_for(lambda now: all(can_delete_points(now, node.id) for node in now.nodes()))

    def start_again(self, node):
        """For a stopped node. Its clock is right afterwards."""
        successor = self.make_successor(node)
        successor.start()
        return successor

    def leave_only(self, shard, owner):
        """Removes the other owners, so that only this one's answers count."""
        for node_id in shard.statuses().keys() - {owner.node_id}:
            self.store.remove_owner(shard.id, node_id, force=True, reason="a test")
        self.update_caches()

    def truncate(self, shard):
        self.store.truncate_shard_groups(NOW + 1, database=shard.database)

    def update_caches(self):
        for node in self.running_nodes():
            node.store.read_consistent()


@pytest.fixture(scope="module")
def three_nodes(etcd_cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    with Site(etcd_cluster.endpoints, f"test-{secrets.token_hex(6)}", folder, times=patient_times(settle=0)) as site:
        for number in range(3):
            site.start_nodes(1, grace=0, config={"labels": {"number": str(number)}})
        site.wait_until_able_to_delete()
        yield site


@pytest.fixture
def site(three_nodes):
    yield three_nodes
    for node in three_nodes.nodes:
        node.clock.error = 0
        node.storage.before.clear()


@pytest.fixture
def own_site(etcd_cluster, etcd_prefix, tmp_path):
    times = patient_times(raise_start_count=3600)  # A raise would show that an image is old, and spare the doubt.
    with Site(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=times) as site:
        yield site


def point(value, at=NOW + 1, host="a", version=None):
    """Its time is the first one that `Site.truncate` cuts off."""
    return DataPoint(at, "cpu", {"host": str(host)}, {"load": value}, version)


def write(node, database, *points):
    node.write(database, points, timeout=TIMEOUT)


def write_ahead(node, database, *points, error=HOUR):
    node.clock.error = error
    write(node, database, *points)
    node.clock.error = 0


def read(node, database):
    return [row.value for row in node.read(database)]


def delete(node, database):
    return node.delete(database, selection=Selection(), timeout=TIMEOUT)


def check_overwrite(node, database):
    write(node, database, point("later"))
    assert read(node, database) == ["later"]


def post_row(node, ticket, stamp, version):
    """Does what a coordinator does for one owner. Returns the status and the reason."""
    body = json.dumps([[NOW + 1, "cpu,host=a", "load", version, "posted"]])
    response, _ = node.request("POST", f"/shard/write?ticket={ticket}", body, {"X-Stamp": str(stamp)})
    return response.status, response.getheader("X-Reason")


def post_new_write(node, ticket):
    """Its version is an hour ahead."""
    version = time.time_ns() + HOUR
    return post_row(node, ticket, f"{version}.{version}.0.0", version)


def list_bounds(node, shard):
    return [file.name for file in (node.storage.folder / "gate.versions").glob(f"{shard.id}.*")]


def record_merges(node):
    merges = []
    node.storage.before["merge"] = merges.append
    return merges


def crash(node):
    with patch.object(NodeJobs, "prove_stop"):
        node.stop(TIMEOUT)


@contextmanager
def refusing_questions(node):
    """The node tells no greatest version. Writes give up at once, and not only at their timeout."""
    refusal = errors.ShardUnavailable("it is out of order")
    with (
        patch.object(node._serving.shards.versions, "answer_question", side_effect=refusal),
        patch("etcdmeta.node.asking.batch_router.backoff_delay", return_value=TIMEOUT),
    ):
        yield


# --- Wrong clocks


def test_each_overwrite_wins_although_one_of_three_clocks_is_slightly_ahead(own_site):
    ahead, *others = own_site.start_machines(8 * SECOND // 10, 0, 0)
    database = own_site.create_database(replicas=2)
    for number in range(20):
        write(ahead, database, point("old", host=number))
        write(others[number % 2], database, point("new", host=number))
    assert read(ahead, database) == ["new"] * 20


@pytest.fixture(params=["plain", pytest.param("secured", marks=pytest.mark.long)])
def two_machines(request, etcd_binaries, tmp_path):
    """A site, and its nodes, of which the first is an hour ahead. Secured ones have mutual TLS and etcd's password."""
    if request.param == "plain":
        site = request.getfixturevalue("own_site")
        yield site, site.start_machines(HOUR, 0)
        return
    authority = certs.Authority()
    tls = certs.write(tmp_path / "tls", authority.server(), authority.pem)
    with secured_etcd(etcd_binaries, tmp_path) as (endpoints, login):
        with patch.object(MetaStore, "open", partial(MetaStore.open, **login)):
            site = Site(endpoints, "secured", tmp_path)
        with site:
            yield site, site.start_machines(HOUR, 0, config={"tls": tls, **login})


def test_a_deletion_blocks_no_later_point_although_two_clocks_are_an_hour_apart(two_machines):
    site, (ahead, right) = two_machines
    for writer, deleter in [(ahead, right), (right, ahead), (ahead, ahead)]:
        database = site.create_database(replicas=2)
        write(writer, database, point("deleted"))
        result = delete(deleter, database)
        assert (result.values, result.refuses_writes_until) == (1, None)
        if deleter is right:
            assert "bring their own versions" in result.warning
        else:
            assert result.warning == ""
        assert read(right, database) == []
        write(right, database, point("again"), point("new", NOW + 2))
        assert read(ahead, database) == ["again", "new"]


@pytest.mark.long
def test_the_later_write_wins_on_one_node_whose_clock_goes_back_also_across_a_stop_and_a_crash(own_site):
    (node,) = own_site.start_nodes(1)
    database = own_site.create_database(replicas=1)
    write_ahead(node, database, point("old"))
    check_overwrite(node, database)

    write_ahead(node, database, point("before the stop"), error=2 * HOUR)
    node.stop(TIMEOUT)
    node = own_site.start_again(node)
    check_overwrite(node, database)

    node.clock.error = 3 * HOUR
    delete(node, database)
    crash(node)
    check_overwrite(own_site.start_again(node), database)


@pytest.mark.long
def test_a_clock_that_was_years_ahead_harms_no_other_shard_and_no_job(own_site):
    versions = []
    (wrong,) = own_site.start_nodes(1)
    (right,) = own_site.start_nodes(1, jobs=[Job("means", 0.05, lambda run: versions.append(run.version))])
    harmed, other = own_site.create_database(replicas=2), own_site.create_database(replicas=2)
    write_ahead(wrong, harmed, point("old"), error=YEARS)
    check_overwrite(right, harmed)

    for node in (wrong, right):
        check_overwrite(node, other)
        assert next(node.read(other)).version < time.time_ns() + HOUR
    runs = len(versions)
    wait_until(lambda: len(versions) > runs + 1)
    assert max(versions) <= time.time_ns()


# --- Second stamps


def test_all_owners_get_the_new_version_of_a_write_that_only_one_has_found_too_low(site):
    shard = site.create_shard(replicas=3)
    assert post_new_write(site.nodes[0], shard.ticket(site.nodes[0])) == (204, None)
    check_overwrite(site.nodes[1], shard.database)
    first, *others = (node.storage.rows[shard.id] for node in site.nodes)
    assert others == [first] * 2
    assert shard.record().last_attempt == 0, "an owner was marked"


@pytest.mark.long
def test_a_write_is_not_sent_twice_because_its_request_was_long_on_its_way(site):
    shard = site.create_shard(replicas=1)
    (owner,), (coordinator, _) = shard.owners, shard.others
    versions, merges = owner._serving.shards.versions, record_merges(owner)
    with_concurrent_write = [GreatestVersion(time.time_ns() + HOUR), *[DEFAULT] * 3]
    with patch.object(versions, "answer_write", wraps=versions.answer_write, side_effect=with_concurrent_write):
        write(coordinator, shard.database, point("1"))
    assert len(merges) == 1


@pytest.mark.long
def test_coordinators_that_take_turns_rarely_send_twice_and_owners_rarely_sync(site):
    shard = site.create_shard(replicas=1)
    (owner,), (ahead, right) = shard.owners, shard.others
    ahead.clock.error = HOUR
    merges, bounds = record_merges(owner), set()
    for number in range(30):
        write(ahead, shard.database, point("old", host=number))
        write(right, shard.database, point("new", host=number))
        bounds.update(list_bounds(owner, shard))
    assert read(owner, shard.database) == ["new"] * 30
    assert 0 < len(merges) - 60 < 15, "without an offset, 30 writes are sent twice"
    versions = [row.version for row in owner.read(shard.database)]
    assert 1 <= len(bounds) <= 3 + (max(versions) - min(versions)) // BOUND_LEAD


def test_batched_small_writes_win_and_keep_their_own_versions(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.asking.join_queue.PATIENCE_SECONDS", TIMEOUT)
    shard = site.create_shard(replicas=1)
    (owner,), (ahead, right) = shard.owners, shard.others
    write_ahead(ahead, shard.database, *(point("old", host=number) for number in range(8)))
    # A write that is alone goes to another shard, so that the others are batched before anything is known of this one.
    points = [point("first", NOW - YEARS), *(point("new", host=number) for number in range(8))]
    points += [point("own", host=7, version=5), point("own", host=8, version=5)]
    merges = record_merges(owner)

    async def write_at_once():
        await asyncio.gather(*(right.write_async(shard.database, [each], timeout=TIMEOUT) for each in points))

    right._serving.calls.call(write_at_once())
    assert read(owner, shard.database) == ["first", *["new"] * 8, "own"]
    assert list(owner.read(shard.database))[-1].version == 5
    assert merges.count(shard.id) < 8, "the writes were not batched"


@pytest.mark.parametrize("joins", [True, False], ids=["small", "large"])
def test_the_last_value_of_a_key_wins_within_a_write_of_several_batches(site, monkeypatch, joins):
    if not joins:
        monkeypatch.setattr("etcdmeta.node.asking.small_writes.MAX_POINTS", 0)
    shard = site.create_shard(replicas=2)
    ahead, (right,) = shard.owners[0], shard.others
    write_ahead(ahead, shard.database, point("old", host=0))
    count = 3 * PAGE_ROWS
    # The values fall, because the greater one wins between equal versions.
    write(right, shard.database, *(point(f"{count - number:02}", host=number % 3) for number in range(count)))
    assert read(right, shard.database) == ["03", "02", "01"]


# --- Own versions


def test_own_versions_stay_as_they_are_beside_automatic_ones_and_are_not_counted(site):
    shard = site.create_shard(replicas=2)
    (ahead, other), (right,) = shard.owners, shard.others
    far = time.time_ns() + YEARS
    write_ahead(ahead, shard.database, point("old", host="a"), point("old", host="b"))
    write(right, shard.database, point("new", host="a"), point("low", host="b", version=5), point("far", NOW, "c", far))
    write(right, shard.database, point("alone", NOW, "d", far))
    write(other, shard.database, point("ignored", NOW, "c"), point("next", host="e"))
    rows = list(right.read(shard.database))
    assert [row.value for row in rows] == ["far", "alone", "new", "old", "next"]
    assert [row.version for row in rows[:2]] == [far, far]
    assert rows[-1].version < far - DAY


@pytest.mark.long
def test_the_deletion_of_an_own_version_in_the_future_warns_and_refuses_only_the_covered_points(site):
    shard = site.create_shard(replicas=2)
    node, far = shard.others[0], time.time_ns() + YEARS
    write(node, shard.database, point("far", version=far))
    result = node.delete(shard.database, selection=Selection(tags={"host": "a"}), timeout=TIMEOUT)
    assert result.refuses_writes_until == far
    assert "ahead of the clock" in result.warning
    with pytest.raises(errors.NotAcknowledged) as raised:
        write(node, shard.database, point("covered"), point("beside", host="b"))
    assert isinstance(raised.value.__cause__, errors.ConcurrentDeletion)
    assert (raised.value.points, raised.value.is_retryable) == ([point("covered")], True)
    assert [(row.value, row.version < far - DAY) for row in node.read(shard.database)] == [("beside", True)]


# --- New owners


def test_the_greatest_version_moves_with_its_shard_and_leaves_no_file_behind(site):
    shard = site.create_shard(replicas=1)
    (source,), (target, _) = shard.owners, shard.others
    write_ahead(source, shard.database, point("old"))
    assert list_bounds(source, shard)
    shard.move(source, target)
    site.update_caches()
    check_overwrite(target, shard.database)

    site.store.drop_database(shard.database)
    wait_until(lambda: not list_bounds(source, shard) and not list_bounds(target, shard), lambda: "a bound stays")


@pytest.mark.long
def test_a_catch_up_brings_the_greatest_version(own_site):
    ahead, absent = own_site.start_nodes(2)
    shard = own_site.create_shard(replicas=2)
    absent.stop(TIMEOUT)
    write_ahead(ahead, shard.database, point("old"))
    assert shard.statuses()[absent.node_id] == "failed"
    returned = own_site.start_again(absent)
    shard.wait_until_all_serve()
    own_site.leave_only(shard, returned)
    check_overwrite(returned, shard.database)


@pytest.mark.long
def test_an_owner_that_has_copied_only_the_tombstones_lets_later_writes_pass(own_site, monkeypatch):
    ahead, absent = own_site.start_nodes(2)
    own_site.wait_until_able_to_delete()
    shard = own_site.create_shard(replicas=2)
    absent.stop(TIMEOUT)
    write_ahead(ahead, shard.database, point("old"))
    delete(ahead, shard.database)
    has_tombstones, may_end, copy_rows = threading.Event(), threading.Event(), RowTransfer._copy_rows

    async def wait_with_tombstones(*arguments, **options):
        if options["has_tombstones"]:
            has_tombstones.set()
            await asyncio.to_thread(may_end.wait, TIMEOUT)
        await copy_rows(*arguments, **options)

    monkeypatch.setattr(RowTransfer, "_copy_rows", wait_with_tombstones)
    returned = own_site.start_again(absent)
    assert has_tombstones.wait(TIMEOUT)
    try:
        assert returned._serving.shards._shards.versions.find(shard.id) > time.time_ns() + HOUR // 2
        check_overwrite(returned, shard.database)
    finally:
        may_end.set()


@pytest.mark.long
@pytest.mark.parametrize("pushed", ["row", "tombstone"])
def test_a_push_brings_the_greatest_version(site, pushed):
    shard = site.create_shard(replicas=2)
    having, lacking = shard.owners
    if pushed == "row":
        assert post_new_write(having, shard.ticket(having)) == (204, None)
    else:
        version = time.time_ns() + HOUR
        path = f"/shard/add-tombstones?ticket={shard.ticket(having)}"
        tombstone = make_tombstone(Selection(), NOW, NOW + HOUR, version).line
        assert having.request("POST", path, tombstone, {"X-Stamp": str(version)})[0].status == 204
    assert "repaired" in site.do(f"shard verify {shard.id}")
    site.leave_only(shard, lacking)
    check_overwrite(lacking, shard.database)


# --- Copies in doubt


@contextmanager
def owner_from_image(site):
    """Yields a shard, an owner whose disk lacks a write from a clock that was ahead, and the other owner.

    The first one stays in doubt during the block, because it cannot pull.
    """
    victim, other = site.start_nodes(2)
    shard = site.create_shard(replicas=2)
    write(other, shard.database, point("in the image"))
    site.wait_until_able_to_delete()  # So the image has the count of this start.
    disk, image, rows = victim.storage.folder, site.folder / "image", deepcopy(victim.storage.rows)
    shutil.copytree(disk, image, ignore=shutil.ignore_patterns("*.new"))
    write_ahead(other, shard.database, point("old"))
    crash(victim)
    shutil.rmtree(disk)
    image.rename(disk)
    victim.storage.rows = rows

    may_pull, copy = threading.Event(), RowTransfer.copy

    async def copy_later(transfer, job):
        while not may_pull.is_set():
            await asyncio.sleep(0.01)
        await copy(transfer, job)

    with patch.object(RowTransfer, "copy", copy_later):
        victim = site.start_again(victim)
        site.wait_for(lambda now: now.is_live(victim.node_id) and find_report(now, victim.node_id).has_doubts)
        site.update_caches()
        try:
            yield shard, victim, other
        finally:
            may_pull.set()


@pytest.mark.long
def test_a_pull_brings_the_greatest_version(own_site):
    with owner_from_image(own_site) as (shard, victim, _):
        assert [row.value for row in victim.storage.rows[shard.id].values()] == ["in the image"]
    own_site.wait_for(lambda now: not find_report(now, victim.node_id).has_doubts)
    own_site.leave_only(shard, victim)
    check_overwrite(victim, shard.database)


@pytest.mark.long
def test_an_owner_from_an_old_image_is_not_believed_so_a_write_asks_the_others_or_fails(own_site):
    with owner_from_image(own_site) as (shard, victim, other):
        other.storage.fail("merge", OSError("the disk is broken"))
        with (
            refusing_questions(other),
            pytest.raises(errors.NotAcknowledged, match="all its serving copies are in doubt") as raised,
        ):
            write(victim, shard.database, point("refused"))
        assert isinstance(raised.value.__cause__, errors.ShardUnavailable)
        assert raised.value.is_retryable
        assert shard.statuses()[other.node_id] != "active"

        write(victim, shard.database, point("later"))
        other.storage.before.clear()
        (stored,), (old,) = (node.storage.rows[shard.id].values() for node in (victim, other))
    assert (stored.value, old.value) == ("later", "old")
    assert stored.version > old.version


# --- Truncated groups


@pytest.mark.parametrize(("before", "after"), [(1, 1), pytest.param(3, 2, marks=pytest.mark.long)])
def test_a_write_to_a_successor_wins_over_the_truncated_group(site, before, after):
    ahead, right, _ = site.nodes
    database = site.create_database(replicas=1, shards_per_group=before)
    for host in range(6):
        write_ahead(ahead, database, point("old", host=host), error=(1 + host) * HOUR)
    site.store.truncate_shard_groups(NOW + 1, database=database)
    site.store.alter_policy(database, "autogen", shards_per_group=after)
    site.update_caches()
    for host in range(6):
        write(right, database, point("new", host=host))
    assert read(right, database) == ["new"] * 6
    groups = site.store.read_consistent().policy(database).groups()
    assert sorted(group.shard_count for group in groups) == sorted([before, after])


@pytest.mark.long
def test_a_coordinator_that_has_missed_a_truncation_cannot_outdo_later_writes_to_the_successor(site):
    owner, stale, current = site.nodes
    database = site.create_database(replicas=1, node_selector="number=0")
    write(stale, database, point("first"))
    with late_watch(stale.store):
        site.store.truncate_shard_groups(NOW + 1, database=database)
        current.store.read_consistent()
        write(current, database, point("second"))
        assert not list(stale.store.latest().policy(database).truncated_groups())
        versions = owner._serving.shards.versions
        with patch.object(versions, "require_uncut", wraps=versions.require_uncut) as check:
            writing = site.background.submit(write_ahead, stale, database, point("third"))
            wait_until(lambda: check.called or writing.done())
    writing.result(TIMEOUT)
    assert read(current, database) == ["third"]
    check_overwrite(current, database)


@pytest.mark.long
def test_a_truncated_shard_refuses_an_old_route_also_after_a_restart_from_an_older_cache(own_site, proxy_factory):
    link = proxy_factory(own_site.endpoints[0])
    config = {"endpoints": (link.address,), "sync": False, "reconnect_delay": 0.1}
    (node,) = own_site.start_nodes(1, config=config)
    shard = own_site.create_shard(replicas=1, points=1)
    ticket, agent, older = shard.ticket(node), node.config.data_dir, own_site.folder / "older"
    node.stop(TIMEOUT)
    shutil.copytree(agent, older)
    assert (older / CACHE_FILE).exists()

    node = own_site.start_again(node)
    own_site.truncate(shard)
    own_site.update_caches()
    write(node, shard.database, point("in the successor"))
    assert post_new_write(node, ticket) == (503, "STALE_ROUTE")
    crash(node)
    shutil.rmtree(agent)
    older.rename(agent)
    link.cut()
    node = own_site.start_again(node)
    assert not list(node.store.latest().policy(shard.database).truncated_groups())
    posting = own_site.background.submit(post_new_write, node, ticket)
    wait_until(lambda: posting.done() or node._serving.shards.writes._waiting)
    link.heal()
    assert posting.result(TIMEOUT)[0] == 503
    assert node.storage.times(shard.id) == [NOW]


@pytest.mark.long
def test_a_write_to_a_successor_fails_while_the_truncated_shard_is_unavailable(site):
    shard = site.create_shard(replicas=1)
    (owner,), (right, _) = shard.owners, shard.others
    write_ahead(owner, shard.database, point("old"))
    site.truncate(shard)
    site.update_caches()
    words = f"the greatest version of shard {shard.id} is unknown: .* truncated, and node {owner.node_id} does not"
    with refusing_questions(owner):
        with pytest.raises(errors.NotAcknowledged, match=words) as raised:
            write(right, shard.database, point("refused"))
        write(right, shard.database, point("own", version=5))
    assert isinstance(raised.value.__cause__, errors.ShardUnavailable)
    assert raised.value.is_retryable

    versions = owner._serving.shards.versions
    once = [errors.ShardUnavailable("it is still starting"), DEFAULT]
    with patch.object(versions, "answer_question", wraps=versions.answer_question, side_effect=once):
        check_overwrite(right, shard.database)


@pytest.mark.long
def test_a_write_wins_over_a_group_that_was_truncated_again_at_an_earlier_time(site):
    shard = site.create_shard(replicas=1)
    ahead, right = shard.others
    site.store.truncate_shard_groups(NOW + 5, database=shard.database)
    site.update_caches()
    write(right, shard.database, point("after the first cut", NOW + 5))
    write_ahead(ahead, shard.database, point("old"))
    site.truncate(shard)
    site.update_caches()
    write(right, shard.database, point("later"))
    assert read(right, shard.database) == ["later", "after the first cut"]


@pytest.mark.long
def test_rows_that_an_old_route_has_left_on_one_owner_hide_no_later_write(site, monkeypatch):
    shard = site.create_shard(replicas=2)
    slow, quick = shard.owners
    write_ahead(slow, shard.database, point("other", NOW))
    writes, may_store = slow._serving.shards.writes, threading.Event()

    async def store_late(*arguments, store=writes._write):
        await asyncio.to_thread(may_store.wait, TIMEOUT)
        await store(*arguments)

    monkeypatch.setattr(writes, "_write", store_late)
    # The successor's coordinator hears nothing from the owner that has the rows.
    with refusing_questions(quick):
        writing = site.background.submit(write, slow, shard.database, point("old"))
        wait_until(lambda: NOW + 1 in quick.storage.times(shard.id))
        site.truncate(shard)
        site.update_caches()
        may_store.set()
        writing.result(TIMEOUT)
        write(slow, shard.database, point("later"))
    assert read(slow, shard.database) == read(quick, shard.database) == ["other", "later"]


@pytest.mark.long
def test_a_dropped_shard_of_a_truncated_group_blocks_no_write(own_site):
    (node,) = own_site.start_nodes(1)
    database = own_site.create_database(1, shards_per_group=2)
    points = [point("1", host=host) for host in range(8)]
    write(node, database, *points)
    dropped, _ = node.store.snapshot().policy(database).group_at(NOW).shards
    own_site.store.truncate_shard_groups(NOW + 1, database=database)
    own_site.store.query(f"DROP SHARD {dropped.id}")
    own_site.update_caches()
    with patch("etcdmeta.node.asking.batch_router.backoff_delay", return_value=TIMEOUT):
        write(node, database, *points)
    successors = node.store.snapshot().policy(database).group_at(NOW + 1).shards
    assert sum(len(node.storage.times(shard.id)) for shard in successors) == len(points)


# --- The wire


def test_an_invalid_stamp_is_refused_and_stores_nothing(site):
    shard = site.create_shard(replicas=1)
    (owner,) = shard.owners
    ticket, tombstone = shard.ticket(owner), make_tombstone(Selection(), NOW, NOW + HOUR, 5).line
    for stamp in ("", "soon", "-1", "1.2", MAX_VERSION + 1):
        assert post_row(owner, ticket, stamp, 5) == (400, "INVALID_INPUT")
        response, _ = owner.request(
            "POST", f"/shard/add-tombstones?ticket={ticket}", tombstone, {"X-Stamp": str(stamp)}
        )
        assert response.status == 400
    assert (read(owner, shard.database), list_bounds(owner, shard)) == ([], [])
    assert post_row(owner, ticket, 5, 5) == (204, None)


@pytest.mark.long
def test_an_invalid_greatest_version_counts_as_a_failure_of_its_owner_and_raises_no_version(site):
    shard = site.create_shard(replicas=2)
    node, faulty = shard.owners
    with patch.object(faulty._serving.shards.versions, "answer_write", lambda *_: GreatestVersion(MAX_VERSION + 1)):
        write(node, shard.database, point("old"))
    shard.wait_until_all_serve()
    assert shard.record().owner(faulty.node_id).attempt > 0, "it was not marked"
    check_overwrite(node, shard.database)
    assert next(node.read(shard.database)).version < time.time_ns() + HOUR


@pytest.mark.long
def test_an_owner_that_ignores_the_rule_is_not_marked_and_blocks_no_write_or_move(site, monkeypatch):
    shard = site.create_shard(replicas=1)
    (old,), (node, target) = shard.owners, shard.others

    def lack_path(*_arguments):
        raise web.HTTPNotFound

    monkeypatch.setattr(old._serving.shards.versions, "answer_write", lambda *_: None)
    monkeypatch.setattr(old._serving.shards.versions, "answer_question", lack_path)
    write(node, shard.database, point("old"))
    site.truncate(shard)
    site.update_caches()
    check_overwrite(node, shard.database)

    site.store.begin_copy(shard.id, old.node_id, target.node_id)
    shard.wait_until_all_serve()
    attempt = shard.record().last_attempt
    write(node, shard.database, point("before the cut", NOW))
    assert [each.storage.times(shard.id) for each in (old, target)] == [[NOW, NOW + 1]] * 2
    assert (set(shard.statuses().values()), shard.record().last_attempt) == ({"active"}, attempt)
