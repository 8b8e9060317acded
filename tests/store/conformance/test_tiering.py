"""The move by age as a setting, with each kind of store."""

from datetime import timedelta

import pytest

from etcdmeta.errors import DatabaseExists, InvalidInput, PolicyExists
from etcdmeta.model.durations import DAY, WEEK

SSD, HDD = {"disk": "ssd"}, {"disk": "hdd"}


def get_rule(policy):
    return policy.move_after, policy.move_to


def test_move_by_age(world):
    store = world.open()
    store.add_node("n1:1", labels=SSD)
    cheap = store.add_node("n2:1", labels=HDD).id
    database = store.create_database("d", replicas=1, node_selector=SSD, move_after="7d", move_to="disk=hdd")
    assert get_rule(database.policy("autogen")) == (WEEK, HDD)
    policy = store.create_policy("d", "p", duration="30d", move_after=timedelta(days=1), move_to=HDD)
    assert get_rule(policy) == (DAY, HDD)
    with pytest.raises(DatabaseExists, match="move after 1w"):
        store.create_database("d", move_after="1d", move_to=HDD)
    with pytest.raises(PolicyExists, match="moves after 1d to disk=hdd"):
        store.create_policy("d", "p", duration="30d", move_after="off")
    for wrong in ({"move_after": "soon"}, {"move_after": "-1d"}, {"move_after": -1}, {"move_to": "hdd"}):
        with pytest.raises(InvalidInput):
            store.alter_policy("d", "autogen", **wrong)
    with pytest.raises(InvalidInput, match="incomplete rule"):
        store.create_database("half", move_after="7d")

    (shard,) = store.create_shard_group("d", "autogen", 0).shards
    assert [owner.node_id for owner in shard.owners] == [cheap]
    notices = store.alter_policy("d", "autogen", move_to=SSD).notices
    assert "1 copy of d.autogen (size unknown) will move to disk=ssd" in " ".join(notices)
    assert get_rule(store.alter_policy("d", "autogen", replicas=2)) == (WEEK, SSD)
    assert get_rule(store.alter_policy("d", "autogen", move_after="off")) == (0, {})
    assert get_rule(store.alter_policy("d", "p", move_to={})) == (0, {})
    assert list(world.open().snapshot().policies_with_tiering()) == []
