"""Records the release in the folder that the argument names."""

import os
import re
import shutil
import socket
import sys
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from etcdmeta.embedded import Cluster
from tests.stored.files import save_history, save_modes
from tests.stored.recorder.metadata import record_metadata
from tests.stored.recorder.points import record_points


def record(function, target):
    """``function`` gets a new etcd, and writes into the working directory."""
    with TemporaryDirectory() as temporary, Cluster(1, unsafe_no_fsync=True) as etcd:
        folder = Path(temporary, "stored")
        folder.mkdir()
        os.environ["ETCDMETA_ENDPOINTS"] = etcd.endpoints[0]
        with chdir(folder):
            function(etcd.endpoints[0])
        save_history(etcd.endpoints, folder)
        remove_traces(folder)
        save_modes(folder)
        shutil.copytree(folder, target)


def remove_traces(folder):
    """Nothing of this machine may stay. A lock keeps its token, and its length."""
    for log in folder.glob("*.log"):
        log.unlink()
    for lock in folder.rglob("lock"):
        lock.write_bytes(re.sub(rb"^\d+", lambda pid: b"1".ljust(len(pid[0])), lock.read_bytes()))
    for trace in (f"@{socket.gethostname()}", f"{gettempdir()}/"):
        files = [file for file in folder.rglob("*") if file.is_file() and trace.encode() in file.read_bytes()]
        assert not files, (trace, files)


if __name__ == "__main__":
    release = Path(sys.argv[1])
    record(record_metadata, release / "metadata")
    record(record_points, release / "points")
