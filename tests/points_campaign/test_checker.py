"""The checker, on metadata and files that the tests make. No node runs."""

import json
import sqlite3
import time
from contextlib import closing

import pytest

from etcdmeta.commands.damage import ReportDamage
from etcdmeta.demo import census, shard_files
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.points_campaign.checker import Checker, find_unsettled
from tests.points_campaign.clients import DATABASE, Answer, Outcome
from tests.points_campaign.injuries import Injury
from tests.points_campaign.questions import Count, Selection
from tests.points_campaign.remains import FIRST_VALUE
from tests.points_campaign.writers import log_of_sent


@pytest.fixture
def checker(meta_store, tmp_path):
    """Shard 1 is on the nodes 1 and 2. The points 10 and 20 are acknowledged, and node 1 has them. 30 was only sent."""
    for host in ("a:1", "b:1"):
        meta_store.add_node(host)
    meta_store.create_database(DATABASE, replicas=2)
    meta_store.create_shard_group(DATABASE, "autogen", 10)
    log = tmp_path / "m.points"
    log.write_text("m,host=a n=1i 10\nm,host=a n=1i 20\nm,host=a n=1i 3")  # the last line is being written
    log_of_sent(log).write_text("".join(f"{point}\n" for point in points(10, 20, 30)))
    checker = Checker(meta_store, [log], {node: tmp_path / str(node) for node in (1, 2)})
    put(checker, 1, [10, 20])
    return checker


def points(*times):
    return {f"m,host=a n=1i {at}" for at in times}


def injure(checker, *, victim, keeper, may_lack_rows):
    injury = Injury(checker.store.snapshot().group_of_shard(1), 1, victim, keeper, may_lack_rows)
    checker.injuries.append(injury)
    return injury


def take_findings(checker):
    findings, checker.findings = checker.findings, []
    return " ".join(findings)


def put(checker, node, times, value="1i", shard=1, kind=ParquetStorage):
    storage = kind(checker.folders[node])
    storage.create(shard)
    rows = [Row(time, "m,host=a", "n", 0, value) for time in times]
    storage.merge(shard, from_rows(rows) if kind is ParquetStorage else rows)


def test_each_owner_needs_each_point(checker, tmp_path):
    """The cases share the metadata, which takes most of the time."""
    cases = [
        ({"times": [10, 20]}, 0),
        ({"times": [10, 20, 30]}, 0),
        ({"times": [10, 30]}, 1),
        ({"times": []}, 2),
        ({"times": [10, 20], "value": "2i"}, 2),
        ({"times": [10, 20], "shard": 7}, 2),
    ]
    cases += [(stored | {"kind": Storage}, missing) for stored, missing in cases]
    for number, (stored, missing) in enumerate(cases):
        fresh = Checker(checker.store, checker.logs, checker.folders | {2: tmp_path / f"case-{number}"})
        put(fresh, 2, **stored)
        fresh.check_at_rest()
        assert (fresh.figures["missing"], bool(fresh.findings)) == (missing, bool(missing)), stored


def test_only_the_newest_values_in_listed_parquet_files_count(checker):
    put(checker, 2, [10])
    put(checker, 2, [10], value="0i")
    journal = checker.folders[2] / "1" / shard_files.JOURNAL_NAME
    before = journal.read_bytes()
    put(checker, 2, [20])
    checker.check_running()
    assert checker.findings == []
    journal.write_bytes(before)
    checker.check_running()
    assert "node 2 serves shard 1 without 1" in take_findings(checker)
    min(checker.folders[1].glob("1/*.parquet")).unlink()
    checker.check_running()
    assert "node 1 serves shard 1 without 2" in take_findings(checker)


def test_a_compaction_during_a_check_hides_no_point(checker, monkeypatch):
    def read(*paths, original=shard_files._read_if_present):
        while first_file in paths and first_file.exists():
            put(checker, 2, [30])
        return original(*paths)

    put(checker, 2, [10])
    put(checker, 2, [20])
    first_file = min(checker.folders[2].glob("1/*.parquet"))
    monkeypatch.setattr(shard_files, "_read_if_present", read)
    checker.check_at_rest()
    assert (checker.findings, first_file.exists()) == ([], False)


