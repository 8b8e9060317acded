"""The page on `ShardServer` is short, works as it is printed, and its log store loses nothing."""

import itertools
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from urllib.error import HTTPError

import pytest

from etcdmeta import admin
from etcdmeta.errors import InvalidQuery, PointsRefused, ShardDamaged
from etcdmeta.shard_server import Entry
from tests.docs.log_store import LogStore
from tests.docs.pages import LOG_STORE_PAGE, README, load_log_engine, read_log_store
from tests.docs.walkthrough import Step, read_section
from tests.rigs.waiting import TIMEOUT, wait_until

NOW = 1_795_392_000 * 10**9
WEEK = 7 * 24 * 3600 * 10**9


def test_the_page_is_as_short_as_the_readme_says():
    lines = {file: len([*filter(None, block.text.splitlines())]) for file, block in read_log_store().items()}
    assert lines["app.py"] <= 30
    assert lines["engine.py"] < 80
    assert len(README.read_text().split()) + len(LOG_STORE_PAGE.read_text().split()) <= 3000


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_reader_runs_three_nodes(follow):
    files = {block.text: file for file, block in read_log_store().items()}
    steps = read_section(LOG_STORE_PAGE, "## Install", "## What the library does")
    steps = [step._replace(file=files.get(step.text, "")) for step in steps]
    assert "`kill $(jobs -p); wait`" in LOG_STORE_PAGE.read_text()
    follow([*steps, Step("sh", "kill $(jobs -p); wait\n", "…")])


class Clients:
    """Each writes through all nodes in turn, and now and then checks that a search has what was acknowledged."""

    def __init__(self, nodes):
        self.acknowledged, self.searches = set(), 0
        self.is_ending = threading.Event()
        self._nodes, self._numbers = nodes, itertools.count()

    def run(self):
        for node in itertools.cycle(self._nodes):
            if self.is_ending.wait(0.01):
                return
            number = next(self._numbers)
            rows = [(NOW + week * WEEK + number, f"host-{number % 7}", f"line {number}") for week in range(2)]
            with suppress(OSError, HTTPException):  # The node is down, or has answered with an error.
                node.write(rows)
                self.acknowledged.update(rows)
                if number % 20 == 0:
                    assert self.find_missing(node) == set()
                    self.searches += 1

    def find_missing(self, node):
        """Searches in steps, because the engine limits its answers."""
        missing = self.acknowledged.copy()
        for week, first in itertools.product(range(2), range(0, next(self._numbers), 5000)):
            start = NOW + week * WEEK + first
            missing -= node.search(start, start + 5000)
        return missing

    def wait_for_more(self):
        goal = len(self.acknowledged) + 200
        wait_until(lambda: len(self.acknowledged) >= goal)


@pytest.mark.long
def test_three_nodes_lose_nothing_through_a_kill_and_a_drain_under_writes(etcd_cluster, etcd_prefix, tmp_path):
    def find_owners():
        snapshot = store.read_consistent()
        return [owner for group in snapshot.groups() for shard in group.shards for owner in shard.owners]

    with LogStore(etcd_cluster.endpoints, etcd_prefix, tmp_path) as cluster, ThreadPoolExecutor() as threads:
        store, nodes = cluster.store, [cluster.add_node() for _ in range(3)]
        for node in nodes:
            node.launch()
        for node in nodes:
            node.wait_until_ready()
        store.create_database("logs", replicas=2)
        ids = {node: store.read_consistent().node_by_host(node.host).id for node in nodes}
        clients = Clients(nodes)
        running = [threads.submit(clients.run) for _ in range(3)]
        try:
            clients.wait_for_more()
            killed, drained, _ = sorted(nodes, key=lambda node: -sum(o.node_id == ids[node] for o in find_owners()))
            killed.kill()
            clients.wait_for_more()
            assert any(not owner.serves for owner in find_owners())
            killed.launch()
            wait_until(lambda: all(owner.serves for owner in find_owners()), killed.log.read_text)
            assert ids[drained] in {owner.node_id for owner in find_owners()}
            admin.drain(store, ids[drained], timeout=TIMEOUT)
            clients.wait_for_more()
        finally:
            clients.is_ending.set()
        for client in running:
            client.result()
        assert clients.searches > 5

        admin.remove(store, ids[drained], timeout=TIMEOUT)
        drained.process.wait(TIMEOUT)
        assert "NodeRemoved" in drained.log.read_text()

        wait_until(lambda: all(owner.serves for owner in find_owners()))
        for node in set(nodes) - {drained}:
            assert clients.find_missing(node) == set()
            engine = load_log_engine()(tmp_path / node.host / "shards")
            assert clients.acknowledged - {row for shard in engine.shards() for row in export(engine, shard)} == set()

        for bad_request in (lambda: killed.write([(NOW, "web", "x" * 10_001)]), lambda: killed.search(9, 1)):
            with pytest.raises(HTTPError, match="400") as refusal:
                bad_request()
            assert refusal.value.headers["Content-Type"].startswith("text/plain")
            refusal.value.close()


