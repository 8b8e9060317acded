"""The max size as a setting, with each kind of store."""

import time

import pytest

from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.errors import DatabaseExists, InvalidInput, PolicyExists
from etcdmeta.model.durations import WEEK
from tests.store.conftest import runs_on


@runs_on("local", "agent")
def test_max_size(world):
    store = world.open()
    node = store.add_node("n1:1")
    assert store.create_database("d", max_size="1GiB").policy("autogen").max_size == 2**30
    assert store.create_policy("d", "p", duration="1d", max_size=2**63 - 1).max_size == 2**63 - 1
    assert store.create_database("d", replicas=1).policy("autogen").max_size == 2**30
    assert store.create_policy("d", "p", duration="1d").max_size == 2**63 - 1
    with pytest.raises(DatabaseExists, match=r"max size 1\.0 GiB"):
        store.create_database("d", max_size=0)
    with pytest.raises(PolicyExists, match="max size"):
        store.create_policy("d", "p", duration="1d", max_size="1B")
    for size in (-1, 2**63, 1.5, True, "big", "0"):
        with pytest.raises(InvalidInput, match="size"):
            store.alter_policy("d", "autogen", max_size=size)

    now = time.time_ns()
    groups = [store.create_shard_group("d", "autogen", now - weeks * WEEK) for weeks in range(3)]
    sizes = {group.shards[0].id: 100 for group in groups}
    store.execute_all(list(ReportSizes.split(node.id, store.snapshot().position.epoch, [0], sizes)))
    (notice,) = store.alter_policy("d", "autogen", max_size="100B").notices
    assert "deletes nothing above twice the max size" in notice
    outcome = store.execute(ExpireBySize(now=now, database="d", policy="autogen", force=True))
    assert outcome.result["group_ids"] == [groups[-1].id]
    assert store.alter_policy("d", "autogen", max_size="off").max_size == 0
