"""Each failure of a whole node shows in its log, its metrics and the screens, and so does its end."""

import asyncio
import json
import logging
import re

import pytest
from aiohttp import web

from etcdmeta import admin, errors
from etcdmeta.dataplane.wire.encoding import encode_error
from etcdmeta.model.health import Health
from etcdmeta.node import Selection
from etcdmeta.reference.front import make_routes
from tests.node.test_problems import SOON, repeating, wait_for_screen
from tests.node.test_rates import WITH_METRICS, count_from_now
from tests.rigs.nodes import NOW, NodeRig, make_points, shared_rig
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until

SHARED_ERROR = errors.Unavailable("the store raises this object to each caller")
LINE = f"cpu,host=a load=1 {NOW}"


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(**SOON)) as rig:
        yield rig


def wait_for_line(caplog, *parts):
    """Returns its record."""

    def find():
        return [record for record in caplog.records if all(part in record.getMessage() for part in parts)]

    wait_until(find, lambda: caplog.text)
    return find()[0]


def check_write(_node, database, _rows):
    if database.startswith("broken"):
        raise KeyError(database)


# --- Metrics


def make_failing_routes(node):
    async def admit_and_fail(_request):
        with node.admit_write(0):
            raise KeyError

    async def write_twice(_request):
        for _ in range(2):
            with pytest.raises(KeyError):
                await node.write_async("broken", make_points(1))
        return web.Response(status=500)

    async def write_in_thread_without_context(_request):
        with node.admit_write(0):
            await asyncio.get_running_loop().run_in_executor(None, node.write, "broken", make_points(1))

    async def return_error(_request):
        return encode_error(errors.Unavailable("away"))

    def make_raiser(make_error):
        async def handle(_request):
            raise make_error()

        return handle

    return [
        web.get("/bug", make_raiser(KeyError)),
        web.get("/forbidden", make_raiser(web.HTTPForbidden)),
        web.get("/redirect", make_raiser(lambda: web.HTTPFound("/"))),
        web.get("/shared", make_raiser(lambda: SHARED_ERROR)),
        web.get("/parser", admit_and_fail),
        web.get("/twice", write_twice),
        web.get("/thread", write_in_thread_without_context),
        web.get("/returned", return_error),
        *make_routes(node),
    ]


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        (node,) = site.start_nodes(1, routes=make_failing_routes, config=WITH_METRICS, check_write=check_write)
        node.store.create_database("broken")
        yield site


@pytest.mark.parametrize(
    ("request_line", "body", "labels"),
    [
        ("POST /write?db=broken", LINE, "write other"),
        ("GET /write", None, "write invalid"),
        ("POST /query?db=none&q=DROP+MEASUREMENT+cpu", None, "other not_found"),
        ("GET /bug", None, "other other"),
        ("GET /forbidden", None, "other denied"),
        ("GET /redirect", None, None),
        ("GET /shared", None, "other unavailable"),
        ("GET /parser", None, "write other"),
        ("GET /twice", None, "write other"),
        ("GET /thread", None, "write other"),
        ("GET /returned", None, "other unavailable"),
    ],
)
def test_each_failed_request_at_the_port_counts_once(site, request_line, body, labels):
    (node,) = site.nodes
    counted = count_from_now(node, "refused_")
    for _ in range(3):
        node.request(*request_line.split(), body)
    assert counted() == ({f"refused_requests_total {labels}": 3} if labels else {})


@pytest.mark.parametrize(
    ("call", "labels"),
    [
        (lambda node: node.write("broken", make_points(1)), "write other"),
        (lambda node: list(node.read("broken", start="soon")), "read invalid"),
        (lambda node: list(node.read("none")), "read not_found"),
        (lambda node: node.read_columns("broken", start="soon"), "read invalid"),
        (lambda node: node.read_columns("none").read_all(), "read not_found"),
        (lambda node: asyncio.run(anext(node.read_async("none"))), "read not_found"),
        (lambda node: asyncio.run(anext(node.read_columns_async("none"))), "read not_found"),
        (lambda node: node.query("broken", b"", start="soon"), "query invalid"),
        (lambda node: node.list_series("broken", start="soon"), "query invalid"),
        (lambda node: node.delete("none", selection=Selection()), "other not_found"),
    ],
)
def test_each_failed_call_counts_once(site, call, labels):
    (node,) = site.nodes
    counted = count_from_now(node, "refused_")
    with pytest.raises((KeyError, errors.EtcdMetaError)):
        call(node)
    assert counted() == {f"refused_requests_total {labels}": 1}


def test_a_write_whose_caller_gives_up_counts_as_a_timeout(site):
    (node,), shard = site.nodes, site.create_shard(replicas=1)
    counted = count_from_now(node, "refused_")

    async def give_up(is_held):
        writing = asyncio.ensure_future(node.write_async(shard.database, make_points(1)))
        assert await asyncio.to_thread(is_held.wait, TIMEOUT)
        writing.cancel()
        await asyncio.wait([writing])

    with node.storage.hold("merge") as is_held:
        asyncio.run(give_up(is_held))
    assert counted() == {"refused_requests_total write timeout": 1}


# --- Requests in the log


