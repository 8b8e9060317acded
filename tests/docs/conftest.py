"""A command line on a new cluster, for the console blocks of the pages, and a shell for their other commands."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from shutil import copyfile

import pytest

from etcdmeta.embedded import Cluster
from etcdmeta.model.durations import DAY
from tests.docs.pages import COLUMNS, ROOT, CommandLine
from tests.docs.walkthrough import follow_steps


@pytest.fixture
def follow(etcd_binaries, tmp_path):
    return partial(follow_steps, tmp_path)


@pytest.fixture
def command_line(
    etcd_cluster: Cluster, etcd_prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> CommandLine:
    """In a directory with the files that the pages name: ``state.bin`` of an InfluxDB and a password file ``pw``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", str(COLUMNS))
    monkeypatch.setattr("etcdmeta.admin.leftovers.PATIENCE_SECONDS", 0.0)  # no database runs that would list files
    _set_clock_to_noon(monkeypatch)
    copyfile(ROOT / "tests" / "influxdb" / "fixtures" / "v0.9.6" / "small.bin", tmp_path / "state.bin")
    password = tmp_path / "pw"
    password.write_text("correct horse\n")
    password.chmod(0o600)
    return CommandLine(
        {
            "HOME": str(tmp_path),
            "NO_COLOR": "1",
            "PAGER": "cat",
            "ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints),
            "ETCDMETA_CLUSTER": etcd_prefix,
        }
    )


def _set_clock_to_noon(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that the shard group for the current time does not change during a test."""
    now = time.time_ns
    offset = DAY // 2 - now() % DAY
    monkeypatch.setattr(time, "time_ns", lambda: now() + offset)
