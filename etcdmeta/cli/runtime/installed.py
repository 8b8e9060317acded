"""The versions of what is installed. Imports neither typer nor pydantic, which take most of the time of a start."""

from __future__ import annotations

import sys
from glob import glob

from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded.binaries import find_binaries
from etcdmeta.errors import EtcdMetaError
from etcdmeta.version import __version__

_LIBRARIES = ("grpcio", "protobuf", "etcd3", "pydantic", "typer")


def find_versions() -> dict[str, str]:
    """Return the version of each component, or "not installed"."""
    return {
        "etcdmeta": __version__,
        "python": sys.version.split()[0],
        **{name: _library_version(name) for name in _LIBRARIES},
        "embedded etcd": _embedded_etcd_version(),
    }


def print_versions(session: CliSession) -> None:
    """Print the same table as ``etcdmeta version -o table``."""
    versions = {"COMPONENT": "VERSION", **find_versions()}
    width = max(map(len, versions))
    title, *rows = (f"{name:<{width}}  {version}" for name, version in versions.items())
    print(f"\x1b[1m{title}\x1b[0m" if session.colour else title, *rows, sep="\n", file=session.stdout)


def _library_version(name: str) -> str:
    # The folder of an installed wheel has the version in its name. importlib.metadata would add half to the time.
    for directory in sys.path:
        for folder in glob(f"{name}-*.dist-info", root_dir=directory):
            return folder.removeprefix(f"{name}-").removesuffix(".dist-info")
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version(name)
    except PackageNotFoundError:
        return "not installed"


def _embedded_etcd_version() -> str:
    try:
        return find_binaries().version_text
    except EtcdMetaError:
        return "not installed"
