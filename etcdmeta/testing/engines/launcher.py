"""`Launcher`: starts and kills the processes for an engine, in milliseconds each.

It is a new Python process that imports the author's module once, and forks for each start. A fork of pytest itself
could hang, because other tests may have left threads and locks of the engine's libraries in it.
"""

from __future__ import annotations

import atexit
import os
import signal
import socket
import subprocess
import sys
import traceback
from importlib.util import module_from_spec, spec_from_file_location
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import ModuleType
from typing import NamedTuple, NoReturn

from etcdmeta.testing.engines.findings import SetupProblem
from etcdmeta.testing.engines.worker import serve

CALL_SECONDS = 60
"""The longest wait for another process."""
_PROGRAM = f"from {__name__} import run; run()"
_MAX_MESSAGE_BYTES = 64


class AuthorModule(NamedTuple):
    """The module with the author's subclass of `EngineTests`."""

    name: str
    file: str


class Launcher:
    """Runs one process at a time: each `fork` must be followed by a `kill`."""

    def __init__(self, module: AuthorModule) -> None:
        self.module = module
        self.is_closed = False
        self._control, theirs = _make_sockets(socket.SOCK_SEQPACKET)
        # With -B, a kill in a write cannot leave half a compiled module.
        command = [sys.executable, "-B", "-P", "-c", _PROGRAM, module.name, module.file]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        with theirs:
            self._process = subprocess.Popen(command, stdin=theirs.fileno(), env=environment, start_new_session=True)
        atexit.register(self.close)
        self._receive()

    def fork(self) -> Connection:
        """Returns the connection to a new process, which runs `serve`."""
        ours, theirs = _make_sockets(socket.SOCK_STREAM)
        with theirs:
            socket.send_fds(self._control, [b"fork"], [theirs.fileno()])
        return Connection(ours.detach())

    def kill(self) -> int:
        """Kills the process and its children. Returns its exit code, or the negative signal that has ended it."""
        self._control.send(b"kill")
        return int(self._receive())

    def close(self) -> None:
        self.is_closed = True
        self._control.close()
        self._process.terminate()  # It may hang in the import.
        self._process.wait()

    def _receive(self) -> bytes:
        try:
            if not wait([self._control], CALL_SECONDS):
                raise SetupProblem(
                    f"The process that imports this file has not answered within {CALL_SECONDS} s. The import may be "
                    "waiting for a lock that pytest's process holds.",
                    self.module.file,
                )
            if message := self._control.recv(_MAX_MESSAGE_BYTES):
                return message
            raise SetupProblem("Another process has failed to import this file; see its stderr.", self.module.file)
        except BaseException:
            self.close()  # After an interruption, a late message would be taken for the next one.
            raise


def _make_sockets(kind: socket.SocketKind) -> tuple[socket.socket, socket.socket]:
    pair = socket.socketpair(type=kind)
    for end in pair:
        end.setblocking(True)  # The author's code may have set a default timeout.
    return pair


_current: Launcher | None = None


def find_launcher(module: AuthorModule) -> Launcher:
    """Keeps the launcher for further tests of the module, because the import takes about a second."""
    global _current
    if _current is not None and _current.module != module:
        _current.close()
    if _current is None or _current.is_closed:
        _current = Launcher(module)
    return _current


# --- The launcher's process


def run() -> None:
    """Forks and kills on request. When the test's process ends, it kills the last child and ends, too."""
    control = socket.socket(fileno=os.dup(sys.stdin.fileno()))
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), sys.stdin.fileno())
    module = _import_file(*sys.argv[1:])
    sys.stdout.flush()  # Otherwise each child would print it again.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    control.send(b"ready")
    while True:
        request, descriptors, _, _ = socket.recv_fds(control, _MAX_MESSAGE_BYTES, 1)
        if not request:
            return
        (descriptor,) = descriptors
        with Connection(descriptor) as connection:
            child = os.fork()
            if child == 0:
                control.close()
                _run_child(connection, module)
        os.setpgid(child, child)
        try:
            request = control.recv(_MAX_MESSAGE_BYTES)
        finally:
            os.killpg(child, signal.SIGKILL)
        _, status = os.waitpid(child, 0)
        if not request:
            return
        control.send(b"%d" % os.waitstatus_to_exitcode(status))


def _run_child(connection: Connection, module: ModuleType) -> NoReturn:
    try:
        os.setpgid(0, 0)  # The parent does this, too, because either of them can be first.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.set_inheritable(connection.fileno(), False)
        serve(connection, module)
    except BaseException:  # noqa: BLE001  The test sees that the process has ended.
        traceback.print_exc()
    finally:
        os._exit(1)


def _import_file(name: str, file: str) -> ModuleType:
    """Takes the file, because pytest can give a module a name under which it cannot be imported."""
    sys.path.append(str(Path(file).parents[name.count(".")]))  # Relative imports need the packages above it.
    spec = spec_from_file_location(name, file)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
