"""The list of commands, their help, and how the command line handles errors."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import typer

from etcdmeta.cli.runtime.app import make_root_command
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.cli.tree import COMMAND_SUGGESTIONS, COMMANDS
from etcdmeta.report.printed_commands import COMMAND_NAMES
from tests.sizes import soak

GOLDEN = Path(__file__).parent / "golden" / "tree.txt"


def describe_commands() -> list[str]:
    lines = []
    app = make_root_command()
    with app.make_context("etcdmeta", [], resilient_parsing=True) as ctx:
        lines.append(f"etcdmeta {flags(app)}")
        for group in app.list_commands(ctx):
            command = app.get_command(ctx, group)
            for name, subcommand in getattr(command, "commands", {"": command}).items():
                lines.append(" ".join(part for part in ("etcdmeta", group, name, flags(subcommand)) if part))
    return lines


def flags(command: Any) -> str:
    found = []
    for param in command.params:
        if param.param_type_name == "argument":
            found.append(param.metavar or param.name.upper())
        else:
            found.append(f"[{'|'.join(param.opts)}]")
    return " ".join(found)


def test_commands_and_options_are_unchanged() -> None:
    known = GOLDEN.read_text().splitlines()
    gone = sorted(set(known) - set(describe_commands()))
    new = sorted(set(describe_commands()) - set(known))
    assert not gone, f"commands and options must not be removed: {gone}"
    assert not new, f"add them to {GOLDEN}: {new}"


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.name)
def test_every_top_level_command_has_help(command: Any, cli: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli(command.name, "--help").code == 0
    assert f"Usage: etcdmeta {command.name} " in capsys.readouterr().out


def test_every_command_and_option_has_help() -> None:
    app = make_root_command()
    with app.make_context("etcdmeta", [], resilient_parsing=True) as ctx:
        for group in app.list_commands(ctx):
            command = app.get_command(ctx, group)
            for name, subcommand in getattr(command, "commands", {group: command}).items():
                assert subcommand.help, (group, name)
                assert all(param.help for param in subcommand.params), (group, name)


def test_every_command_gets_connection_flags_when_it_is_suggested() -> None:
    assert set(COMMAND_NAMES) == {command.name for command in COMMANDS}


def test_help_does_not_import_the_store() -> None:
    heavy = ("etcdmeta.store", "etcdmeta.model", "grpc", "pydantic", "rich", "etcd3", "google", "yaml")
    script = (
        "import sys, etcdmeta.cli.main as m; m.main(['--help']); "
        f"print([n for n in sys.modules if n.startswith({heavy!r})], file=sys.stderr)"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert result.stderr == "[]\n"
    assert all(f"  {command.name} " in result.stdout for command in COMMANDS)


def test_help_lists_each_command_once_and_the_everyday_ones_first(cli: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli("--help").code == 0
    _usage, _purpose, _options, *sections = capsys.readouterr().out.split("\n\n")
    listed = {lines[0]: [line.split()[0] for line in lines[1:]] for lines in map(str.splitlines, sections)}
    assert next(iter(listed.items())) == ("Everyday commands:", ["health", "shard", "node", "plan", "history"])
    assert sorted(name for names in listed.values() for name in names) == sorted(COMMAND_NAMES)
    assert max(map(len, listed.values())) <= 8, "a longer section needs a new heading"


def test_global_options_in_any_position(cli: Any) -> None:
    before = cli("-o", "json", "--cluster", "x", "config", "show")
    between = cli("config", "-o", "json", "--cluster", "x", "show")
    after = cli("config", "show", "-o", "json", "--cluster", "x")
    assert before.out == between.out == after.out
    assert cli("--cluster", "y", "config", "show", "-o", "json", "--cluster", "x").out == after.out, (
        "the last one counts"
    )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["shrad", "status"], "did you mean shard?"),
        (["db", "lst"], "did you mean list?"),
        (["plan", "replace", "n1", "n2"], "use `etcdmeta node replace n1 n2`"),
        (["copy-shard", "1"], "use `etcdmeta shard copy --help`"),
        (["create", "database", "x"], "use `etcdmeta db create x`"),
        (
            ["create", "db", "a b", "--replicas", "2", "--cluster", "c"],
            "`etcdmeta --cluster c db create 'a b' --replicas 2`",
        ),
        (['CREATE DATABASE "x";'], "use `etcdmeta db create x`"),
        (["SHOW", "DATABASES"], "use `etcdmeta db list` or `etcdmeta query 'SHOW DATABASES'`"),
        (["SHOW STATS"], "use `etcdmeta query 'SHOW STATS'`"),
        (["show", "shards"], "use `etcdmeta shard status`"),
        (["SHOW SHARD GROUPS"], "use `etcdmeta group list`"),
        (["SHOW RETENTION POLICIES ON x"], "use `etcdmeta rp list x`"),
        (["CREATE USER ann WITH PASSWORD 'secret'"], "no command 'CREATE'; use `etcdmeta user create --help`"),
        (["database", "drop", "x"], "use `etcdmeta db drop x`"),
        (["nodes"], "use `etcdmeta node list`"),
        (["SHOW", "MEASUREMENTS"], "available: health"),
        ([""], "available: health"),
        (["node", "join"], "address is missing"),
        (["node", "join", "a:1", "--host", "b:1"], "two addresses"),
        (["db", "create"], "Missing argument"),
        (["db", "list", "--nope"], "--nope"),
        (["db", "create", "a", "b"], "unexpected extra argument"),
        (["config", "show", "-o", "xml"], "one of: table, wide, json"),
    ],
)
def test_usage_errors(cli: Any, arguments: list[str], message: str) -> None:
    result = cli(*arguments)
    assert (result.code, result.out) == (2, "")
    assert message in result.err


def test_interrupt(cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(self: CliSession) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(CliSession, "settings", property(interrupt))
    result = cli("config", "show")
    assert (result.code, result.err) == (130, "interrupted\n")


def test_defect_asks_for_a_report(cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: CliSession) -> None:
        raise ZeroDivisionError("by zero")

    monkeypatch.setattr(CliSession, "settings", property(fail))
    result = cli("config", "show")
    assert result.code == 1
    assert "unexpected error: ZeroDivisionError: by zero" in result.err
    assert "please report this" in result.err
    assert "Traceback" not in result.err
    assert "Traceback" in cli("config", "show", "-vv").err


def test_exit_code_of_command(cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def leave(self: CliSession) -> None:
        raise typer.Exit(11)

    monkeypatch.setattr(CliSession, "settings", property(leave))
    assert cli("config", "show").code == 11


@pytest.mark.long
def test_closed_stdout_is_not_an_error() -> None:
    script = "import sys; from etcdmeta.cli.main import main; sys.exit(main(['config', 'show']))"
    with subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == ""
        assert process.wait(30) == 0


@pytest.mark.long
@pytest.mark.parametrize("lines", [1, soak(100_000)])
def test_exit_code_is_kept_if_stdout_is_closed(lines: int) -> None:
    """A script that runs `shard status | head -1` still gets the exit code of `shard status`."""
    script = f"""if 1:
        import sys, typer
        from etcdmeta.cli.runtime import app
        from etcdmeta.cli import main
        def invoke(command, ctx):
            ctx.obj.stdout.write("x" * {lines})
            raise typer.Exit(11)
        app.RootGroup.invoke = invoke
        sys.exit(main.main(["shard", "status"]))"""
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=buffered
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(30) == 11


@pytest.mark.long
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full here")
def test_full_disk_is_not_a_defect() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "etcdmeta", "config", "show"],
        stdout=Path("/dev/full").open("w"),  # noqa: SIM115
        stderr=subprocess.PIPE,
        text=True,
        check=False,
    )
    assert result.returncode == 1
    assert "cannot write the output: No space left on device" in result.stderr
    assert "please report this" not in result.stderr


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script(cli: Any, shell: str) -> None:
    result = cli("completion", shell)
    assert result.code == 0
    assert "_ETCDMETA_COMPLETE" in result.out


@pytest.mark.soak
@pytest.mark.parametrize(("typed", "suggestion"), COMMAND_SUGGESTIONS.items())
def test_suggested_commands_exist(typed: str, suggestion: str) -> None:
    commands = [line.split(" [")[0] for line in describe_commands()]
    suggested = suggestion.partition(" -")[0]
    assert any(line.startswith(f"etcdmeta {suggested}") for line in commands), "the suggestion is not a command"
    exists = " " in typed and any(f"{line} ".startswith(f"etcdmeta {typed} ") for line in commands)
    assert not exists, "no suggestion is needed for a command that exists"
