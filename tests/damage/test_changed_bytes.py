"""One changed byte anywhere in a shard. Each seed has other positions: ``scripts/soak tests tests/damage``."""

import pytest

from etcdmeta.admin.verification import verify_shards
from etcdmeta.demo.shard_files import is_sqlite
from tests.damage import faults
from tests.damage.checked_shards import CheckedShard
from tests.damage.reference_node import ReferenceNode, on_both_storages
from tests.rigs.waiting import TIMEOUT

pytestmark = pytest.mark.long

SHARDS = 24
HEADER_BYTES = 40
"""Of a page of SQLite: its header, and the first pointers to its rows. A byte anywhere in the file seldom hits them."""


def change_byte_of_a_header(path, rng):
    page_at = rng.randrange(0, path.stat().st_size, faults.BLOCK_BYTES)
    return faults.change_byte_at(path, page_at + rng.randrange(HEADER_BYTES), rng)


def change_any_byte(path, rng):
    if is_sqlite(path):
        return rng.choice((faults.change_byte, change_byte_of_a_header))(path, rng)
    return faults.change_byte(rng.choice(sorted(path.iterdir())), rng)


def has_only_lost_rows(shard, rows):
    """Whether SQLite finds the file sound, and all rows that are left in it are right."""
    return rows is not None and rows.items() < shard.acknowledged.items()


@pytest.mark.soak
@on_both_storages
def test_a_changed_byte_gives_no_wrong_value_and_heals(cluster, rng, storage):
    victim, intact = ReferenceNode(cluster, storage), ReferenceNode(cluster, storage)
    shards = [CheckedShard(cluster, f"db{number}") for number in range(SHARDS)]
    for shard in shards:
        value_bytes = rng.choice((0, 200))
        for numbers in (range(20), range(15, 40)):
            shard.write(intact, numbers, value_bytes=value_bytes)
        path = victim.path(shard)
        print(change_any_byte(path, rng))
        shard.check_reads(may_be_incomplete=is_sqlite(path) and has_only_lost_rows(shard, victim.stored(shard)))
        shard.write(victim, range(0, 50, 7))
        shard.check_disks(damaged=victim)

    # A verification that finds damage waits for the healing, unless the damage is reported very late.
    for _ in range(2):
        for shard in shards:
            shard.wait_until_served_by(victim, intact)
        result = verify_shards(cluster.store, timeout=TIMEOUT)
        for shard in shards:
            shard.check_disks(damaged=victim)
        if result.is_complete:
            break
    for shard in shards:
        shard.wait_until_complete_on(victim, intact)
        shard.check_reads()
