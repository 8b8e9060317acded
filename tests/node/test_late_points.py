"""A late point costs only its own window, although its file spans all times since then. The tests count the work."""

import shutil
from unittest.mock import patch

import pytest

from etcdmeta import admin
from etcdmeta.errors import ShardUnavailable
from etcdmeta.node import WholeFile
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.file_listing import list_valid_gaps
from etcdmeta.node.storage.whole_files import LocalFiles
from etcdmeta.node.wire import file_encoding
from etcdmeta.reference.parquet import ParquetStorage
from tests.node.test_whole_files import (
    HOURS,
    NEVER,
    Files,
    holding,
    make_points,
    noting_decoded_hours,
    start,  # noqa: F401 - a fixture
    start_with_other_files,
)
from tests.rigs.digests import count_saved_windows, wait_for_digests
from tests.rigs.nodes import TIMEOUT
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until

LATE_AND_NEW = make_points(0, [99]) + make_points(HOURS - 1, [99])
THEIR_HOURS = {0, HOURS - 1}


@pytest.fixture
def begin(request):
    return request.getfixturevalue("start")


def restart_without_own_digests(scene, node):
    node.stop(TIMEOUT)
    successor = scene.rig.make_successor(node, verify_every=None, times=patient_times(quiet_window=NEVER))
    successor.start()
    return successor


def catch_up_on(scene, points):
    """The second owner misses these points. It makes no digest afterwards, and so has only those that it has kept."""
    wait_for_digests([node.storage.folder for node in scene.owners], scene.shard.id, HOURS)
    away = scene.owners[1]
    scene.stop_and_mark(away)
    scene.write(points)
    with patch.object(LocalFiles, "take_over_digests"):
        restart_without_own_digests(scene, away)
        scene.shard.wait_until_all_serve()
    return away


def test_a_verification_decodes_only_the_windows_that_got_rows_and_notices_their_loss(begin):
    scene = start_with_other_files(begin)
    scene.verify()
    node = scene.owners[1]
    older = shutil.copytree(scene.folder(node), scene.rig.folder / "older")
    scene.write(LATE_AND_NEW)
    with noting_decoded_hours() as hours:
        assert not scene.verify().differences
        assert hours == THEIR_HOURS
        shutil.rmtree(scene.folder(node))
        older.rename(scene.folder(node))
        assert [(each.node_id, each.sent_rows) for each in scene.verify().differences] == [(node.node_id, 2)]
        assert hours == THEIR_HOURS


@pytest.mark.long
def test_a_hand_over_decodes_only_the_windows_that_got_rows(begin):
    """The new owner knows the gap of the first late file from the file itself."""
    scene = begin()
    scene.write(make_points(1, [98]) + make_points(4, [98]))
    scene.shard.move(scene.source, scene.target)
    scene.source.store.read_consistent()
    scene.write(LATE_AND_NEW)
    with noting_decoded_hours() as hours:
        scene.rig.wait_for(lambda _: admin.leftover_files(scene.rig.store)[scene.source.node_id])
        admin.prepare_file_deletion(scene.rig.store).run()
        wait_until(lambda: not scene.folder(scene.source).exists(), lambda: "the files are still there")
    assert hours == THEIR_HOURS


@pytest.mark.long
def test_a_late_point_during_a_copy_leaves_the_new_owner_the_other_digests(begin):
    scene = begin(2, saves_digests=True)
    wait_for_digests([node.storage.folder for node in scene.owners], scene.shard.id, HOURS)
    scene.target = restart_without_own_digests(scene, scene.target)
    with holding(LocalFiles, "take_over_digests", after_calls=0) as wait_for_hold:
        scene.begin_copy()
        wait_for_hold()
        scene.write(LATE_AND_NEW)
    scene.shard.wait_until_all_serve()
    assert count_saved_windows(scene.target.storage.folder, scene.shard.id) == HOURS - len(THEIR_HOURS)


@pytest.mark.long
def test_an_owner_that_returns_gets_a_file_with_a_late_point_and_keeps_the_digests_in_between(begin):
    scene = begin(2, saves_digests=True)
    with patch.object(Files, "adopt_whole_file", autospec=True, side_effect=ParquetStorage.adopt_whole_file) as adopt:
        away = catch_up_on(scene, make_points(0, [99]) + make_points(HOURS))
    assert adopt.call_count == 1
    assert count_saved_windows(away.storage.folder, scene.shard.id) == HOURS - 1
    assert scene.values(away) == scene.values(scene.source)


class WithoutGaps(Files):
    def list_whole_file_gaps(self, _shard_id):
        return {}


@pytest.mark.long
def test_equal_files_are_not_decoded_if_only_one_node_knows_their_gaps(begin):
    """The other node has only wide fingerprints, and ignores the narrow ones."""

    def decode_without_narrow(content):
        request = decode(content)
        return request._replace(fingerprints=request.fingerprints._replace(narrow=request.fingerprints.wide))

    scene, decode = begin(target_storage=WithoutGaps), file_encoding.decode_check_request
    scene.write(LATE_AND_NEW)
    scene.copy()
    with (
        patch.object(file_encoding, "decode_check_request", decode_without_narrow),
        noting_decoded_hours() as hours,
    ):
        assert not scene.verify().differences
    assert hours == set()


FILE = WholeFile("a", b"", 1, first_time=10, last_time=20)


@pytest.mark.parametrize(
    ("gaps", "mistake"),
    [
        ([FILE], "a list instead of a dict"),
        ({"a": [(12, 15)]}, "a str as a key instead of a WholeFile"),
        ({FILE: [(10, 15)]}, r"\[\(10, 15\)\] for the file 'a' instead of .* 10 < start <= end <= 20"),
        ({FILE: [(12, 13), (15, 21)]}, "for the file 'a'"),
        ({FILE: (12, 15)}, "instead of a list of pairs"),
    ],
)
def test_a_mistake_in_the_gaps_is_named(tmp_path, gaps, mistake):
    storage = type("Mistaken", (Files,), {"list_whole_file_gaps": lambda *_: gaps})(tmp_path)
    with pytest.raises(ShardUnavailable, match=mistake):
        list_valid_gaps(CheckedShard(ShardCatalog(storage, print), 1))
