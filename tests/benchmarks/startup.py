"""The duration of whole commands. Each baseline is a Python process that only imports the libraries that it needs.

The command line starts more slowly with pydantic before 2.14, which builds all validators at import.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from etcdmeta.embedded import Cluster
from tests.benchmarks.dataset import make_cluster
from tests.benchmarks.measure import Result, Scale, alternate, ratio, seconds

_GROUPS = 12
_LIBRARIES = "import typer, pydantic.main, pydantic.fields, grpc, google.protobuf.descriptor_pool"


def run(scale: Scale) -> Iterator[Result]:
    yield _compare(scale, "--help", "import typer", "no etcd")
    yield _compare(scale, "version", "pass", "no etcd")
    with Cluster(members=1, unsafe_no_fsync=True) as cluster:
        make_cluster(list(cluster.endpoints), "startup", _GROUPS)
        flags = ("--endpoints", cluster.endpoints[0], "--cluster", "startup")
        yield _compare(scale, "shard status", _LIBRARIES, f"1 member, {_GROUPS} shards", *flags)


def _compare(scale: Scale, command: str, script: str, setting: str, *flags: str) -> Result:
    ours = partial(_milliseconds, str(Path(sys.executable).with_name("etcdmeta")), *command.split(), *flags)
    baseline = partial(_milliseconds, sys.executable, "-c", script)
    pairs = [alternate(baseline, ours, max(1, scale.operations // 80)) for _ in range(scale.rounds)]
    return ratio(f"`etcdmeta {command}` ÷ `python -c '{script}'`", setting, pairs, unit="ms")


def _milliseconds(*command: str) -> float:
    # With a timeout and without a pipe, subprocess polls for the end of the process in steps of up to 50 ms.
    return 1e3 * seconds(lambda: subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=60))