def test_a_hole_that_is_filled_later_stays_a_finding(checker):
    put(checker, 2, [10])
    checker.check_running()
    put(checker, 2, [20])
    checker.check_at_rest()
    [finding] = checker.findings
    assert "node 2 serves shard 1 without 1, such as: m,host=a n=1i 20" in finding


def test_a_failed_owner_may_have_holes_but_is_not_ok(checker, meta_store):
    assert find_unsettled(meta_store.snapshot()) == []
    meta_store.fail_owner(1, 2, "away")
    checker.check_running()
    assert checker.findings == []
    assert "n2 failed away" in find_unsettled(meta_store.snapshot())[0]
    meta_store.fail_owner(1, 1, "away", force=True)
    checker.check_running()
    assert "no node serves 2" in checker.findings[0]


def test_damage_must_stay_on_its_victim_and_end(checker, meta_store):
    put(checker, 2, [10, 40])
    injury = injure(checker, victim=2, keeper=1, may_lack_rows=False)
    checker.check_running()
    assert take_findings(checker) == ""
    injury.end()
    meta_store.fail_owner(1, 2, "away")
    checker.check_running()
    assert "shard 1 on node 2 has 1 points that nobody sent, such as: 'm,host=a n=1i 40'" in take_findings(checker)


def test_only_a_fault_without_a_trace_excuses_missing_points(checker):
    put(checker, 2, [10])
    began = time.monotonic()

    def judge(found, since=began):
        checker.check_running()
        checker.judge_read("a read", found, points(10, 20), since)
        return take_findings(checker)

    injury = injure(checker, victim=3, keeper=1, may_lack_rows=False)
    assert "node 2 serves shard 1 without 1" in judge(points(10, 20))
    assert "a read lacks 1 acknowledged" in judge(points(10))
    injury.may_lack_rows = True
    assert judge(points(10, 30)) == ""
    assert "a read has 1 points that nobody sent" in judge({"m,host=a n=2i 10"})
    injury.keeper = 2
    assert "node 2 serves shard 1 without 1" in judge(points(10))
    injury.end()
    assert "a read lacks" not in judge(points(10))
    assert "a read lacks" in judge(points(10), since=injury.ended_at + 1)


def test_a_damaged_last_copy_is_neither_counted_nor_ok(checker, meta_store):
    meta_store.fail_owner(1, 2, "away")
    meta_store.execute(ReportDamage(shard_id=1, node_id=1, reason="its file is corrupt"))
    ParquetStorage(checker.folders[1]).set_aside(1)
    checker.check_at_rest()
    assert "shard 1 on node 1 was not read: the copy is damaged" in take_findings(checker)
    assert "n1 active its file is corrupt" in find_unsettled(meta_store.snapshot())[0]


def test_an_owner_may_leave_during_a_check(checker, meta_store, monkeypatch):
    def read(path, timeout, original=census.read_shard_file):
        if path.parent == checker.folders[2]:
            meta_store.remove_owner(1, 2, force=True, reason="moved")
        return original(path, timeout)

    monkeypatch.setattr(census, "read_shard_file", read)
    checker.check_running()
    assert (checker.findings, checker.figures["unread"]) == ([], 1)


def test_the_last_count_must_read_every_file(checker):
    put(checker, 2, [10, 20], kind=Storage)
    file = checker.folders[2] / "1.sqlite"
    with closing(sqlite3.connect(file)) as paused:
        paused.execute("BEGIN EXCLUSIVE")
        checker.check_running()
    assert (checker.findings, checker.figures["unread"]) == ([], 1)
    file.write_text("no database" * 100)
    checker.check_at_rest()
    assert "shard 1 on node 2 was not read" in checker.findings[0]


@pytest.mark.long
@pytest.mark.parametrize(("in_new_group", "missing"), [([1, 2], 0), ([2], 1)])
def test_after_a_truncation_one_of_the_groups_must_be_complete(checker, meta_store, in_new_group, missing):
    meta_store.truncate_shard_groups(15, force=True)
    [shard] = meta_store.create_shard_group(DATABASE, "autogen", 20).shards
    put(checker, 2, [10])
    for node in in_new_group:
        put(checker, node, [20], shard=shard.id)
    checker.check_at_rest()
    assert checker.figures["missing"] == missing


