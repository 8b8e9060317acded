"""Reading and writing InfluxDB's metadata, and etcdmeta's JSON document, without etcd.

The baselines are protobuf's runtime, which parses and serialises the same messages, and Python's ``json``."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator

from etcdmeta.backup.document import read_document, write_document
from etcdmeta.cache.metadata import ClusterMetadata
from etcdmeta.influxdb import Data, Dialect, export_data, read_metadata
from etcdmeta.influxdb.pb.meta_pb2 import NodeInfo, ShardInfo, ShardOwner
from tests.benchmarks.measure import Result, Scale, Spread, alternate, ratio, seconds

HOUR = 3_600_000_000_000
_DATABASES = 20
_BEGIN = 1_440_000_000_000_000_000


def run(scale: Scale) -> Iterator[Result]:
    content = make_data(scale.groups)
    message = Data.FromString(content)
    metadata, _ = read_metadata(content, now=1)
    document = write_document(metadata)
    plain = json.loads(document)
    measured: tuple[tuple[str, Callable[[], object], Callable[[], object]], ...] = (
        (
            "InfluxDB's file read ÷ parsed by protobuf",
            lambda: Data.FromString(content),
            lambda: read_metadata(content, now=1),
        ),
        (
            "… written ÷ serialised by protobuf",
            message.SerializeToString,
            lambda: _export(metadata),
        ),
        ("the JSON document read ÷ json.loads", lambda: json.loads(document), lambda: read_document(document)),
        ("… written ÷ json.dumps", lambda: json.dumps(plain), lambda: write_document(metadata)),
    )
    size = f"{len(content) / 1e6:.2g} MB for InfluxDB, {len(document) / 1e6:.2g} MB as JSON"
    setting = f"no etcd; {scale.groups:,} groups of 3 owners, {size}"
    for what, baseline, ours in measured:
        pairs = [
            alternate(lambda: seconds(baseline), lambda: seconds(ours), 1)  # noqa: B023
            for _ in range(scale.rounds)
        ]
        yield ratio(what, setting, pairs, unit="s")
    what = "peak memory (RSS) of reading InfluxDB's file for an import ÷ its size"
    yield Result(what, setting, Spread.of([_measure_peak_memory(content) / len(content)]), "×")


def _export(metadata: ClusterMetadata) -> bytes:
    data, _ = export_data(metadata, Dialect.V0_9_6)
    return data.SerializeToString()


_READING = r"""
import re, sys
from etcdmeta.influxdb import read_metadata
def peak():  # not ru_maxrss, which starts with the value of the parent process
    return int(re.search(r"VmHWM:\s*(\d+)", open("/proc/self/status").read())[1])
content = open(sys.argv[1], "rb").read()
before = peak()
metadata, _ = read_metadata(content, now=1)
print((peak() - before) * 1024)
"""


def _measure_peak_memory(content: bytes) -> int:
    """Returns the memory that reading and checking a file needs, in bytes.

    It is measured in a new process, from the kernel, because tracemalloc does not see protobuf's memory.
    """
    with tempfile.NamedTemporaryFile() as file:
        file.write(content)
        file.flush()
        command = [sys.executable, "-c", _READING, file.name]
        return int(subprocess.run(command, capture_output=True, text=True, check=True).stdout)


def make_data(groups: int) -> bytes:
    """Creates InfluxDB's metadata with this many shard groups in 20 databases. Each shard has three owners."""
    per = max(1, groups // _DATABASES)
    highest = _DATABASES * per
    data = Data(Term=1, Index=1, ClusterID=7, MaxNodeID=9, MaxShardGroupID=highest, MaxShardID=highest)
    data.Nodes.extend(NodeInfo(ID=n, Host=b"h%d:8088" % n) for n in range(1, 10))
    for number in range(_DATABASES):
        database = data.Databases.add(Name=b"db%d" % number, DefaultRetentionPolicy=b"p")
        policy = database.RetentionPolicies.add(Name=b"p", Duration=0, ShardGroupDuration=HOUR, ReplicaN=3)
        for place in range(per):
            start, group_id = _BEGIN + place * HOUR, number * per + place + 1
            owners = [ShardOwner(NodeID=1 + (group_id + owner) % 9) for owner in range(3)]
            shard = ShardInfo(ID=group_id, Owners=owners)
            policy.ShardGroups.add(ID=group_id, StartTime=start, EndTime=start + HOUR, DeletedAt=0, Shards=[shard])
    return data.SerializeToString()
