"""A test cannot tell a forked program from one that has started as usual."""

import json
import signal
import subprocess
import sys

import pytest

PROBE = [sys.executable, "-m", "tests.forking.probe"]


def run_probe(**options):
    done = subprocess.run([*PROBE, "a b"], input=b"7\n", capture_output=True, timeout=120, check=False, **options)
    assert (done.returncode, done.stderr) == (7, b"waiting\n")
    return json.loads(done.stdout)


@pytest.mark.parametrize("options", [{}, {"env": {"COLOUR": "red"}, "cwd": "/", "start_new_session": True}])
def test_a_fork_gets_the_same_as_a_new_python(request, options):
    fork = run_probe(**options)
    request.getfixturevalue("unforked")
    usual = run_probe(**options)
    assert fork["seen"] == usual["seen"]
    assert fork["is_fork"] != request.config.getoption("--soak")
    assert not usual["is_fork"]


def test_forks_draw_different_numbers():
    assert run_probe()["random"] != run_probe()["random"]


def test_another_release_is_never_a_fork_of_this_one(tmp_path):
    assert not run_probe(env={"PYTHONPATH": str(tmp_path)})["is_fork"]


@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_ends_a_fork(sent):
    with subprocess.Popen(PROBE, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.send_signal(sent)
        assert process.wait(60) == -sent
