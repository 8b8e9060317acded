"""What `etcdmeta node test` prints, refuses, and leaves behind."""

import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import jsonschema
import pytest

from etcdmeta.errors import ConfigurationInvalid, WaitTimedOut
from etcdmeta.nodetest import run_node_test
from etcdmeta.nodetest.stage import Stage
from tests.agent.client import wait_until
from tests.docs.pages import ROOT, CommandLine
from tests.sizes import soak

pytestmark = pytest.mark.usefixtures("etcd_binaries")

FOREIGN = [sys.executable, "-m", "tests.foreign.program", "{host}", "{folder}", "{agent}"]
EMBEDDED = ["{host}", "{folder}", "{etcd}"]


@pytest.fixture(autouse=True)
def temporary(tmp_path, monkeypatch):
    """The folder in which the test puts everything. No process that mentions it may be left."""
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    yield tmp_path
    wait_until(lambda: not find_processes(tmp_path), "all processes have ended")


def find_processes(folder):
    """A forked node or agent has the command line of its template, so only its log leads to the folder."""

    def mentions_folder(process):
        try:
            is_named = os.fsencode(folder) in (process / "cmdline").read_bytes()
            return is_named or (process / "fd" / "1").readlink().is_relative_to(folder)
        except OSError:
            return False

    return [process.name for process in Path("/proc").glob("[0-9]*") if mentions_folder(process)]


def test_a_failure_names_the_rule_the_points_the_manual_and_the_logs(temporary, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    terminal = CommandLine({})
    command = shlex.join([*FOREIGN, "--mistake", "copy-replaces"])
    printed = terminal.run(f"etcdmeta node test --timeout 280s --only merge --only token {command}")
    assert terminal.exit_code == 10
    [logs] = temporary.iterdir()
    for text in ("rule 1 of 2: merge", "breaks the rule 'merge'", "lacks 10 of 20 acknowledged", " b=11i ", str(logs)):
        assert text in printed
    assert '`etcdmeta help languages`, under "Tasks"' in printed
    assert [line.split() for line in printed.splitlines() if line.startswith("token")] == [["token", "not", "run", "-"]]
    assert [line for line in printed.splitlines() if len(line) > 80 and str(logs) not in line] == []
    assert {"node-a.log", "node-a-agent.log", "steps.log"} <= {path.name for path in logs.iterdir()}


@pytest.mark.long
def test_json_and_a_wrapper_and_the_users_settings(temporary):
    """The settings name a cluster that the nodes must not join."""
    node = f"{shlex.quote(sys.executable)} -m etcdmeta.reference --host $0 --data-dir $1 --endpoints $2; exit"
    command = ["node", "test", "-o", "json", "--timeout", "280s", "--only", "durability", "--", "sh", "-c", node]
    done = subprocess.run(
        [sys.executable, "-m", "etcdmeta", *command, *EMBEDDED],
        env=os.environ | {"ETCDMETA_CLUSTER": "mine", "ETCDCTL_USER": "ann"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    answer = json.loads(done.stdout)
    jsonschema.validate(answer, json.loads((ROOT / "schemas" / "json" / "NodeTestList.json").read_text()))
    assert answer["summary"] == {"passed": True, "brokenRule": None, "notTested": [], "logs": None}
    assert [(item["name"], item["status"], item["points"]) for item in answer["items"]] == [
        ("durability", "passed", [])
    ]
    assert list(temporary.iterdir()) == []


@pytest.mark.long
@pytest.mark.parametrize("number", [soak(signal.SIGINT), soak(signal.SIGTERM), signal.SIGKILL])
def test_nothing_is_left_after_a_signal(temporary, number):
    """It comes while a node is paused."""
    command = [sys.executable, "-m", "etcdmeta", "node", "test", "--timeout", "280s", "--only", "catch-up", "--"]
    # A process in the background of a shell would inherit that SIGINT is ignored.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with subprocess.Popen([*command, *FOREIGN], stderr=subprocess.DEVNULL) as process:
        signal.signal(signal.SIGINT, previous)
        try:
            while not any("SIGSTOP" in log.read_text() for log in temporary.glob("*/steps.log")):
                with pytest.raises(subprocess.TimeoutExpired):  # the command ends by itself, at its timeout
                    process.wait(0.05)
        finally:
            process.send_signal(number)
    assert process.returncode == (-number if number == signal.SIGKILL else 130)
    wait_until(lambda: not list(temporary.iterdir()), "the folders are deleted")


@pytest.mark.parametrize(
    ("command", "options", "text"),
    [
        (["node", "{host}", "{agent}"], {}, "lacks {folder}"),
        (["node", "{host}", "{folder}"], {}, "lacks {agent} or {etcd}"),
        ("node {host} {folder} {agent}", {}, "one string"),
        (["node", *EMBEDDED], {"only": ["tokens"]}, "no rule 'tokens'; the rules are storage,"),
    ],
)
def test_bad_input_starts_nothing(command, options, text, temporary):
    with pytest.raises(ConfigurationInvalid) as refused:
        run_node_test(command, **options)
    assert text in str(refused.value)
    assert list(temporary.iterdir()) == []


@pytest.mark.long
def test_a_node_that_does_not_start(temporary):
    with pytest.raises(ConfigurationInvalid, match="cannot execute no-such-program"):
        run_node_test(["no-such-program", *EMBEDDED])
    assert list(temporary.iterdir()) == []
    with pytest.raises(ConfigurationInvalid, match="exit code 1; its last output: unknown flag") as refused:
        run_node_test(["sh", "-c", "echo unknown flag; exit 1", *EMBEDDED])
    assert [refused.value.value] == [str(path) for path in temporary.iterdir()]


@pytest.mark.long
def test_a_node_that_hangs_does_not_hang_the_test():
    results = []
    with pytest.raises(WaitTimedOut, match="its last step: start the nodes"):
        run_node_test(
            [sys.executable, "-c", "import signal; signal.pause()", *EMBEDDED], timeout=4, on_timeout=results.append
        )
    (result,) = results
    assert (result.passed, {rule.status for rule in result.rules}) == (False, {"not run"})


@pytest.mark.long
def test_the_results_are_printed_when_the_time_is_over(temporary, monkeypatch):
    begin = Stage.begin_scenario

    def begin_without_time(stage, name):
        begin(stage, name)
        if name == "merge":
            stage._deadline = 0

    monkeypatch.setattr(Stage, "begin_scenario", begin_without_time)
    terminal = CommandLine({})
    rules = "--only routing --only merge --only token"
    printed = terminal.run(f"etcdmeta node test --timeout 280s {rules} {shlex.join(FOREIGN)}")
    assert terminal.exit_code == 124
    [logs] = temporary.iterdir()
    for text in ("routing passed", "merge timed out", "token not run", "passed 1 of 3 rules before", str(logs)):
        assert text in " ".join(printed.split())
