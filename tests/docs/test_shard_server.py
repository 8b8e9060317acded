"""The page on `ShardServer` is short and works as it is printed. `tests.shard_server.log_store` adds the faults."""

import json
import random

import pytest

from etcdmeta.errors import InvalidQuery, PointsRefused, ShardDamaged
from etcdmeta.shard_server import Entry
from tests.docs.pages import LOG_STORE_PAGE, README, load_log_engine, read_log_store
from tests.docs.walkthrough import Step, read_section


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


# --- What `EngineTests` does not require of the engine


def export(engine, shard_id):
    return {tuple(row) for part in engine.export(shard_id) for row in json.loads(part)}


@pytest.fixture
def engine(tmp_path):
    """Its shard 1 has 2,000 lines in about 30 pages."""
    engine = load_log_engine()(tmp_path / "a b?#")
    engine.create(1)
    engine.store(1, [Entry(number, "web", b"line %d" % number * 5) for number in range(2000)])
    return engine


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
