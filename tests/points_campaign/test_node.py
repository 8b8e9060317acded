from unittest.mock import patch

import pytest

from etcdmeta.demo.shard_files import read_shard_file
from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.data.rows import FIRST_KEY, Row
from etcdmeta.reference.parquet import ParquetStorage
from tests.damage import faults
from tests.points_campaign.disks import Disk
from tests.points_campaign.foreign_block import insert_foreign_block
from tests.points_campaign.node import REMOVALS, slow_down


@pytest.mark.parametrize("rule", REMOVALS)
def test_each_rule_can_be_removed(rule):
    """Otherwise a run with ``--without`` fails because no node starts, and proves nothing."""
    try:
        REMOVALS[rule]()
    finally:
        patch.stopall()


@pytest.mark.parametrize("rule", ["checksums", "notice-loss", "shard-names"])
def test_without_its_rule_a_parquet_shard_overlooks_damage(rule, tmp_path, rng):
    """These removals use private attributes, and `patch` does not notice if those are renamed."""
    storage = ParquetStorage(tmp_path)
    storage.create(1)
    storage.merge(1, from_rows([Row(10, "m", "n", 0, "12345i")]))
    shard = storage.shard_path(1)
    (file,) = shard.glob("*.parquet")
    if rule == "checksums":
        faults.change_byte_at(file, 0, rng)
    elif rule == "notice-loss":
        faults.delete(file)
    else:
        insert_foreign_block("list", shard, read_shard_file(shard), rng)

    with pytest.raises(ShardDamaged):
        storage.scan(1, FIRST_KEY, MAX_TIME, 10)
    try:
        REMOVALS[rule]()
        storage.scan(1, FIRST_KEY, MAX_TIME, 10)
    finally:
        patch.stopall()


def test_the_delays_find_what_they_patch(tmp_path):
    try:
        slow_down(Disk(tmp_path / "db-1"))
    finally:
        patch.stopall()
