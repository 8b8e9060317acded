"""A process that imports etcdmeta once, and then forks a copy of itself for each program that a test starts.

Its standard input is a socket. It ends when that is closed. `tests.forking.plugin` is the other side.
"""

import gc
import importlib
import io
import json
import os
import runpy
import socket
import sys
import tempfile
import time
from typing import NamedTuple

IMPORTED = ("etcdmeta.reference", "etcdmeta.cli.node_program", "etcdmeta.consensus.etcd", "etcdmeta.consensus.agent")
LIBRARY_SETTINGS = ("GRPC_", "ARROW_", "JE_ARROW_")
"""The imports set such variables, which the libraries may read later."""
MAX_MESSAGE_BYTES = 1_000_000


class Program(NamedTuple):
    """What ``python -m MODULE ARGUMENTS`` would get, apart from its three streams."""

    module: str
    arguments: list[str]
    environment: dict[str, str]
    folder: str
    has_own_session: bool


def fork_on_request(requests):
    """Returns only in the copies, with the program that each must run."""
    while True:
        message, streams, _flags, _address = socket.recv_fds(requests, MAX_MESSAGE_BYTES, 3)
        if not message:
            os._exit(0)
        program = Program(*json.loads(message))
        pid_reader, pid_writer = os.pipe()
        if fork_orphan():
            take_place_of(program, streams)
            os.write(pid_writer, b"%d" % os.getpid())
            requests.close()
            close_all(pid_reader, pid_writer, *streams)
            return program
        close_all(pid_writer, *streams)
        requests.send(os.read(pid_reader, MAX_MESSAGE_BYTES))
        os.close(pid_reader)


def fork_orphan():
    """Returns True in the copy. Its parent ends at once, so that pytest's process adopts it."""
    if parent := os.fork():
        os.waitpid(parent, 0)
        return False
    parent = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent:
        os.sched_yield()
    return True


def close_all(*descriptors):
    for descriptor in descriptors:
        os.close(descriptor)


def take_place_of(program, streams):
    if program.has_own_session:
        os.setsid()
    os.chdir(program.folder)
    sys.argv[1:] = program.arguments

    settings = {name: value for name, value in os.environ.items() if name.startswith(LIBRARY_SETTINGS)}
    os.environ.clear()
    os.environ.update(settings | program.environment)
    tempfile.tempdir = None
    time.tzset()

    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    sys.stdin = sys.__stdin__ = os.fdopen(0, closefd=False)
    sys.stdout = sys.__stdout__ = open_output(1, line_buffering=os.isatty(1), errors=sys.stdout.errors)
    sys.stderr = sys.__stderr__ = open_output(2, line_buffering=True, errors=sys.stderr.errors)


def open_output(descriptor, **options):
    """Buffers as Python does, so that a test still notices a missing flush."""
    raw = io.FileIO(descriptor, "w", closefd=False)
    if os.environ.get("PYTHONUNBUFFERED"):
        return io.TextIOWrapper(raw, write_through=True, **options)
    return io.TextIOWrapper(io.BufferedWriter(raw), **options)


def main():
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # The command line sets it before it imports gRPC.
    for name in IMPORTED:
        importlib.import_module(name)
    gc.freeze()  # A collection in a copy would write to each object, and so duplicate all memory.
    program = fork_on_request(socket.socket(fileno=os.dup(0)))
    runpy.run_module(program.module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
