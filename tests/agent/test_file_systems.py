"""What a node concludes from the numbers of file systems that do not count as a local disk does."""

import errno
import os
from unittest.mock import Mock

import pytest

from etcdmeta.agent.disk_monitor import DiskMonitor, WatchedDisk
from etcdmeta.dataplane.storage.full_disk import LOOKS_WITH_ROOM, FullDiskCheck, is_full
from etcdmeta.model.entities import StorageProblemKind

BLOCK = 4096
MILLION = 10**6
ALL_BITS = 2**64 - 1
HALF_USED = {
    "bsize": BLOCK,
    "frsize": BLOCK,
    "blocks": 2 * MILLION,
    "bfree": MILLION,
    "bavail": MILLION,
    "files": MILLION,
    "ffree": MILLION,
}
HALF = (MILLION * BLOCK, MILLION * BLOCK)
NO_NUMBERS = {"blocks": 0, "bfree": 0, "bavail": 0, "files": 0, "ffree": 0}

# Each row has what differs from `HALF_USED`, and the used and free bytes to report.
WITH_ROOM = {
    "CephFS": ({"ffree": -1}, HALF),
    "unsigned -1 inodes": ({"files": ALL_BITS, "ffree": ALL_BITS}, HALF),
    "-1 inodes": ({"files": -1, "ffree": -1}, HALF),
    "Btrfs has no inodes": ({"files": 0, "ffree": 0}, HALF),
    "counts only used inodes": ({"ffree": 0}, HALF),
    "more inodes free than exist": ({"files": 1000}, HALF),
    "more available than free": ({"bfree": 0}, (2 * MILLION * BLOCK, MILLION * BLOCK)),
    "no fragment size": ({"frsize": 0}, HALF),
    "large transfer size": ({"bsize": 1 << 20}, HALF),
    "8 EiB": ({"blocks": 2**51, "bfree": 2**51, "bavail": 2**51}, (0, 2**63)),
    "FUSE without statfs": (NO_NUMBERS, None),
    "no block size": ({"bsize": 0, "frsize": 0}, None),
    "-1 everywhere": (dict.fromkeys(HALF_USED, -1), None),
    "more free than exists": ({"bfree": 3 * MILLION}, None),
    "more available than exists": ({"bavail": 3 * MILLION}, None),
    "neither used nor available": ({"bfree": 2 * MILLION, "bavail": 0}, None),
    "too large for the record": ({"blocks": 2**60, "bfree": 2**60, "bavail": 2**60}, None),
    **{
        f"{field} is {value}": ({field: value}, None)
        for field in ("frsize", "blocks", "bfree", "bavail")
        for value in (-1, ALL_BITS)
    },
}


@pytest.fixture
def show(monkeypatch):
    def show(changes):
        numbers = HALF_USED | changes
        result = os.statvfs_result((*numbers.values(), numbers["ffree"], 0, 255))
        monkeypatch.setattr(os, "statvfs", lambda _path: result)

    return show


@pytest.mark.parametrize("name", WITH_ROOM)
def test_disk_that_takes_writes_is_not_full(name, show, tmp_path):
    show(WITH_ROOM[name][0])
    FullDiskCheck(tmp_path, reports := Mock()).look()
    assert reports.mock_calls == []
    assert not is_full(tmp_path)


@pytest.mark.parametrize("name", WITH_ROOM)
def test_usage_is_true_or_unknown(name, show, tmp_path):
    changes, expected = WITH_ROOM[name]
    show(changes)
    monitor = DiskMonitor(WatchedDisk(tmp_path, has_all_shards=False), 1, lambda: Mock(revision=1), Mock())
    monitor.look()
    usage = monitor.usage()
    assert (usage and (usage.used_bytes, usage.free_bytes)) == expected


@pytest.mark.parametrize(
    ("changes", "detail"),
    [
        pytest.param({"ffree": -1, "bfree": 0, "bavail": 0}, "no space left", id="CephFS"),
        pytest.param({"blocks": -1, "ffree": 3}, "no inodes left", id="only inodes are known"),
    ],
)
def test_an_unknown_number_does_not_hide_a_known_shortage(changes, detail, show, tmp_path):
    show(changes)
    FullDiskCheck(tmp_path, reports := Mock()).look()
    reports.report_storage_problem.assert_called_once_with(StorageProblemKind.FULL, detail)


@pytest.mark.parametrize("name", ["CephFS", "FUSE without statfs", "-1 everywhere"])
def test_without_numbers_a_write_shows_that_the_disk_is_full_and_has_room_again(name, show, tmp_path, monkeypatch):
    show(WITH_ROOM[name][0])
    check = FullDiskCheck(tmp_path, reports := Mock())
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        check.note_failure()
        check.look()
    reports.report_storage_problem.assert_called_once_with(StorageProblemKind.FULL, "no space left on device")
    for _ in range(LOOKS_WITH_ROOM):
        check.look()
    reports.clear_storage_problem.assert_called_once_with(StorageProblemKind.FULL)
