"""One changed byte anywhere in a shard's file. Each seed has other positions: ``scripts/soak tests tests/damage``."""

import pytest

from etcdmeta.admin.verification import verify_shards
from tests.damage import faults
from tests.damage.checked_shards import CheckedShard
from tests.damage.reference_node import ReferenceNode
from tests.rigs.waiting import TIMEOUT

pytestmark = pytest.mark.long

SHARDS = 24
HEADER_BYTES = 40
"""Of a page: its header, and the first pointers to its rows. A byte anywhere in the file seldom hits them."""


def change_byte_of_a_header(path, rng):
    page_at = rng.randrange(0, path.stat().st_size, faults.BLOCK_BYTES)
    return faults.change_byte_at(path, page_at + rng.randrange(HEADER_BYTES), rng)


def has_only_lost_rows(shard, rows):
    """Whether SQLite finds the file sound, and all rows that are left in it are right."""
    return rows is not None and rows.items() < shard.acknowledged.items()


@pytest.mark.soak
def test_a_changed_byte_gives_no_wrong_value_and_heals(cluster, rng):
    victim, intact = ReferenceNode(cluster), ReferenceNode(cluster)
    shards = [CheckedShard(cluster, f"db{number}") for number in range(SHARDS)]
    for shard in shards:
        shard.write(intact, range(40), value_bytes=rng.choice((0, 200)))
        change = rng.choice((faults.change_byte, change_byte_of_a_header))
        print(change(victim.file(shard), rng))
        shard.check_reads(may_be_incomplete=has_only_lost_rows(shard, victim.stored(shard)))
        shard.write(victim, range(0, 50, 7))
        shard.check_disks(damaged=victim)

    # A verification that finds damage leaves the shard to the catch-up, and names it.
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
