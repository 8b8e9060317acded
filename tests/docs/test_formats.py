"""schemas/formats.md is enough to read the files that a node writes, and the node reads the page's examples."""

import hashlib
import json
import re
import struct
import zlib
from contextlib import closing
from fnmatch import fnmatch

import pyarrow.parquet as pq
import pytest

from etcdmeta import AgentConfig
from etcdmeta.demo.shard_files import read_listed_files
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node import DatabaseNode, DataPoint, Selection
from etcdmeta.records.pb import records_pb2
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.stored_list import read_list
from etcdmeta.replication.gate_file import GateFile
from tests.docs.pages import ROOT, read_blocks

PAGE = ROOT / "schemas" / "formats.md"


def find_example(words):
    [text] = [block.text for block in read_blocks(PAGE) if words in block.text]
    return text


def find_names(heading):
    """What stands in backticks in the first column of the tables below a heading."""
    section = PAGE.read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    return re.findall("`(.+?)`", " ".join(re.findall(r"^\| (.+?) \|", section, re.MULTILINE)))


@pytest.fixture
def folder(tmp_path, etcd_cluster, etcd_prefix):
    """The data directory of a node that has stored and deleted points in its shard 1."""
    lease = PortLease("127.0.0.1", 1)
    config = AgentConfig(
        data_dir=tmp_path / "agent",
        host=f"127.0.0.1:{lease.ports[0]}",
        listen="127.0.0.1:0",
        metrics_listen="127.0.0.1:0",
        endpoints=tuple(etcd_cluster.endpoints),
        cluster=etcd_prefix,
    )
    with DatabaseNode(config, ParquetStorage(tmp_path / "shards")) as node:
        node.store.create_database("metrics", timeout=60)
        node.write("metrics", [DataPoint(1, "cpu", {"host": host}, {"load": "1"}) for host in "ab"], timeout=60)
        node.delete("metrics", selection=Selection(tags={"host": "a"}), timeout=60)
    lease.release()
    return tmp_path


def test_the_page_describes_the_files_of_a_node(folder):
    check_names(folder / "agent", find_names("The directory of an agent"))
    check_names(folder / "shards", find_names("The folder of the shards"))
    check_cache_file(folder / "agent" / "picture.cache")
    check_gate_file(folder / "shards" / "gate")
    check_shard(folder / "shards" / "1")


def check_names(folder, documented):
    patterns = [re.sub(r"\b7\b", "1", name) for name in documented]
    patterns = [re.sub("00000012-9f3a01bc|1767225602123456789", "*", pattern) for pattern in patterns]
    names = [str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()]
    assert len(names) > 4
    assert [name for name in names if not any(fnmatch(name, pattern) for pattern in patterns)] == []


def check_cache_file(path):
    line, _, body = path.read_bytes().partition(b"\n")
    header = json.loads(line)
    assert set(header) == set(find_names("The cache file"))
    assert (header["bytes"], header["sha256"]) == (len(body), hashlib.sha256(body).hexdigest())
    checksum = header.pop("headerSha256")
    assert checksum == hashlib.sha256(json.dumps(header, sort_keys=True).encode()).hexdigest()
    records = {}
    while body:
        key_length, value_length, _mod, _create, _version = struct.unpack(">IIQQQ", body[:32])
        key, body = body[32 : 32 + key_length], body[32 + key_length :]
        records[key], body = body[:value_length], body[value_length:]
    assert records_pb2.Database.FromString(records[b"state/db/0000000000000001/info"]).name == b"metrics"


def check_gate_file(path):
    line, checksum = path.read_bytes().splitlines()
    assert checksum.decode() == hashlib.sha256(line).hexdigest()
    assert set(json.loads(line)) <= {"format", *find_names("The gate's file")}


def check_shard(folder):
    *lines, last = (folder / "files.list").read_text().splitlines(keepends=True)
    assert last == f"crc32 {zlib.crc32(''.join(lines).encode()):08x}\n"
    assert lines[:2] == ["etcdmeta parquet 3\n", "shard 1\n"]
    [first_line] = lines[3:]
    # The deletion has replaced the file of the write.
    added, removed, end = (folder / "files.journal").read_text().splitlines(keepends=True)
    assert removed == f"remove {first_line.split()[0]}\n"
    assert end == f"crc32 {zlib.crc32(''.join([*lines, last, added, removed]).encode()):08x}\n"
    name, disk_bytes, _memory_bytes, first_time, last_time = added.split()
    assert lines[2] == f"next {int(name.partition('-')[0])}\n"
    content = (folder / name).read_bytes()
    assert (int(disk_bytes), int(first_time), int(last_time)) == (len(content), 1, 1)
    footer = json.loads(pq.read_metadata(folder / name).metadata[b"etcdmeta"])
    [(start, end, checksum)] = footer["row_groups"]
    assert (footer["shard"], start, checksum) == (1, 0, zlib.crc32(content[:end]))
    assert name.endswith(f"-{zlib.crc32(content[end:]):08x}.parquet")


def test_a_gate_reads_the_example_of_its_file(tmp_path):
    (tmp_path / "gate").write_text(find_example("etcdmeta gate 1"))
    with closing(GateFile(tmp_path / "gate")) as file:
        floor = file.read()
    assert (floor.node_id, floor.generation, file.starts) == (2, 1284, 3)


def test_the_storage_reads_the_examples_of_its_list_and_its_journal(tmp_path):
    (tmp_path / "files.list").write_text(find_example("etcdmeta parquet 3"))
    listed = read_list(tmp_path, 7).listed
    assert (listed.next_number, len(listed.loose), [len(block.files) for block in listed.blocks]) == (16, 1, [2])
    assert [file.gaps for file in listed.loose] == ["1-7200"]

    (tmp_path / "files.journal").write_text(find_example("remove 00000013"))
    changed = read_list(tmp_path, 7).listed
    assert (changed.next_number, [file.number for file in changed.loose], changed.blocks) == (18, [17], listed.blocks)
    for name in listed.names | changed.names:
        (tmp_path / name).touch()
    assert read_listed_files(tmp_path).keys() == {"files.list", "files.journal", *changed.names}