# --- The engine


def export(engine, shard_id):
    return {tuple(row) for part in engine.export(shard_id) for row in json.loads(part)}


@pytest.fixture
def engine(tmp_path):
    """Its shard 1 has 2,000 lines in about 30 pages."""
    engine = load_log_engine()(tmp_path / "a b?#")
    engine.create(1)
    engine.store(1, [Entry(number, "web", b"line %d" % number * 5) for number in range(2000)])
    return engine


def test_the_engine_merges_an_export_twice_with_the_same_result(engine):
    engine.create(12)
    engine.store(12, [Entry(-1, "own", b"\xff")])
    for part in [*engine.export(1)] * 2:
        engine.merge(12, part)
    assert json.loads(engine.answer(12, -1, 2000, b"")) == [[-1, "own", "�"], *map(list, sorted(export(engine, 1)))]
    engine.drop(1)
    for use in (lambda: engine.store(1, []), lambda: engine.answer(1, 0, 1, b""), lambda: export(engine, 1)):
        with pytest.raises(FileNotFoundError):
            use()
    assert (engine.shards(), engine.size(1)) == ([12], None)


def test_the_engine_refuses_what_it_could_not_export_salvage_or_hold_in_memory(engine):
    for entry in (Entry(0, "é" * 5000, b"!"), Entry(0, "web", b"a\0")):
        with pytest.raises(PointsRefused):
            engine.store(1, [Entry(-1, "web", b"good"), entry])
    engine.store(1, [Entry(number, "web", b"") for number in range(2000, 10_001)])
    assert len(json.loads(engine.answer(1, -1, 10_000, b""))) == 10_000
    with pytest.raises(InvalidQuery):
        engine.answer(1, 0, 10_001, b"")


@pytest.mark.parametrize(
    ("damage", "least_kept"),
    [
        pytest.param(lambda content: content[: 20 * 4096], 1000, id="cut between pages"),
        pytest.param(lambda content: content[:-100], 1850, id="cut in a page"),
        pytest.param(lambda content: content[:81920] + bytes(4096) + content[86016:], 1850, id="a page of zeros"),
        pytest.param(lambda content: random.Random(1).randbytes(len(content)), 0, id="overwritten"),
        pytest.param(lambda content: b"", 0, id="emptied"),
    ],
)
def test_the_engine_notices_damage_and_keeps_what_is_readable(engine, damage, least_kept):
    rows, content = export(engine, 1), damage(engine.file(1).read_bytes())
    engine.file(1).write_bytes(content)
    for use in (lambda: export(engine, 1), lambda: engine.answer(1, 0, 2000, b"")):
        with pytest.raises(ShardDamaged):
            use()
    engine.salvage(1)
    assert export(engine, 1) <= rows
    assert len(export(engine, 1)) >= least_kept
    assert [file.read_bytes() for file in engine.folder.glob("1.damaged*")] == [content]
    engine.store(1, [Entry(5000, "web", b"new")])
    assert engine.shards() == [1]
    engine.drop(1)
    assert list(engine.folder.iterdir()) == []
