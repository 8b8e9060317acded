"""The folder of each release has every format that this release writes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from etcdmeta import __version__
from tests.stored.files import HISTORY
from tests.stored.recorded import FOLDER, RELEASES, find_version

FORMATS = [
    # The version that brought it, the one that ended it, files, and a pattern that one of them has.
    ("0.1", None, f"metadata/{HISTORY}", rb"/default/state/plan/"),
    ("0.1", None, f"metadata/{HISTORY}", rb"/default/ledger/"),
    ("0.1", None, f"metadata/{HISTORY}", rb"/default/secret/"),
    ("0.1", None, f"metadata/{HISTORY}", rb"/imported/state/import/"),
    ("0.1", None, f"metadata/{HISTORY}", rb"/importing-3/state/import/"),
    ("0.1", None, f"metadata/{HISTORY}", rb"/restoring/restore/marker"),
    ("0.1", None, "metadata/metadata.backup", rb"state/db/"),
    ("0.1", None, "metadata/document.json", rb'"apiVersion": "etcdmeta/v1"'),
    ("0.1", "0.8", "metadata/closed.cache", rb'"etcdmeta cache 1"'),
    ("0.1", "0.8", "metadata/agent/picture.cache", rb'"etcdmeta cache 1"'),
    ("0.1", None, "metadata/agent/node.json", rb'"version": 1'),
    ("0.1", None, "metadata/agent/sources.json", rb'"version": 1'),
    ("0.1", None, "metadata/fingerprints.json", rb'"create database"'),
    ("0.2", None, "metadata/fields.json", rb'"state/cluster"'),
    ("0.2", None, "points/db-1/shards/gate", rb'"etcdmeta gate 1"'),
    ("0.2", None, "points/db-1/shards/1.sqlite", rb"CREATE TABLE points"),
    ("0.3", None, "points/db-1/shards/1.sqlite", rb"checksum"),
    ("0.3", None, "metadata/running.cache.changes", rb'"etcdmeta cache changes 1"'),
    ("0.3", None, "points/db-1/shards/gate.stored/*", rb""),
    ("0.3", None, "points/db-1/shards/gate.damaged/*", rb"^partial\n"),
    ("0.3", None, "points/db-1/shards/gate.salvage/[0-9]*", rb"^\x1f\x8b"),
    ("0.4", "0.6", "points/db-1/shards/*/files.list", rb"^etcdmeta parquet 1\n(?s:.*)\.parquet"),
    ("0.4", None, "points/db-1/shards/gate.aside/*", rb""),
    ("0.4", None, "points/db-1/shards/gate.drops/*", rb"\d"),
    ("0.4", None, "points/db-1/shards/gate.tombstones/*", rb"format 1, count 1"),
    ("0.4", None, "points/db-1/shards/gate.erased/*", rb" 1 1"),
    ("0.4", None, "points/points.arrows", rb"etcdmeta\.format"),
    ("0.5", None, f"metadata/{HISTORY}", rb"/default/state/db/\w+/custom/"),
    ("0.5", None, "metadata/document.json", rb'"customRecords"'),
    ("0.6", "0.7", "points/db-1/shards/*/files.list", rb"^etcdmeta parquet 2\n(?s:.*)block \S+index \d+ \d+"),
    ("0.6", None, "points/db-1/shards/gate.digests", rb"etcdmeta digests 1(?s:.*):"),
    ("0.6", None, "points/db-1/agent/versions.json", rb'"version": 1'),
    ("0.6", None, f"points/{HISTORY}", rb"/default/state/job/"),
    ("0.6", None, f"points/{HISTORY}", rb"/default/grace/job/"),
    ("0.7", None, "points/db-1/shards/*/files.list", rb"^etcdmeta parquet 3\n(?s:.*)block \S+index \d+ \d+"),
    ("0.7", None, "points/db-1/shards/*/files.journal", rb"\.parquet .* \d+-\d+\n"),
    ("0.7", None, "points/db-1/shards/gate.grace", rb'"etcdmeta grace 1".*"seconds"'),
    ("0.7", None, "points/db-1/shards/gate.expired/*", rb""),
    ("0.8", None, "metadata/closed.cache", rb'"etcdmeta cache 2"'),
    ("0.8", None, "metadata/agent/picture.cache", rb'"etcdmeta cache 2"'),
]


def test_no_release_is_missing():
    commits = {"7e1ce21", "88be9b4", "db753f9", "c2861b2", "a45ab2f", "8d797aa", "d184e96", "f5efad2"}
    assert commits <= {release.partition("-")[2] for release in RELEASES}


def find_missing(folder, version):
    return [
        (files, pattern)
        for first, end, files, pattern in FORMATS
        if find_version(first) <= version and not (end and find_version(end) <= version)
        if not any(re.search(pattern, file.read_bytes()) for file in folder.glob(files))
    ]


@pytest.mark.parametrize("release", RELEASES)
def test_it_has_each_of_its_formats(release):
    assert find_missing(FOLDER / release, find_version(release)) == []


@pytest.mark.soak
def test_todays_code_can_be_recorded(tmp_path):
    environ = {name: value for name, value in os.environ.items() if name in ("PATH", "ETCDMETA_ETCD_DIR")}
    environ |= {"HOME": str(tmp_path), "PYTHONPATH": str(Path(__file__).parents[2])}
    subprocess.run([sys.executable, "-m", "tests.stored.recorder", tmp_path / "today"], env=environ, check=True)
    assert find_missing(tmp_path / "today", find_version(__version__)) == []
