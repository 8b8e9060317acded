"""Takes a release from git, as a baseline."""

import subprocess
import sys

from tests.compat.versions import ROOT, Version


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