class FixedClient:
    name = "a node"

    def __init__(self, text, outcome=Outcome.OK, status=None):
        self._answer = Answer(outcome, text, status)

    def select(self, *_):
        return self._answer

    count = select


def test_a_selection_has_each_selected_point_once_and_no_other(checker):
    def judge(*times):
        text = "".join(f"m,host=a n=1i {at}\n" for at in times)
        checker.check_selection(FixedClient(text), Selection(hosts=("a",), start=20))
        return take_findings(checker)

    assert judge(20) == judge(20, 30) == ""
    assert "lacks 1" in judge(30)
    assert "more than once" in judge(20, 20)
    assert "not selected" in judge(10, 20)
    assert "nobody sent" in judge(20, 40)


def test_a_count_may_differ_only_by_the_unacknowledged_points_of_its_group(checker):
    def is_accepted(*groups):
        rows = [{"time": 0, "tag": host, "count": count, "sum": total} for host, count, total in groups]
        checker.check_count(FixedClient(json.dumps(rows)), Count(Selection(field="n", end=30)))
        return not take_findings(checker)

    with log_of_sent(checker.logs[0]).open("a") as log:
        log.write("m,host=a n=2i 10\nm,host=b n=5i 10\n")  # The first one was overwritten.
    right = "a", 2, 2
    assert is_accepted(right)
    assert is_accepted(right, ("b", 1, 5))
    for wrong in ([], [("a", 1, 2)], [("a", 3, 2)], [("a", 2, 3)], [right, right], [right, ("c", 1, 0)]):
        assert not is_accepted(*wrong)

    injure(checker, victim=2, keeper=1, may_lack_rows=True)
    assert is_accepted(("a", 1, 1))
    assert not is_accepted(("a", 3, 3))


def test_a_count_may_be_refused_but_not_for_good(checker):
    checker.check_selection(FixedClient(""), Selection("other"))
    checker.check_count(FixedClient("no owner", Outcome.ERROR, 503), Count())
    assert take_findings(checker) == ""
    assert checker.find_unanswered() == ["no counts were answered during the faults"]
    checker.check_count(FixedClient("not a number", Outcome.ERROR, 400), Count())
    assert "not a number" in take_findings(checker)


def test_a_point_may_be_missing_once_its_deletion_begins_and_must_be_once_it_is_acknowledged(checker):
    def judge(found, began):
        checker.judge_read("a read", found, points(10, 20), began)
        return take_findings(checker)

    def is_count_accepted(count):
        rows = [{"time": 0, "tag": "a", "count": count, "sum": count}]
        checker.check_count(FixedClient(json.dumps(rows)), Count(Selection(field="n", end=30)))
        return not take_findings(checker)

    put(checker, 2, [10])
    checker.fates.release(points(20))
    checker.check_running()
    during = time.monotonic()
    assert judge(points(10), during) == judge(points(10, 20), during) == ""
    assert list(filter(is_count_accepted, range(4))) == [1, 2]
    assert checker.find_idle_deletions() == ["no deletion of a point was acknowledged"]

    checker.fates.forbid(points(20))
    assert judge(points(10, 20), during) == ""
    assert "has 1 deleted points" in judge(points(10, 20), time.monotonic())
    assert "lacks 1" in judge(set(), time.monotonic())
    assert list(filter(is_count_accepted, range(4))) == [1]
    assert checker.find_idle_deletions() == ["no write to a deleted key was acknowledged"]


def test_a_deleted_value_is_found_where_no_read_looks(checker):
    value = f"{FIRST_VALUE}i"
    put(checker, 1, [30], value)
    put(checker, 1, [30], "9i")
    put(checker, 2, [30], value, kind=Storage)
    Storage(checker.folders[2]).set_aside(1)
    assert checker.find_remains() == []
    checker.fates.forbid([f"m,host=a n={value} 30"])
    overwritten, set_aside = checker.find_remains()
    assert ".parquet has 1 deleted values" in overwritten
    assert "1.damaged" in set_aside
