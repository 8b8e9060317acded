"""Every command that a screen, a note or an error suggests works when it is pasted into a shell."""

from __future__ import annotations

import ast
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import etcdmeta
from etcdmeta.cli.display.text import wrap_text
from etcdmeta.cli.runtime.exit_codes import UNEXPECTED, USAGE
from etcdmeta.cli.runtime.terminal import live_screen
from etcdmeta.cli.tree import COMMANDS
from etcdmeta.embedded import Cluster
from etcdmeta.report.printed_commands import add_connection_flags
from etcdmeta.store.operations import new_operation_id
from tests.cli.conftest import Cli, CliResult, Terminal, timing_out
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd

pytestmark = mostly_in_process

PACKAGE = Path(etcdmeta.__file__).parent
# Finds more than `add_connection_flags` does: also commands in the middle of a sentence, without backticks.
COMMAND = re.compile(rf"(?<![\w/.-])etcdmeta (?:-|(?:{'|'.join(command.name for command in COMMANDS)})\b)[^`\n]*")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Next: etcdmeta health  # why", "Next: etcdmeta --cluster 'a b' --user ann health  # why"),
        ("a\n  etcdmeta health", "a\n  etcdmeta --cluster 'a b' --user ann health"),
        ("see `etcdmeta -v health`.", "see `etcdmeta --cluster 'a b' --user ann -v health`."),
        ("etcdmeta health --cluster c", "etcdmeta --user ann health --cluster c"),
        ("etcdmeta --endpoints agent://a health", "etcdmeta --cluster 'a b' --endpoints agent://a health"),
        ("n1's `etcdmeta health`, nodes' ", "n1's `etcdmeta --cluster 'a b' --user ann health`, nodes' "),
        ("'`etcdmeta db`': `etcdmeta health`", "'`etcdmeta db`': `etcdmeta --cluster 'a b' --user ann health`"),
        ("etcdmeta db create --help", None),
        ("etcdmeta never deletes these records", None),
        ("this is not an etcdmeta backup", None),
    ],
)
def test_flags_are_added_once(text: str, expected: str | None) -> None:
    flags = {"cluster": "a b", "user": "ann", "yes": True, "output": "wide"}
    completed = add_connection_flags(text, flags)
    assert completed == (expected or text) == add_connection_flags(completed, flags)


def test_no_sync_is_repeated() -> None:
    for text in ("etcdmeta health", "etcdmeta --no-sync health"):
        assert add_connection_flags(text, {"no_sync": True}) == "etcdmeta --no-sync health"


def test_secrets_are_not_repeated() -> None:
    flags = {"endpoints": "https://ann:secret@a:1,ann:s@cret@b:1", "user": "ann:secret", "key": "BEGIN\nsecret"}
    assert add_connection_flags("etcdmeta health", flags) == "etcdmeta --endpoints https://a:1,b:1 --user ann health"


def test_long_commands_stay_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    command = "etcdmeta shard remove-owner 12 34"
    assert wrap_text(f"now run `{command}` again", 20) == ["now run", f"  `{command}`", "  again"]
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("LINES", "5")
    terminal = Terminal()
    with live_screen(terminal) as draw:
        draw([command])
        assert f"\x1b[?7h{command}" in terminal.getvalue(), "the terminal must continue the line"
        assert terminal.getvalue().count("\n") == 3, "the command takes two of the five rows"


def paste(cli: Cli, command: str) -> CliResult:
    """Let a shell read the command, run it, and answer its question with no."""
    script = f"etcdmeta() {{ printf '%s\\0' \"$@\"; }}\n{command}"
    shell = subprocess.run(
        ["/bin/sh", "-c", script], env={"PATH": "/nowhere"}, capture_output=True, text=True, check=False
    )
    if shell.returncode:
        return CliResult(USAGE, "", shell.stderr)
    words = shell.stdout.split("\0")[:-1]
    if "run" in words:  # would never end; the options are parsed all the same
        words.append("--help")
    if "agent://" in command:  # there is no such agent
        words += ["--timeout", "200ms"]
    env = {"PAGER": "", "ETCDMETA_USER_PASSWORD": "secret", "ETCDMETA_TIMEOUT": "1m"}
    with timing_out():
        return cli(*words, terminal=True, stdin="n\n", env=env)


@pytest.fixture
def flags(etcd_cluster: Cluster, etcd_prefix: str) -> dict[str, str]:
    return {"endpoints": etcd_cluster.endpoints[0], "cluster": etcd_prefix}


# --- The commands that real screens and errors print

STORY = (  # a command line, and whether it must suggest a command
    ("db list", True),
    ("shard status", True),
    ("node join db-1:1 --label zone=a --label rack=1", False),
    ("node join db-1:1 --label zone=b", True),
    ("node join db-2:1", False),
    ("shard status", True),
    ("""db create "ann's $HOME.db" --replicas 2""", False),
    ("shard status", True),
    ("db show nothing", True),
    (r"rp drop \"ann\'s\ \$HOME.db\".nothing", True),
    (r"sub drop \"ann\'s\ \$HOME.db\".autogen nothing", True),
    (r"cq drop ann\'s\ \$HOME.db nothing", True),
    ("node show 9", True),
    ("shard show 9", True),
    ("SHOW DATABASES", True),
    ("node join db-3:1", False),
    ("shard remove-owner 1 2", True),
    ("shard remove-owner 1 2 --force --reason test --yes", False),
    ("shard status", True),
    ("shard explain 1", True),
    ("cluster read-only on", False),
    ("health", True),
    ("cluster read-only on", False),
    ("check", True),
    ("plan decommission 1", True),
)


