"""Runs command lines in this process."""

import io
import json
import shlex
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from unittest.mock import patch

from etcdmeta.cli.main import main
from etcdmeta.consensus.etcd import EtcdStrategy


def run(line, *, succeeds=True):
    """Returns the JSON that the command has printed. ``line`` is without ``etcdmeta``."""
    output = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    with redirect_stdout(output), redirect_stderr(io.StringIO()) as errors:
        code = main(shlex.split(line))
    printed = output.buffer.getvalue()
    assert (code == 0) == succeeds, (line, code, printed, errors.getvalue())
    return json.loads(printed) if succeeds else None


@contextmanager
def losing_etcd(after_keys):
    """All transactions fail once so many keys are written."""
    transact, written = EtcdStrategy.transact, []

    def transact_or_fail(strategy, transaction, **options):
        if len(written) >= after_keys:
            raise RuntimeError("interrupted on purpose")
        written.extend(transaction.writes)
        return transact(strategy, transaction, **options)

    with patch.object(EtcdStrategy, "transact", transact_or_fail):
        yield
