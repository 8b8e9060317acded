"""Restores of points on real nodes, over HTTP and from a program. tests/docs/test_production.py follows the manual."""

import gzip
import itertools
import json
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection

import pyarrow as pa
import pytest

from etcdmeta.errors import DatabaseNotFound, NodeBusy, NotAcknowledged, PointsRefused, ShardUnavailable
from etcdmeta.model.durations import DAY
from etcdmeta.node import KeyedPoint, restore
from etcdmeta.node.asking import writing
from etcdmeta.node.asking.intake import AdmittedWrite
from etcdmeta.node.point_backups import restore_points, save_points
from etcdmeta.reference.arrow_bodies import ARROW_TYPE
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.reference.guide import find_block
from tests.rigs.nodes import NOW, shared_rig
from tests.rigs.waiting import TIMEOUT


@pytest.fixture(scope="module")
def rig(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as rig:
        rig.start_nodes(1, storage=ParquetStorage, routes=make_routes)
        yield rig


@pytest.fixture
def node(rig):
    return rig.nodes[0]


@pytest.fixture
def database(rig):
    return rig.create_database(1)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "points.arrows"


def save(file, times, value="1"):
    rows = [{"time": at, "series": "cpu", "field": "load", "version": 5, "value": value} for at in times]
    save_points(pa.Table.from_pylist(rows), file)
    return rows


def save_megabytes(file, count):
    return save(file, range(NOW, NOW + count), "1" * 1_000_000)


def read(node, database):
    return node.read_columns(database).read_all().to_pylist()


def post(node, database, body, parameters="&format=arrow", headers=()):
    """Returns the status and the error."""
    with closing(HTTPConnection(node.config.host, timeout=TIMEOUT)) as connection:
        connection.request("POST", f"/write?db={database}{parameters}", body, dict(headers))
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "{}").get("error")


def test_a_restore_keeps_versions_and_newer_values(rig, node, database, file):
    node.write(database, [KeyedPoint(NOW, "cpu", {"a": "1", "b": "1"})])
    assert save_points(node.read_columns(database), file) == 2
    target = rig.create_database(1)
    node.write(target, [KeyedPoint(NOW, "cpu", {"b": "0"})])
    expected = [read(node, database)[0], *read(node, target)]
    for _ in range(2):
        assert restore_points(node, target, file) == 2
        assert read(node, target) == expected


@pytest.mark.long
def test_a_body_may_be_longer_than_a_write_and_chunked_and_compressed(node, database, file):
    rows = save_megabytes(file, 27)
    chunks = iter([gzip.compress(file.read_bytes(), 1)])
    assert post(node, database, chunks, "", {"Content-Type": ARROW_TYPE, "Content-Encoding": "gzip"}) == (204, None)
    assert read(node, database) == rows


@pytest.mark.long
def test_a_cut_file_stores_nothing_and_a_cut_body_says_what_it_has_stored(node, database, file):
    rows = save_megabytes(file, 5)
    file.write_bytes(file.read_bytes()[:-8])
    with pytest.raises(PointsRefused, match="cut off"):
        restore_points(node, database, file)
    assert read(node, database) == []

    status, error = post(node, database, file.read_bytes())
    stored = read(node, database)
    assert status == 400
    assert f"with {len(stored)} rows stored: the backup is cut off" in error
    assert "safe to repeat" in error
    assert stored == rows[: len(stored)] != []


def test_a_body_of_another_kind_is_told_how_to_send_it(node, database, file):
    save(file, [NOW])
    for body, parameters, words in [
        (file.read_bytes(), "", "&format=arrow"),
        (gzip.compress(file.read_bytes()), "&format=arrow", "Content-Encoding: gzip"),
        (b"cpu load=1", "&format=arrow", "without format=arrow"),
        (b"", "&format=arrow", "is empty"),
    ]:
        status, error = post(node, database, body, parameters)
        assert (status, words in error) == (400, True), error
    assert read(node, database) == []


@pytest.mark.long
def test_expired_rows_do_not_keep_the_others_out(rig, node, file):
    database, now = rig.create_database(1, duration="7d"), time.time_ns()
    rows = save(file, [now - days * DAY for days in (32, 31, 30, 1, 0)], "1" * 1_000_000)
    status, error = post(node, database, file.read_bytes())
    assert status == 400
    assert "stored 2 rows, and left out 3: points beyond retention" in error
    assert read(node, database) == rows[3:]


