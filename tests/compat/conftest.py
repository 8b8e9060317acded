"""The fixtures of the tests that run the releases: `old` and `new` share a cluster and a directory."""

import subprocess
from contextlib import suppress
from dataclasses import replace

import pytest

from etcdmeta.embedded import Cluster
from tests.compat.versions import RELEASES, ROOT, Version


@pytest.fixture(scope="session")
def etcd():
    with Cluster(1, unsafe_no_fsync=True) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def check_out(request, tmp_path_factory):
    """Returns the folder with the files of a release. All workers share it, so that it is compiled only once."""
    own = tmp_path_factory.getbasetemp()
    shared = own.parent if hasattr(request.config, "workerinput") else own

    def find_folder(release):
        folder = shared / f"release-{release}"
        if not folder.exists():
            archive = subprocess.run(["git", "archive", release], cwd=ROOT, capture_output=True, check=False)
            assert archive.returncode == 0, f"{archive.stderr.decode()}A shallow clone needs: git fetch --unshallow"
            unpacked = tmp_path_factory.mktemp("unpacked")
            subprocess.run(["tar", "-x"], cwd=unpacked, input=archive.stdout, check=True)
            script = "import importlib.util; print(importlib.util.find_spec('etcdmeta').origin)"
            found = Version(unpacked, own, (), "").python("-c", script)
            assert found.startswith(str(unpacked))
            with suppress(OSError):  # another worker was faster
                unpacked.rename(folder)
        return folder

    return find_folder


@pytest.fixture(params=RELEASES)
def release(request):
    return request.param


@pytest.fixture
def new(etcd, etcd_prefix, tmp_path):
    return Version(ROOT, tmp_path, etcd.endpoints, etcd_prefix).elsewhere("main")


@pytest.fixture
def old(new, release, check_out):
    return replace(new, path=check_out(release))
