"""The entry point of ``etcdmeta``: runs one command line and turns every result and error into an exit code."""

from __future__ import annotations

import atexit
import gc
import os
import re
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from etcdmeta.cli.display.pipes import ignore_broken_pipe
from etcdmeta.cli.runtime.exit_codes import INTERRUPTED, UNKNOWN, USAGE, report_error, report_usage_error
from etcdmeta.cli.runtime.session import CliSession, Declined
from etcdmeta.cli.tree import COMPLETE_VARIABLE
from etcdmeta.errors import InvalidInput, NotFound, NotInitialised

if TYPE_CHECKING:
    from typer.exceptions import TyperException


class Program(NamedTuple):
    """Another program than ``etcdmeta`` with the same global options, errors and exit codes. ``command`` is typer's."""

    name: str
    command: Any


def main(arguments: Sequence[str] | None = None, program: Program | None = None) -> int:
    """Run one command line with the streams and the environment of this process, and return its exit code.

    If the reader of stdout closes it early, as ``| head`` does, the exit code of the command stays valid.
    """
    # By default, Python looks for reference cycles after every 700 new objects. With 10,000 shards, that takes as long
    # as everything else, and almost no object here is part of a cycle. The imports alone create 100,000.
    gc.set_threshold(150_000)
    atexit.register(gc.freeze)  # otherwise Python looks for cycles several times while it exits: 0.1 s
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # gRPC's own messages on stderr repeat our errors
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # the search reads a file of each installed package: 10 ms
    if sys.stdin is None:  # closed, as by `<&-` or some service managers
        sys.stdin = open(os.devnull, encoding="utf-8")  # noqa: SIM115 - until the process ends
    session = CliSession(stdout=ignore_broken_pipe(sys.stdout), stderr=ignore_broken_pipe(sys.stderr))
    code = 0
    try:
        if COMPLETE_VARIABLE in os.environ:  # set by the shell's completion script, with the words typed so far
            _complete(session)
        code = run(session, list(sys.argv[1:] if arguments is None else arguments), program)
        session.stdout.flush()
    except BrokenPipeError:  # from what writes to sys.stdout itself: typer's help, and the demo
        _discard_buffered_output(session)
    except OSError as error:
        code = report_error(session, error)
        _discard_buffered_output(session)
    return code


def run(session: CliSession, arguments: list[str], program: Program | None = None) -> int:
    """Run one command line with the streams and the environment of ``session``, and return its exit code."""
    if program is None and arguments[:1] == ["--version"]:
        arguments = ["version", *arguments[1:]]
    try:
        if program is None and arguments == ["version"] and session.settings.get("output") == "table":
            from etcdmeta.cli.runtime.installed import print_versions

            print_versions(session)  # there is nothing to parse, and typer would triple the time
            return 0
        return _parse_and_run(session, arguments, program)
    except BrokenPipeError:
        raise
    except Declined:
        session.stderr.write("nothing was changed\n")
        return INTERRUPTED
    except (KeyboardInterrupt, EOFError) as interrupt:
        if session.stderr.isatty():  # reset colours and show the cursor, in case a screen was being drawn
            session.stderr.write("\x1b[0m\x1b[?25h\n")
        # A command that was interrupted while it was committed has a note that names its operation.
        message = "\n".join(["interrupted", *getattr(interrupt, "__notes__", ())])
        session.stderr.write(session.complete_commands(message) + "\n")
        return INTERRUPTED
    except Exception as error:  # noqa: BLE001  every error has its exit code
        may_exist = session.has_old_data and isinstance(error, NotFound | NotInitialised)
        return report_error(session, error, code=UNKNOWN if may_exist else None)


def _parse_and_run(session: CliSession, arguments: list[str], program: Program | None) -> int:
    import typer
    from typer.exceptions import TyperException

    from etcdmeta.cli.runtime.app import PROGRAM, make_root_command

    name, command = program or Program(PROGRAM, make_root_command())
    try:
        with closing(session), command.make_context(name, arguments, obj=session) as ctx:
            try:
                return command.invoke(ctx) or (UNKNOWN if session.has_old_data else 0)
            finally:
                session.source_warning.release()
    except typer.Exit as exit_:
        return exit_.exit_code
    except TyperException as error:
        return _report_usage_error(session, error)
    except typer.Abort as abort:
        raise KeyboardInterrupt from abort


def _discard_buffered_output(session: CliSession) -> None:
    """Redirect stdout to /dev/null. Python flushes stdout at exit, which would fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), session.stdout.fileno())


def _complete(session: CliSession) -> NoReturn:
    """Print what the shell can offer, and exit."""
    from typer.completion import completion_init  # type: ignore[attr-defined]

    from etcdmeta.cli.runtime.app import PROGRAM, make_root_command

    completion_init()
    _rejoin_bash_words()
    with suppress(SystemExit):
        make_root_command().main(prog_name=PROGRAM, complete_var=COMPLETE_VARIABLE, obj=session)
    sys.exit(session.completion_exit_code)  # Typer has no way to ask the shell for paths.


def _rejoin_bash_words() -> None:
    """Undo that bash splits the words before the cursor at ``:`` and ``=``, as in ``--endpoints=host:2379``."""
    if "\n" in os.environ.get("COMP_WORDS", ""):
        words, cursor = os.environ["COMP_WORDS"].split("\n"), int(os.environ["COMP_CWORD"])
        before = re.sub(r"\n([:=]+)\n", r"\1", "\n".join(words[:cursor]).removesuffix("\n=")).split("\n")
        os.environ.update(COMP_WORDS="\n".join([*before, *words[cursor:]]), COMP_CWORD=str(len(before)))


def _report_usage_error(session: CliSession, error: TyperException) -> int:
    if (invalid_input := _find_input_error(error)) is not None:
        return report_error(session, invalid_input)
    ctx, message = getattr(error, "ctx", None), error.format_message()
    if type(error).__name__ == "NoArgsIsHelpError":
        session.stderr.write(message + "\n")
        return USAGE
    return report_usage_error(session, message, ctx)


def _find_input_error(error: TyperException) -> InvalidInput | None:
    """Return the error of a function that has parsed an argument. Pydantic wraps it in an error, and typer this one."""
    details: list[Any] = getattr(error.__cause__, "errors", list)()
    found = details[0].get("ctx", {}).get("error") if details else None
    return found if isinstance(found, InvalidInput) else None