@pytest.mark.long
def test_the_loop_of_the_manual_fails_exactly_if_rows_are_missing_that_the_policy_would_keep(rig, node, file, tmp_path):
    database, now = rig.create_database(1, duration="7d"), time.time_ns()
    for name, days in [("new", [0]), ("old", [30, 1])]:
        save(file, [now - day * DAY for day in days])
        (tmp_path / f"{name}.arrows.gz").write_bytes(gzip.compress(file.read_bytes()))
    (tmp_path / "cut.arrows.gz").write_bytes(gzip.compress(file.read_bytes()[:-20]))
    loop = find_block("--upload-file").replace("https://db-1.db.example:8088", f"http://{node.config.host}")
    for name in ("ca.pem", "agent.pem", "agent.key"):
        (tmp_path / name).touch()

    def run(*names):
        """The exit code, and the first word of each line."""
        if names:
            lines = ["id\tdatabase\tname", *(f"{name}\t{database}\tautogen\t7d" for name in names)]
            (tmp_path / "policies.tsv").write_text("\n".join(lines) + "\n")
        script = loop.replace("/etc/etcdmeta/", "") + 'echo "$?"'  # The operator's shell must survive.
        done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
        *lines, code = done.stdout.splitlines()
        return int(code), [line.split()[0] for line in lines]

    assert run() == (1, [])
    assert run("new", "old") == (0, ["restored", "restored"])
    assert len(read(node, database)) == 2
    assert run("cut", "old") == (1, ["FAILED:", "restored"])
    assert run("old", "absent", "new") == (1, ["restored", "FAILED:", "restored"])


@pytest.mark.long
def test_a_restore_may_create_more_groups_than_a_write(node, database, file, monkeypatch):
    monkeypatch.setattr(writing, "MAX_NEW_GROUPS", 1)
    rows = save(file, range(NOW - 35 * 7 * DAY, NOW, 7 * DAY))
    assert restore_points(node, database, file) == 35
    assert read(node, database) == rows


def test_a_missing_database_ends_the_restore(node, file):
    save(file, [NOW])
    with pytest.raises(DatabaseNotFound, match="0 rows stored"):
        restore_points(node, "missing", file)


def test_a_restore_requires_its_copies(node, database, file):
    save(file, [NOW])
    status, error = post(node, database, file.read_bytes(), "&format=arrow&min_copies=2")
    assert status == 400
    assert "0 rows stored" in error


@pytest.mark.long
def test_a_running_restore_repeats_a_write_that_has_failed(node, database, file, monkeypatch):
    rows = save_megabytes(file, 3)
    calls, write_columns = itertools.count(), node.write_columns

    def fail_second_write(database, table, **options):
        if next(calls) == 1:
            raise NotAcknowledged.from_failures([(range(len(table)), ShardUnavailable("no owner"))], len(table))
        write_columns(database, table, **options)

    monkeypatch.setattr(node, "write_columns", fail_second_write)
    monkeypatch.setattr(restore, "PAUSE_SECONDS", 0)
    assert restore_points(node, database, file) == 3
    assert read(node, database) == rows


def make_busy(monkeypatch, after_bytes, refusals):
    """The node refuses so many chunks, once it has received these bytes."""
    sizes, refused, grow = [], itertools.count(), AdmittedWrite.grow

    def grow_or_refuse(write, size):
        sizes.append(size)
        if sum(sizes) > after_bytes and next(refused) < refusals:
            raise NodeBusy("the node is busy")
        grow(write, size)

    monkeypatch.setattr(AdmittedWrite, "grow", grow_or_refuse)
    monkeypatch.setattr(restore, "PAUSE_SECONDS", 0)


@pytest.mark.long
def test_a_running_restore_waits_for_a_busy_node(node, database, file, monkeypatch):
    rows = save_megabytes(file, 5)
    make_busy(monkeypatch, after_bytes=3_000_000, refusals=3)
    assert post(node, database, file.read_bytes()) == (204, None)
    assert read(node, database) == rows


@pytest.mark.long
@pytest.mark.parametrize(("after_bytes", "patience"), [(0, TIMEOUT), (3_000_000, 0)], ids=["new", "overdue"])
def test_a_busy_node_refuses_a_restore(node, database, file, monkeypatch, after_bytes, patience):
    save_megabytes(file, 4)
    make_busy(monkeypatch, after_bytes, refusals=1)
    monkeypatch.setattr(restore, "PATIENCE_SECONDS", patience)
    status, error = post(node, database, file.read_bytes())
    assert status == 503
    assert f"with {len(read(node, database))} rows stored: the node is busy" in error
