"""The same `shards_between` again and again, as a dashboard asks. The baseline is release db753f9.

Each version runs `repeated_reads.py` in its own process on the same cluster, and the versions take turns.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

from etcdmeta.embedded import Cluster
from tests.benchmarks.catching_up import RELEASE
from tests.benchmarks.measure import Pair, Result, Scale, ratio
from tests.benchmarks.releases import unpack_release
from tests.benchmarks.shards import DATABASES, LargeCluster
from tests.compat.versions import ROOT, Version

_ROW = 46
_SHARDS = 900
_MAX_ROUNDS = 3
_PROGRAM = Path(__file__).with_name("repeated_reads.py")


def run(scale: Scale) -> Iterator[Result]:
    with Cluster(1, unsafe_no_fsync=True) as etcd, tempfile.TemporaryDirectory(prefix="etcdmeta-bench-") as directory:
        release = unpack_release(RELEASE, Path(directory) / "source")
        if release is None:
            return
        today = Version(ROOT, Path(directory), (), "")
        cluster = LargeCluster(etcd.endpoints[0], _SHARDS * DATABASES, down=True)

        def measure(version: Version) -> dict[str, float]:
            queries = min(scale.operations, 50)
            return json.loads(version.python("-P", _PROGRAM, cluster.endpoint, cluster.name, _SHARDS, queries))

        rounds = [(measure(today), measure(release)) for _ in range(min(scale.rounds, _MAX_ROUNDS))]
    cases, _ = rounds[0]
    for case in cases:
        pairs = [Pair(ours[case], theirs[case]) for ours, theirs in rounds]
        what = f"`shards_between`, repeated ÷ that of {RELEASE}"
        yield ratio(_ROW, what, f"{_SHARDS} shards, {case}", pairs, unit="ms", goal=1 / 5)
