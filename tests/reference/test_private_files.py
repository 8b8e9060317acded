"""Other users of the machine can read no new shard, whatever the umask is."""

import os
import stat
from unittest.mock import Mock

import pytest

from etcdmeta.node import Selection
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.salvage import salvage
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.reference.test_parquet import SHARD, listed_blocks, make_storage, no_fsync, row  # noqa: F401 - a fixture
from tests.reference.test_parquet_blocks import FEW_ROWS, FILE_BYTES, write_in_files
from tests.rigs.nodes import NOW, NodeRig
from tests.rigs.waiting import TIMEOUT
from tests.shard_server.engine import FileEngine

STORAGES = [Storage, ParquetStorage]


@pytest.fixture(autouse=True)
def umask(request):
    """By default 000, under which a file gets exactly the mode that its creator asks for."""
    before = os.umask(getattr(request, "param", 0))
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def make_old_folder(path):
    path.mkdir(0o755, parents=True)
    return path


def find_exposed(paths):
    return {path: oct(mode_of(path)) for path in paths if mode_of(path) & 0o077}


@pytest.mark.parametrize("umask", [0o022, 0], indirect=True)
@pytest.mark.parametrize("kind", [*STORAGES, FileEngine])
def test_a_new_folder_is_private_and_an_old_one_keeps_its_mode(kind, tmp_path):
    old = make_old_folder(tmp_path / "old")
    kind(old)
    kind(old / "node" / "shards")
    assert [mode_of(path) for path in (old, old / "node", old / "node" / "shards")] == [0o755, 0o700, 0o700]


@pytest.mark.parametrize("kind", STORAGES)
def test_a_node_adds_only_private_files_to_an_old_folder(kind, etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        (node,) = rig.start_nodes(1, storage=lambda folder: kind(make_old_folder(folder)))
        shard = rig.create_shard(replicas=1, points=3)
        node.delete(shard.database, NOW, NOW + 1, selection=Selection(), timeout=TIMEOUT)
    assert (node.storage.folder / "gate.tombstones" / str(shard.id)).exists()
    assert find_exposed(node.storage.folder.iterdir()) == {}


@pytest.mark.parametrize("kind", STORAGES)
def test_a_salvage_leaves_only_private_files(kind, tmp_path):
    folder = make_old_folder(tmp_path / "shards")
    shard = CheckedShard(ShardCatalog(kind(folder), Mock()), SHARD)
    shard.merge(from_rows([row(1)]))
    list(salvage(shard))
    assert {"gate.salvage", f"{SHARD}.damaged"} <= {path.name for path in folder.iterdir()}
    assert find_exposed(folder.iterdir()) == {}


def test_an_old_shard_gets_only_private_files(tmp_path):
    storage = make_storage(make_old_folder(tmp_path / "shards"), FILE_BYTES)
    storage.shard_path(SHARD).chmod(0o755)
    write_in_files(storage, FEW_ROWS)
    while storage.take_compaction_step(SHARD):
        assert find_exposed(storage.folder.rglob("*")) == {storage.shard_path(SHARD): "0o755"}
    assert listed_blocks(storage), "the steps have staged the files of a block, and its index"
