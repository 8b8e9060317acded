"""``etcdmeta node test``: tests the user's own database node on a temporary cluster."""

from __future__ import annotations

import signal
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from etcdmeta.cli.commands.node import app
from etcdmeta.cli.runtime.app import Subcommand, subcommand
from etcdmeta.cli.runtime.exit_codes import DEGRADED
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.quoting import escape_controls
from etcdmeta.report.items import Item
from etcdmeta.report.listing import GREEN, RED, Column, Listing

if TYPE_CHECKING:
    from etcdmeta.nodetest import NodeTestResult

_EPILOG = """
COMMAND starts one node. Put -- before it, and use these placeholders:

\b
  {host}    HOST:PORT at which the node serves /write, /read and other nodes
  {folder}  an empty folder for all its files
  {agent}   HOST:PORT of its agent, which the test starts
  {etcd}    instead, for a node that embeds its agent: the address of etcd

The reference node, for example:

\b
  etcdmeta node test -- python -m etcdmeta.reference \\
    --host {host} --data-dir {folder} --endpoints {etcd}

The test uses no settings and no cluster of yours. It takes at most three minutes, or the time of --timeout. The exit
code is 10 if a rule is broken; then the logs are kept. `etcdmeta help node-test` describes the rules."""


class RuleItem(Item, kind="NodeTestList", plural="rules"):
    """The outcome of the scenario for one rule: passed, failed, timed out, not run, not tested or not offered."""

    name: str
    status: str
    rule: str
    manual: str
    seconds: float | None
    steps: tuple[str, ...]
    problem: str | None
    points: tuple[str, ...]


_COLUMNS: tuple[Column[RuleItem], ...] = (
    Column("NAME", lambda item: item.name),
    Column("STATUS", lambda item: item.status, style=lambda _: {"passed": GREEN, "failed": RED}),
    Column("TIME", lambda item: None if item.seconds is None else f"{item.seconds:.1f} s", right=True),
    Column("RULE", lambda item: item.rule, wide=True),
)


class _WithProgram(Subcommand):
    """All words from the program's name on belong to the program, also without ``--``."""

    allow_interspersed_args = False


@subcommand(app, "test", epilog=_EPILOG, cls=_WithProgram)
def check_node(
    session: CliSession,
    command: Annotated[list[str], typer.Argument(metavar="COMMAND", help="The program and its arguments.")],
    only: Annotated[list[str] | None, typer.Option(metavar="RULE", help="Test only this rule; repeatable.")] = None,
) -> int:
    """Test that a database node of your own, in any language, loses no point."""
    from etcdmeta.nodetest.run import DEFAULT_TIMEOUT_SECONDS, run_node_test

    # Only the flag counts, because a timeout in the environment or the file is meant for commands to a cluster.
    timeout = session.settings.timeout if "timeout" in session.flags else None
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up, as after Ctrl-C
    try:
        result = run_node_test(
            command,
            only=only or (),
            timeout=timeout or DEFAULT_TIMEOUT_SECONDS,
            on_progress=session.note,
            on_timeout=partial(_print_result, session),
        )
    finally:
        signal.signal(signal.SIGTERM, previous)
    _print_result(session, result)
    return 0 if result.passed else DEGRADED


def _print_result(session: CliSession, result: NodeTestResult) -> None:
    items = [
        RuleItem.of(rule, seconds=rule.seconds and round(rule.seconds, 1), problem=rule.problem or None)
        for rule in result.rules
    ]
    summary = {
        "passed": result.passed,
        "brokenRule": result.failure and result.failure.name,
        "notTested": [rule.name for rule in result.not_tested],
        "logs": result.logs and str(result.logs),
    }
    output = session.output
    output.print_listing(Listing(RuleItem, items, _COLUMNS, summary=summary))
    if output.is_table:
        output.print_lines(["", *_fit_verdict(session, result)])


def _fit_verdict(session: CliSession, result: NodeTestResult) -> list[str]:
    """The folder of the logs is never wrapped, so that it can be copied."""
    lines = []
    for line in escape_controls(str(result), keep="\n").split("\n"):
        has_folder = result.logs is not None and line.endswith(str(result.logs))
        lines += [line] if has_folder else session.output.fit([line])
    return lines