@pytest.mark.long
def test_requests_without_an_owner_are_logged_and_are_critical(rig, caplog):
    rig.start_nodes(2, routes=make_routes)
    shard = rig.create_shard(replicas=1, points=1)
    (owner,), (asker,) = shard.owners, shard.others
    owner.stop()
    asker.store.wait_for(lambda snapshot: not snapshot.is_live(owner.node_id))
    asker.request("POST", f"/write?db={shard.database}", "no point")
    assert "begin to fail" not in caplog.text

    with pytest.raises(errors.NotAcknowledged):
        asker.write(shard.database, make_points(1), timeout=0.15)
    assert f"writes begin to fail (database {shard.database}): " in caplog.text
    response, _ = asker.request("GET", f"/read?db={shard.database}")
    assert response.status == 503
    assert f"reads begin to fail (database {shard.database}): " in caplog.text
    for operation in ("writes", "reads"):
        end = wait_for_line(caplog, f"{operation} no longer fail", "none has succeeded since: 1 failed from 20")
        assert end.levelno == logging.WARNING

    for options in ("", "--lenient"):
        answer = rig.run(f"check {options}")
        assert (answer.code, "1 shard unavailable" in answer.text) == (2, True), answer.text
    assert admin.health(rig.store).verdict is Health.UNAVAILABLE


def test_a_failing_check_floods_no_log_and_a_stop_logs_the_count(etcd_cluster, etcd_prefix, tmp_path, caplog):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        (node,) = rig.start_nodes(1, routes=make_routes, check_write=check_write)
        node.store.create_database("broken")
        for _ in range(23):
            assert node.request("POST", "/write?db=broken", LINE)[0].status == 500
    assert "writes begin to fail (database broken): KeyError" in caplog.text
    assert "writes have failed (database broken), 23 so far" in caplog.text
    assert len([record for record in caplog.records if record.exc_info]) == 1


# --- The screen


@pytest.mark.long
def test_the_log_counts_each_failed_call_of_one_long_request(etcd_cluster, etcd_prefix, tmp_path, caplog):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        (node,) = rig.start_nodes(1, routes=make_failing_routes, check_write=check_write)
        node.store.create_database("broken")
        node.request("GET", "/twice")
        node.stop(TIMEOUT)
    assert "writes have failed (database broken), 2 so far" in caplog.text


def test_a_filtered_screen_does_not_begin_with_ok_while_its_requests_fail(rig, caplog):
    def find_failing(options):
        answer = rig.run(f"shard status {options}")
        # The text can also have lines of the node's log, because both run in this process.
        failing = set(re.findall(r"· (writes|reads) keep failing", answer.text))
        assert answer.code == (11 if failing else 0), answer.text
        return failing

    (node,) = rig.start_nodes(1, check_write=check_write)
    node.store.create_database("broken")
    other = rig.create_shard(replicas=1, points=1)

    def write():
        with pytest.raises(KeyError):
            node.write("broken", make_points(1))

    with repeating(rig, write):
        wait_for_screen(rig, "shard status", 11, "writes keep failing")
        for options in ("--db broken", "--rp broken.autogen", "--node 1", f"--db broken --db {other.database}"):
            assert find_failing(options) == {"writes"}
        for options in (f"--db {other.database}", f"--shard {other.id}"):
            assert find_failing(options) == set()
        assert json.loads(rig.run("shard status --db broken -q -o json").text)["summary"]["verdict"] == "unavailable"

        node.storage.fail("scan", KeyError())
        with repeating(rig, lambda: list(node.read(other.database))):
            wait_for_screen(rig, "shard status", 11, "reads keep failing")
            assert find_failing(f"--shard {other.id}") == {"reads"}
            assert find_failing("--node 1") == {"writes", "reads"}
    wait_for_line(caplog, "this problem has ended: writes keep failing on n1 (database broken)")


# --- Copies in the log


@pytest.mark.long
def test_the_log_has_the_end_of_a_move_a_catch_up_and_a_healing(rig, caplog):
    caplog.set_level(logging.INFO, "etcdmeta")
    rig.start_nodes(3)
    shard = rig.create_shard(replicas=2, points=5)
    (first, source), (target,) = shard.owners, shard.others
    finished = (f"copying shard {shard.id} from node", "has finished")
    shard.move(source, target)
    wait_for_line(caplog, *finished, "the node serves the shard")

    target.storage.fail("merge", KeyError())
    first.write(shard.database, make_points(1, first=5), timeout=TIMEOUT)
    target.storage.before.clear()
    wait_for_line(caplog, *finished, "has caught up")

    target._gate.report_damage(shard.id, "a flipped byte")
    wait_for_line(caplog, f"removing the damaged parts of shard {shard.id} has finished")
    assert wait_for_line(caplog, *finished, "has healed, and is no longer damaged").levelno == logging.WARNING


@pytest.mark.long
def test_the_log_has_the_end_of_a_cancelled_copy(rig, caplog):
    caplog.set_level(logging.INFO, "etcdmeta")
    rig.start_nodes(2)
    shard = rig.create_shard(replicas=1, points=5)
    (source,), (target,) = shard.owners, shard.others
    with target.storage.hold("merge") as is_held:
        rig.store.begin_copy(shard.id, source.node_id, target.node_id)
        assert is_held.wait(TIMEOUT)
        rig.store.cancel_copy(shard.id, target.node_id)
        wait_for_line(caplog, f"copying shard {shard.id} from node", "has ended unfinished", "cancelled")
    assert "has finished" not in caplog.text


@pytest.mark.long
def test_the_log_has_the_end_of_a_hang(etcd_cluster, etcd_prefix, tmp_path, caplog):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(hang=0.2)) as rig:
        (node,) = rig.start_nodes(1)
        shard = rig.create_shard(replicas=1)
        with node.storage.hold("merge"):
            rig.background.submit(node.write, shard.database, make_points(1), timeout=TIMEOUT)
            wait_for_line(caplog, "the storage hangs")
        wait_for_line(caplog, "the storage no longer hangs")
