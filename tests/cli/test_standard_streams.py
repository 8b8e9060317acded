"""As a path, ``-`` is standard input or output, or is refused. It never names a file."""

import io
import os
import subprocess
import sys

import pytest

from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.app import make_root_command
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster
from tests.cli.processes import DEADLINE, PROGRAM
from tests.node.test_point_backups import STREAM

REFUSAL = "does not accept - for standard input or output"
STREAMS = {
    *("backup FILE", "export FILE", "restore FILE", "record set --file"),
    *(f"user {verb} --password-file" for verb in ("create", "passwd", "verify")),
}
"""The paths that accept it."""


def find_paths(command, words=()):
    for param in command.params:
        if (metavar := getattr(param, "metavar", None)) in ("FILE", "DIR"):
            yield " ".join(words), param.opts[0] if param.opts[0].startswith("--") else metavar
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from find_paths(command.get_command(None, name), (*words, name))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path / "here"


@pytest.fixture
def env(etcd_cli, etcd_cluster: Cluster, etcd_prefix, environ):
    assert etcd_cli("cluster", "init").code == etcd_cli("db", "create", "metrics").code == 0
    return environ | {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints), "ETCDMETA_CLUSTER": etcd_prefix}


def run_binary(env, *words, stdin=b""):
    session = CliSession(env, io.TextIOWrapper(io.BytesIO(stdin)), io.TextIOWrapper(io.BytesIO()), io.StringIO())
    code = run(session, list(words))
    session.stdout.flush()
    return code, session.stdout.buffer.getvalue(), session.stderr.getvalue()


def test_all_other_paths_refuse_it(cli, monkeypatch):
    monkeypatch.setattr("typer.core.TyperCommand.invoke", lambda _, ctx: ctx.obj.settings and 0)  # runs no server
    paths, accepted = set(find_paths(make_root_command())), []
    assert {" ".join(path) for path in paths} > STREAMS
    for command, name in sorted(paths):
        if f"{command} {name}" not in STREAMS:
            result = cli(*(command or "db list").split(), f"{name}=-" if name.startswith("--") else "-")
            if result.code != 2 or REFUSAL not in result.messages:
                accepted.append(f"{command} {name}")
    assert accepted == []


def test_settings_refuse_it(cli, tmp_path):
    (tmp_path / "agent.toml").write_text('[agent]\ndata-dir = "-"')
    for env in ({"ETCDCTL_CACERT": "-"}, {"ETCDMETA_CONFIG": "-"}, {"ETCDMETA_CONFIG": str(tmp_path / "agent.toml")}):
        result = cli("config", "show", env=env)
        assert (result.code, REFUSAL in result.messages) == (2, True), env
    assert cli("config", "show", env={"ETCDMETA_PASSWORD_FILE": "-"}).code == 0


@pytest.mark.long
def test_a_node_program_refuses_it(env, folder):
    command = [sys.executable, "-m", "etcdmeta.reference", "--host", "127.0.0.1:0", "--data-dir", "-"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=DEADLINE, check=False)
    assert (done.returncode, REFUSAL in done.stderr, list(folder.iterdir())) == (2, True, [])


def test_a_backup_goes_through_pipes(env, etcd_prefix, folder):
    code, content, messages = run_binary(env, "backup", "-")
    assert (code, list(folder.iterdir()), "backed up generation" in messages) == (0, [], True)
    assert run_binary(env, "backup", "-", "--verify", stdin=content)[0] == 0
    assert run_binary(env, "backup", "-", "--verify", stdin=content[:-1])[0] == 2
    copy = "--cluster", f"{etcd_prefix}-copy"
    assert run_binary(env, "restore", "-", "--yes", *copy, stdin=content)[0] == 0
    assert run_binary(env, "restore", "-", "--verify", *copy, stdin=content)[1].startswith(b"identical")


def test_a_file_can_still_have_that_name(cli, env, folder):
    assert cli("backup", "./-", env=env).code == cli("backup", "./-", "--verify", env=env).code == 0
    assert cli("restore", "./-", "--verify", env=env).code == 0
    assert [path.name for path in folder.iterdir()] == ["-"]


@pytest.mark.parametrize("line", ["backup -", "backup - --verify", "restore -", "backup - -o json"])
def test_a_backup_shares_no_terminal_and_no_output(cli, env, line):
    result = cli(*line.split(), env=env, terminal="json" not in line)
    assert (result.code, result.out) == (2, "")
    assert ("cannot have both" if "json" in line else "is a terminal") in result.messages


@pytest.mark.parametrize("command", ["backup", "export"])
def test_only_a_regular_file_is_overwritten(cli, env, folder, command):
    os.mkfifo("pipe")
    assert (cli(command, "pipe", "--yes", env=env).code, (folder / "pipe").is_fifo()) == (2, True)


@pytest.mark.long
@pytest.mark.parametrize("command", ["backup", "export"])
def test_a_reader_that_leaves_is_no_success(env, command):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        done = subprocess.run(
            [*PROGRAM, command, "-"], env=env, stdout=pipe, stderr=subprocess.PIPE, timeout=DEADLINE, check=False
        )
    assert (done.returncode, b"SHA-256" in done.stderr) == (2, False)
    assert b"cannot write standard output" in done.stderr


@pytest.mark.long
def test_the_check_of_points_reads_standard_input():
    command = [sys.executable, "-m", "etcdmeta.reference.check_points", "-"]
    done = subprocess.run(command, input=STREAM, capture_output=True, timeout=DEADLINE, check=False)
    assert (done.returncode, done.stdout) == (0, b"-: complete, 3 rows\n")
