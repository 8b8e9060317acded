"""The shard size as a setting, with each kind of store."""

import pytest

from etcdmeta.errors import DatabaseExists, InvalidInput, PolicyExists
from tests.store.conftest import runs_on


@runs_on("local", "agent")
def test_shard_size(world):
    store = world.open()
    store.init_cluster()
    assert store.create_database("d", shard_size="1GiB").policy("autogen").shard_size == 2**30
    assert store.create_policy("d", "p", duration="1d", shard_size=2**63 - 1).shard_size == 2**63 - 1
    assert store.create_database("d", replicas=1).policy("autogen").shard_size == 2**30
    assert store.create_policy("d", "p", duration="1d").shard_size == 2**63 - 1
    with pytest.raises(DatabaseExists, match=r"shard size 1\.0 GiB"):
        store.create_database("d", shard_size=0)
    with pytest.raises(PolicyExists, match="shard size"):
        store.create_policy("d", "p", duration="1d", shard_size="1B")

    for size in (-1, 2**63, 1.5, True, b"1", "big", "0"):
        with pytest.raises(InvalidInput, match="size"):
            store.alter_policy("d", "autogen", shard_size=size)
    altered = store.alter_policy("d", "autogen", replicas=2)
    assert (altered.shard_size, len(altered.notices)) == (2**30, 1)
    assert store.alter_policy("d", "autogen", shard_size=0).shard_size == 0
