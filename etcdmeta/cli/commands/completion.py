"""``etcdmeta completion``: prints the script that makes a shell complete etcdmeta's commands."""

from __future__ import annotations

from typing import Annotated

import typer
from typer.completion import get_completion_script  # type: ignore[attr-defined]

from etcdmeta.cli.runtime.app import PROGRAM, single_command, subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.tree import COMPLETE_VARIABLE
from etcdmeta.errors import InvalidInput

app = single_command()

_SHELLS = ("bash", "zsh", "fish")


@subcommand(
    app,
    "completion",
    epilog="\b\nbash:  source <(etcdmeta completion bash)\nfish:  etcdmeta completion fish | source",
)
def completion(
    session: CliSession, shell: Annotated[str, typer.Argument(metavar="|".join(_SHELLS), help="Name of the shell.")]
) -> None:
    """Print a completion script for your shell.

    It completes commands, options, and the names of databases, policies, nodes, plans, users, queries and
    subscriptions. Names that need quotes are not offered, and none if the cluster does not answer within 2 seconds.
    """
    if shell not in _SHELLS:
        raise InvalidInput(f"no completion for {shell!r}", value=shell, rule=f"one of: {', '.join(_SHELLS)}")
    script = get_completion_script(prog_name=PROGRAM, complete_var=COMPLETE_VARIABLE, shell=shell)
    session.output.print_lines([script])
