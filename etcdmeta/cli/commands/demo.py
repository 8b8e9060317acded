"""``etcdmeta demo``: shows the main features on a temporary etcd with three members."""

from __future__ import annotations

import shlex
import shutil
import signal
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from etcdmeta.cli.runtime.app import PROGRAM, single_command, subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.demo.processes import defer_interrupt
from etcdmeta.embedded import Cluster

app = single_command()

_NEXT_COMMANDS = {
    "demo --keep": "keep this cluster, to try commands",
    "help tutorial": "run a cluster yourself",
    "help production": "set up a real cluster",
}
_NEXT_COMMANDS_WITH_CLUSTER = {
    "shard map": "which node owns which shard",
    "shard explain 1": "the story of one shard",
    "node drain n4": "move all shards off a node",
}


@subcommand(
    app, "demo", epilog="Needs no settings and no network, takes about two minutes, and removes everything at the end."
)
def demo(
    session: CliSession,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the cluster running afterwards, until Ctrl-C.")] = False,
) -> None:
    """Show a typical day on a temporary cluster: nodes join, one crashes, shards move."""
    from etcdmeta.agent import Agent
    from etcdmeta.demo.scenario import Demo, client_environment
    from etcdmeta.page import page_routes

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the members and delete the data, as on Ctrl-C
    with ExitStack() as running:
        with defer_interrupt():
            session.note("starting three members of etcd in a temporary directory …")
            cluster = running.enter_context(Cluster(3))
            # Unlike session.stdout, sys.stdout ends the demo if the reader leaves.
            scenario = Demo(cluster, running, sys.stdout, lambda config: Agent(config, routes=page_routes))
        scenario.run()
        if not keep:
            _print_next_commands(session, _NEXT_COMMANDS)
            return
        for name, value in client_environment(cluster).items():
            session.output.print_lines([f"export {name}={shlex.quote(value)}"])
        session.output.print_lines(["", f"Status page: {scenario.page_url}"])
        session.stdout.writelines(line + "\n" for line in scenario.offer_own_points())
        _print_next_commands(session, _NEXT_COMMANDS_WITH_CLUSTER)
        session.stdout.flush()
        session.note(
            "the cluster is still running: paste the export lines into another shell to use it. "
            "Ctrl-C stops it and deletes its data"
        )
        while True:
            time.sleep(1)  # signal.pause() would miss a signal that arrives just before it


def _print_next_commands(session: CliSession, remarks: Mapping[str, str]) -> None:
    program, width = _find_program(), max(map(len, remarks))
    lines = [f"  {program} {command:{width}}  # {remark}" for command, remark in remarks.items()]
    # Without the connection flags that `Output` adds: the demo does not use them.
    session.stdout.writelines(line + "\n" for line in ("", "Try next:", *lines))


def _find_program() -> str:
    """Return what to type to run this program. After ``scripts/demo`` it is not on PATH."""
    program = Path(sys.argv[0])
    if program.name != PROGRAM:
        return shlex.join([sys.executable, "-m", PROGRAM])
    if (found := shutil.which(PROGRAM)) and program.samefile(found):
        return PROGRAM
    return shlex.quote(f"./{program.relative_to(Path.cwd())}" if program.is_relative_to(Path.cwd()) else sys.argv[0])
