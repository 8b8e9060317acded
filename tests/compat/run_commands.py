"""Runs each argument as a command line of whichever etcdmeta is installed, in one process and without a terminal.

Prints their exit codes and outputs as JSON. After ``interrupt=N``, the next command loses etcd as soon as it has
written N keys.
"""

import io
import json
import math
import shlex
import sys
from contextlib import redirect_stderr, redirect_stdout

from etcdmeta.cli.main import main
from etcdmeta.consensus.etcd import EtcdStrategy

transact, keys_left, results = EtcdStrategy.transact, math.inf, []


def transact_until_interrupted(strategy, transaction, **options):
    global keys_left
    if keys_left <= 0:
        raise RuntimeError("interrupted by the test")
    keys_left -= len(transaction.writes)
    return transact(strategy, transaction, **options)


EtcdStrategy.transact = transact_until_interrupted
for line in sys.argv[1:]:
    if line.startswith("interrupt="):
        keys_left = int(line.partition("=")[2])
        continue
    out = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    with redirect_stdout(out), redirect_stderr(io.StringIO()) as err:
        code = main(shlex.split(line, comments=True))
    results.append((line, code, out.buffer.getvalue().decode(), err.getvalue()))
    keys_left = math.inf
print(json.dumps(results))
