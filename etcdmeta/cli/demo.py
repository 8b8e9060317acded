"""``etcdmeta demo``: shows the main features on a temporary etcd with three members."""

from __future__ import annotations

import shlex
import signal
from typing import Annotated

import typer

from etcdmeta.cli.app import single_command, subcommand
from etcdmeta.cli.session import CliSession
from etcdmeta.demo.processes import demo_nodes
from etcdmeta.demo.scenario import NODE_ADDRESSES, client_environment, run_demo
from etcdmeta.embedded import Cluster

app = single_command()


@subcommand(
    app, "demo", epilog="Needs no settings and no network, takes about two minutes, and removes everything at the end."
)
def demo(
    session: CliSession,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the cluster running afterwards, until Ctrl-C.")] = False,
) -> None:
    """Show a typical day on a temporary cluster: nodes join, one crashes, shards move."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the members and delete the data, as on Ctrl-C
    session.note("starting three members of etcd in a temporary directory …")
    with Cluster(3) as cluster, demo_nodes(NODE_ADDRESSES) as agents:
        run_demo(cluster, agents, session.stdout)
        if not keep:
            return
        for name, value in client_environment(cluster).items():
            session.output.print_lines([f"export {name}={shlex.quote(value)}"])
        session.stdout.flush()
        session.note(
            "the cluster is still running: paste the export lines into another shell to use it. "
            "Ctrl-C stops it and deletes its data"
        )
        while True:
            signal.pause()
