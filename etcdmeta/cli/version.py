"""``etcdmeta version``: the versions that a bug report should name."""

from __future__ import annotations

import platform
from importlib.metadata import PackageNotFoundError, version
from typing import Annotated

import typer

from etcdmeta.cli.app import single_command, subcommand
from etcdmeta.cli.items import Item
from etcdmeta.cli.output import Listing
from etcdmeta.cli.session import CliSession
from etcdmeta.cli.table import Column
from etcdmeta.embedded import find_binaries
from etcdmeta.errors import EtcdMetaError


class VersionItem(Item, kind="VersionList", plural="components"):
    """A component and its version."""

    component: str
    version: str


app = single_command()

_REPORTED_PACKAGES = ("etcdmeta", "grpcio", "protobuf", "etcd3", "pydantic", "typer")


@subcommand(app, "version")
def version_(
    session: CliSession,
    etcd: Annotated[bool, typer.Option("--etcd", help="Also ask the etcd endpoints for their versions.")] = False,
) -> None:
    """Print the versions of etcdmeta, Python, the libraries and the embedded etcd."""
    items = [VersionItem(component=name, version=_package_version(name)) for name in _REPORTED_PACKAGES]
    items.insert(1, VersionItem(component="python", version=platform.python_version()))
    items.append(VersionItem(component="embedded etcd", version=_embedded_etcd_version()))
    if etcd:
        for endpoint, answer in session.store().members(timeout=session.remaining_seconds()).items():
            problem = answer if isinstance(answer, EtcdMetaError) else "etcd tells it only to the user root"
            found = "" if isinstance(answer, EtcdMetaError) else answer.version
            items.append(VersionItem(component=f"etcd {endpoint}", version=found or f"unknown: {problem}"))
    columns: tuple[Column[VersionItem], ...] = (
        Column("COMPONENT", lambda item: item.component),
        Column("VERSION", lambda item: item.version),
    )
    session.output.print_listing(Listing(VersionItem, items, columns))


def _package_version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "not installed"


def _embedded_etcd_version() -> str:
    try:
        return find_binaries().version_text
    except EtcdMetaError:
        return "not installed"
