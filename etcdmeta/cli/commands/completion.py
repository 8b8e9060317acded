"""``etcdmeta completion``: prints the script that makes a shell complete etcdmeta's commands."""

from __future__ import annotations

from typing import Annotated

import typer

from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.completion import SCRIPTS
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import InvalidInput

app = single_command()


@subcommand(
    app,
    "completion",
    epilog="\b\nbash:  source <(etcdmeta completion bash)\nfish:  etcdmeta completion fish | source",
)
def completion(
    session: CliSession, shell: Annotated[str, typer.Argument(metavar="|".join(SCRIPTS), help="Name of the shell.")]
) -> None:
    """Print a completion script for your shell.

    It completes commands, options, formats, topics of the manual, files where one is expected, and the names of
    databases, policies, nodes, plans, users, queries and subscriptions. Names that need quotes are not offered, and
    none if the cluster does not answer within 2 seconds.
    """
    if shell not in SCRIPTS:
        raise InvalidInput(f"no completion for {shell!r}", value=shell, rule=f"one of: {', '.join(SCRIPTS)}")
    session.stdout.write(SCRIPTS[shell] + "\n")