@pytest.mark.long
@on_real_etcd
def test_printed_commands_act_on_the_same_cluster(
    cli: Cli, flags: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    given = [word for name, value in flags.items() for word in (f"--{name}", value)]
    for line, suggests in STORY:
        result = cli(*shlex.split(line), *given, terminal=True, stdin="y\n", env={"PAGER": "", "NO_COLOR": "1"})
        commands = COMMAND.findall(re.sub("usage:.*", "", result.out + result.err))
        assert commands if suggests else result.code == 0, (line, result)
        for command in commands:
            assert shlex.join(given) in command or "--help" in command or command.startswith("etcdmeta help "), line
            pasted = paste(cli, command)
            assert pasted.code in (0, 8, 10, 124, 130), (line, command, pasted.err)
    assert cli("cluster", "read-only", "on", "--yes", *given).code == 0
    for screen in ("health", "shard status"):
        summary = cli(*screen.split(), *given, "-o", "json").json["summary"]
        (text,) = (trouble["text"] for trouble in summary["troubles"] if trouble["kind"] == "read-only")
        assert f"`etcdmeta {shlex.join(given)} cluster read-only off`" in text
        assert screen != "health" or text in summary["reasons"]


# --- All commands in the source, because no story reaches every error

NOT_SUGGESTIONS = (
    "etcdmeta plan apply",  # the name under which this command is the leader of the service for plans
    "a backup begins with the line 'etcdmeta backup'",
)

SAMPLES = {
    "operation": new_operation_id(),
    "source|spare": "2",
    "verb": "show",
    "goal": "ok",
    r"scenario\.page": "languages",
    "changes": "zone=a",
    "^{shard_size}$": "1GiB",
    "polic|names": "1.autogen",
    "host|address|agent": "127.0.0.1:1",
}
"""Pattern of an expression in an f-string → a value for it. The value of all others is 1."""


def find_texts(node: ast.AST) -> Iterator[str]:
    """Yield the strings of the code, except for docstrings and help texts, which describe commands in general."""
    match node:
        case ast.Expr(value=ast.Constant()) | ast.keyword(arg="help" | "epilog"):
            pass
        case ast.Assign(targets=[ast.Name(id=name)]) if "EPILOG" in name:
            pass
        case ast.Constant(value=str(text)):
            yield text
        case ast.FormattedValue(value=ast.IfExp(body=ast.Constant(value=str(text)))):
            yield text
        case ast.FormattedValue(value=ast.Call(func=ast.Name(id="quote_arguments")) as call):
            parts = [*(ast.FormattedValue(name, -1) for name in call.args), *call.keywords]
            yield " ".join(text for part in parts for text in find_texts(part))
        case ast.BinOp(left=left, right=ast.Call(func=ast.Name(id="quote_arguments")) as call):
            yield from find_texts(ast.JoinedStr([left, ast.FormattedValue(call, -1)]))
        case ast.FormattedValue():
            code = ast.unparse(node)
            yield next((value for pattern, value in SAMPLES.items() if re.search(pattern, code)), "1")
        case ast.JoinedStr():
            yield "".join(text for part in node.values for text in find_texts(part))
        case _:
            for child in ast.iter_child_nodes(node):
                yield from find_texts(child)


@pytest.mark.long
def test_every_command_in_the_source_runs(
    cli: Cli, etcd_cli: Cli, flags: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("etcdmeta.cli.runtime.passwords.getpass", lambda *_, **__: "typed password")
    for line in ("node join db-1:1", "db create 1", "group create 1 --at now"):
        assert etcd_cli(*line.split()).code == 0
    commands = {
        command: str(file.relative_to(PACKAGE))
        for file in sorted(PACKAGE.rglob("*.py"))
        if file.parent.name != "demo"  # the demo runs its commands itself
        if "etcdmeta " in (source := file.read_text())
        for text in find_texts(ast.parse(source))
        if "etcdmeta " in text and text not in NOT_SUGGESTIONS
        for command in COMMAND.findall(add_connection_flags(text, flags))
    }
    assert len(commands) > 50
    problems = []
    for command, file in commands.items():
        if flags["cluster"] not in command and "help" not in command:
            problems.append(f"{file}: {command}: needs backticks, or a line of its own")
        elif re.search(r" [A-Z]{2,}\b", command.partition(" # ")[0]):
            problems.append(f"{file}: {command}: has a placeholder")
        elif (result := paste(cli, command)).code in (UNEXPECTED, USAGE):
            problems.append(f"{file}: {command}: {result.err}")
    assert not problems, "\n".join(problems)
