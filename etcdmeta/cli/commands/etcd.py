"""``etcdmeta etcd``: runs a real etcd on this machine, to try things out."""

from __future__ import annotations

import shlex
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from etcdmeta.cli.commands.config import EndpointItem
from etcdmeta.cli.runtime.app import command_group, subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster
from etcdmeta.errors import InvalidInput
from etcdmeta.report.listing import Listing

app = command_group("etcd")

MAX_MEMBERS = 9
_WARNING = """\
NOT FOR PRODUCTION: all members run on this machine, without TLS and passwords, and stop when this command ends.
For production, set up etcd as its documentation describes, and pass the addresses of its members as --endpoints."""


@subcommand(
    app,
    "run",
    epilog="The command prints a line `export ETCDMETA_ENDPOINTS=…`. Run that line in another shell, then try "
    "`etcdmeta cluster init` there.",
)
def run(
    session: CliSession,
    members: Annotated[int, typer.Option(metavar="N", help="Number of members, 1 to 9.")] = 1,
    data_dir: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Directory for the data.  [default: a temporary one, deleted at the end]"),
    ] = None,
    port: Annotated[
        int | None, typer.Option(metavar="PORT", help="Client port of the first member.  [default: a free one]")
    ] = None,
) -> None:
    """Run an etcd for trying things out, until Ctrl-C."""
    if not 1 <= members <= MAX_MEMBERS:
        raise InvalidInput(
            f"invalid number of members: {members}",
            value=members,
            rule=f"1 to {MAX_MEMBERS}; with 3 members etcd survives the loss of one",
        )
    if port is not None and not 0 < port < 65_526:
        raise InvalidInput(f"invalid port {port}", value=port, rule="1 to 65525")
    session.note(_WARNING, level="warning")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Ctrl-C and SIGTERM are the normal end of the command: exit code 0.
    with suppress(KeyboardInterrupt), Cluster(members, data_dir=data_dir, port=port) as cluster:
        version = cluster.binaries.version_text
        if session.output.is_table:
            endpoints = ",".join(cluster.endpoints)
            session.output.print_lines([f"export ETCDMETA_ENDPOINTS={shlex.quote(endpoints)}"])
        else:
            items = [EndpointItem(endpoint=endpoint, version=version, problem=None) for endpoint in cluster.endpoints]
            session.output.print_listing(Listing(EndpointItem, items, name=lambda item: item.endpoint))
        session.stdout.flush()
        session.note(f"etcd {version} is running; data and logs are in {cluster.directory}; press Ctrl-C to stop it")
        while True:
            time.sleep(1)  # signal.pause() would miss a signal that arrives just before it
