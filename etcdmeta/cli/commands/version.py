"""``etcdmeta version``: the versions that a bug report should name.

Without options, `etcdmeta.cli.main.run` prints the table and does not import this module.
"""

from __future__ import annotations

from typing import Annotated

import typer

from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.installed import find_versions
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import EtcdMetaError
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Column, Listing


class VersionItem(Item, kind="VersionList", plural="components"):
    """A component and its version."""

    component: str
    version: str


app = single_command()


@subcommand(app, "version")
def version_(
    session: CliSession,
    etcd: Annotated[bool, typer.Option("--etcd", help="Also ask the etcd endpoints for their versions.")] = False,
) -> None:
    """Print the versions of etcdmeta, Python, the libraries and the embedded etcd."""
    items = [VersionItem(component=name, version=version) for name, version in find_versions().items()]
    if etcd:
        for endpoint, answer in session.store(sync=False).members(timeout=session.remaining_seconds()).items():
            problem = answer if isinstance(answer, EtcdMetaError) else "etcd tells it only to the user root"
            found = "" if isinstance(answer, EtcdMetaError) else answer.version
            items.append(VersionItem(component=f"etcd {endpoint}", version=found or f"unknown: {problem}"))
    columns: tuple[Column[VersionItem], ...] = (
        Column("COMPONENT", lambda item: item.component),
        Column("VERSION", lambda item: item.version),
    )
    session.output.print_listing(Listing(VersionItem, items, columns))
