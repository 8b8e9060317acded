"""The node selector as a setting, with each kind of store."""

import pytest

from etcdmeta.errors import DatabaseExists, InvalidInput, PolicyExists

SSD = {"disk": "ssd"}


def test_node_selector(world):
    store = world.open()
    store.add_node("n1:1", labels={"disk": "hdd"})
    fast = store.add_node("n2:1", labels=SSD).id
    assert store.create_database("d", replicas=1, node_selector="disk=ssd").policy("autogen").node_selector == SSD
    odd = {"base64": "QQ==", "é": ""}
    assert store.create_policy("d", "p", duration="1d", node_selector=odd).node_selector == odd
    with pytest.raises(DatabaseExists, match="node selector disk=ssd"):
        store.create_database("d", node_selector={})
    with pytest.raises(PolicyExists, match="node selector"):
        store.create_policy("d", "p", duration="1d", node_selector="off")
    for selector in ("ssd", {"": "ssd"}, {"rack": 1}, {"disk": "caf\udce9"}):
        with pytest.raises(InvalidInput):
            store.alter_policy("d", "autogen", node_selector=selector)

    (shard,) = store.create_shard_group("d", "autogen", 0).shards
    assert [owner.node_id for owner in shard.owners] == [fast]
    notices = store.alter_policy("d", "autogen", node_selector={"disk": "hdd"}).notices
    assert "1 of 1 copy of d.autogen is misplaced" in " ".join(notices)
    assert store.alter_policy("d", "autogen", duration="30d").node_selector == {"disk": "hdd"}
    assert store.alter_policy("d", "autogen", node_selector={}).node_selector == {}
    assert store.alter_policy("d", "p", node_selector="off").node_selector == {}
    assert list(world.open().snapshot().policies_with_node_selector()) == []
