"""Takes a release from git, as a baseline."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.compat.versions import ROOT, Version


@contextmanager
def find_release(commit: str) -> Iterator[Path | None]:
    """Yields a temporary folder with the package of the release. None if the repository lacks its history."""
    with tempfile.TemporaryDirectory(prefix="etcdmeta-bench-") as folder:
        release = unpack_release(commit, Path(folder) / "source")
        yield release and release.path


def unpack_release(commit, folder):
    """Returns the release as a `Version`. None if the repository lacks its history."""
    archive = subprocess.run(["git", "archive", commit, "etcdmeta"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        print(f"no baseline without commit {commit}: git fetch --unshallow", file=sys.stderr)
        return None
    folder.mkdir()
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    release = Version(folder, folder.parent, (), "")
    assert release.python("-c", "import etcdmeta; print(etcdmeta.__file__)").startswith(str(folder))
    return release
