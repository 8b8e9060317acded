"""Runs command lines of whichever etcdmeta is installed, in one process and without a terminal.

Each line of stdin is a JSON list of a directory, an environment and command lines. The answer is a line with their exit
codes and outputs. After ``interrupt=N``, the next command loses etcd as soon as it has written N keys.
"""

import io
import json
import math
import os
import shlex
import sys
from contextlib import redirect_stderr, redirect_stdout

import bcrypt

from etcdmeta.cli.main import main
from etcdmeta.consensus.etcd import EtcdStrategy

transact, make_salt, keys_left = EtcdStrategy.transact, bcrypt.gensalt, math.inf


def transact_until_interrupted(strategy, transaction, **options):
    global keys_left
    if keys_left <= 0:
        raise RuntimeError("interrupted by the test")
    keys_left -= len(transaction.writes)
    return transact(strategy, transaction, **options)


def run(lines):
    global keys_left
    for line in lines:
        if line.startswith("interrupt="):
            keys_left = int(line.partition("=")[2])
            continue
        sys.stdin = io.TextIOWrapper(io.BytesIO(), "utf-8")
        out = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
        with redirect_stdout(out), redirect_stderr(io.StringIO()) as err:
            code = main(shlex.split(line, comments=True))
        keys_left = math.inf
        yield line, code, out.buffer.getvalue().decode(), err.getvalue()


EtcdStrategy.transact = transact_until_interrupted
bcrypt.gensalt = lambda rounds=4, prefix=b"2b": make_salt(4, prefix)  # The real cost would dominate the tests.
for request in sys.__stdin__:
    directory, environ, lines = json.loads(request)
    os.chdir(directory)
    os.environ.update(environ)
    print(json.dumps(list(run(lines))), flush=True)
