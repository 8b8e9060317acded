"""Saves the imports of the nodes, agents and commands that tests start, which cost more than most tests themselves.

`subprocess.Popen` gets ``python -m etcdmeta…`` and ``python -m tests…`` as a fork of `tests.forking.template`. That is
a real child process, with its own streams, environment, signals and exit code. Everything else starts as usual. So do
these programs with ``--soak``, and in a test with the fixture `unforked`.
"""

import ctypes
import inspect
import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.forking import template
from tests.forking.template import MAX_MESSAGE_BYTES, Program

ROOT = Path(__file__).parents[2]
PR_SET_CHILD_SUBREAPER = 36
INHERITED = -1
"""Popen's value for a stream that it does not redirect."""

execute_as_usual = subprocess.Popen._execute_child


class Template:
    """The process of the template, which starts at its first use."""

    def __init__(self):
        self.is_wanted = True
        self._process = None
        self._lock = threading.Lock()
        self._requests = None

    def fork(self, program, streams):
        """Returns the pid."""
        with self._lock, adopting_orphans():
            if self._process is None:
                self._start()
            try:
                socket.send_fds(self._requests, [json.dumps(program).encode()], streams)
                pid = self._requests.recv(MAX_MESSAGE_BYTES)
                assert pid, f"cannot fork {program.module}; --soak starts it as usual"
            except BaseException:  # After the timeout of a test, the next one would get this answer.
                self.close()
                raise
            return int(pid)

    def _start(self):
        self._requests, their_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with their_end:
            self._process = subprocess.Popen([sys.executable, "-P", template.__file__], stdin=their_end)

    def close(self):
        if self._process is not None:
            self._requests.close()
            self._process.kill()
            self._process.wait()
            self._process = None


@contextmanager
def adopting_orphans():
    """Lasts only for the block. Other orphans would stay as zombies, because nothing here waits for them."""
    libc = ctypes.CDLL(None)
    assert libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def find_program(call):
    """Returns None unless a fork can stand in for this call of `execute_as_usual`."""
    match call.args:
        case [sys.executable, "-m", module, *arguments] | [sys.executable, "-P", "-m", module, *arguments]:
            package, _, _rest = module.partition(".")
        case _:
            return None
    if package not in ("etcdmeta", "tests") or call.preexec_fn or call.pass_fds:
        return None
    given = os.environ if call.env is None else call.env
    environment = {name: os.fsdecode(value) for name, value in given.items()}
    if any(changes_python(name, value) for name, value in environment.items()):
        return None
    return Program(
        module=module,
        arguments=[os.fsdecode(argument) for argument in arguments],
        environment=environment,
        folder=os.path.abspath(call.cwd or "."),
        has_own_session=call.start_new_session,
    )


def changes_python(variable, value):
    """Python reads these only at its start. Above all, PYTHONPATH selects an earlier release."""
    if variable == "PYTHONPATH":
        return value != str(ROOT)
    return variable.startswith("PYTHON") and value != os.environ.get(variable)


@pytest.fixture(scope="session", autouse=True)
def _template(pytestconfig):
    def execute(process, *arguments):
        call = SimpleNamespace(**inspect.signature(execute_as_usual).bind(process, *arguments).arguments)
        program = find_program(call) if forks.is_wanted else None
        if program is None:
            execute_as_usual(process, *arguments)
            return
        given = call.p2cread, call.c2pwrite, call.errwrite
        streams = [number if stream == INHERITED else stream for number, stream in enumerate(given)]
        process.pid = forks.fork(program, streams)
        process._child_created = True
        process._close_pipe_fds(call.p2cread, call.p2cwrite, call.c2pread, call.c2pwrite, call.errread, call.errwrite)

    with closing(Template()) as forks, pytest.MonkeyPatch.context() as patch:
        if not pytestconfig.getoption("--soak"):
            patch.setattr(subprocess.Popen, "_execute_child", execute)
        yield forks


@pytest.fixture
def unforked(_template, monkeypatch):
    """For a test that looks at the memory of a process, or finds it by its command line or its environment."""
    monkeypatch.setattr(_template, "is_wanted", False)
