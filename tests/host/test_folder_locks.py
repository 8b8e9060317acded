"""A stop frees a node's folders for the next start, whatever else has their lock files open."""

import os
import subprocess
import sys
import threading

import pytest

from tests.rigs.digests import MIN_SHARD_BYTES, QUIET_SECONDS
from tests.rigs.nodes import TIMEOUT, NodeRig, make_points, times
from tests.rigs.times import patient_times


@pytest.mark.long
def test_a_node_starts_again_while_the_sync_of_its_lock_hangs(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    reached, release, fsync = threading.Event(), threading.Event(), os.fsync

    def hang_for_lock(descriptor):
        if not reached.is_set() and os.readlink(f"/proc/self/fd/{descriptor}").endswith("/agent/lock"):
            reached.set()
            release.wait(4 * TIMEOUT)
        fsync(descriptor)

    monkeypatch.setattr("os.fsync", hang_for_lock)
    monkeypatch.setattr(MIN_SHARD_BYTES, 0)
    with NodeRig(
        etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(quiet_window=QUIET_SECONDS)
    ) as site:
        site.start_nodes(2)
        shard = site.create_shard(replicas=2, points=3)
        try:
            assert reached.wait(TIMEOUT)
            for node in shard.owners:
                node.stop(TIMEOUT)
                successor = site.make_successor(node)
                successor.start()
        finally:
            release.set()
        assert times(successor.read(shard.database)) == times(make_points(3))


FORKING_PROGRAM = """
import os
from pathlib import Path
from etcdmeta.agent.datadir import DataDirectory
from etcdmeta.errors import NodeAlreadyRunning
from etcdmeta.replication.gate_file import GateFile

for open_folder in (lambda: DataDirectory("agent"), lambda: GateFile(Path("gate"))):
    folder = open_folder()
    if not os.fork():
        folder.close()
        os._exit(0)
    os.wait()
    try:
        open_folder()
    except NodeAlreadyRunning:
        print("locked")

    parent_ends, writing_end = os.pipe()
    if not os.fork():
        os.close(writing_end)
        os.read(parent_ends, 1)
        os._exit(0)
    folder.close()
    open_folder().close()
    print("free")
    os.close(writing_end)
    os.wait()
"""


@pytest.mark.long
def test_a_forked_child_neither_keeps_a_lock_nor_releases_it(tmp_path):
    printed = subprocess.check_output([sys.executable, "-c", FORKING_PROGRAM], cwd=tmp_path, text=True, timeout=TIMEOUT)
    assert printed.split() == ["locked", "free"] * 2
