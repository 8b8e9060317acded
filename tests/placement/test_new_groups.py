"""Which nodes own the shards of a new group."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta import MetaStore
from etcdmeta.model.durations import HOUR
from etcdmeta.placement import new_groups, plan_rebalance
from etcdmeta.placement.new_groups import shards_per_group
from tests.sizes import soak

EVEN: dict[int, int] = {}


def choose_group_owners(nodes, replicas, position, load):
    """Without zone labels, each node is a zone of its own."""
    return new_groups.choose_group_owners({node: node for node in nodes}, replicas, position, load)


@pytest.mark.parametrize(
    ("nodes", "replicas", "shards"),
    [(1, 1, 1), (3, 1, 3), (3, 2, 1), (4, 2, 2), (5, 2, 2), (6, 3, 2), (2, 3, 1), (1, 5, 1), (100, 3, 33)],
)
def test_number_of_shards(nodes: int, replicas: int, shards: int) -> None:
    assert shards_per_group(nodes, replicas) == shards
    assert len(choose_group_owners(range(1, nodes + 1), replicas, 0, EVEN)) == shards


@pytest.mark.parametrize(
    ("nodes", "replicas", "position", "load", "owners"),
    [
        # equal load: round robin, from the position modulo the number of nodes
        ([1, 2, 3], 1, 0, EVEN, ((1,), (2,), (3,))),
        ([1, 2, 3], 1, 1, EVEN, ((2,), (3,), (1,))),
        ([1, 2, 3], 2, 2, EVEN, ((3, 1),)),
        ([1, 2, 3], 2, 7, EVEN, ((2, 3),)),
        ([1, 2, 3, 4], 2, 3, EVEN, ((4, 1), (2, 3))),
        ([2, 5, 9], 2, 1, {2: 4, 5: 4, 9: 4}, ((5, 9),)),
        ([1, 2], 3, 1, EVEN, ((2, 1),)),
        # unequal load: the nodes with the fewest owners first
        ([1, 2, 3], 2, 0, {1: 1, 2: 0, 3: 0}, ((2, 3),)),
        ([1, 2, 3], 1, 1, {1: 0, 2: 5, 3: 5}, ((1,), (2,), (3,))),
        ([1, 2, 3, 4], 3, 2, {1: 9, 2: 3, 3: 3, 4: 3}, ((3, 4, 2),)),
        ([1, 2, 3, 4], 3, 0, {1: 9, 2: 9, 3: 9}, ((4, 1, 2),)),
        # an empty node gets one shard of the group, not all
        ([1, 2, 3, 4, 5], 2, 0, {1: 50, 2: 50, 3: 50, 4: 50}, ((5, 1), (2, 3))),
    ],
)
def test_choose_group_owners(nodes, replicas, position, load, owners) -> None:
    assert choose_group_owners(nodes, replicas, position, load) == owners


NODES = st.lists(st.integers(1, 500), min_size=1, max_size=60, unique=True).map(sorted)


@settings(deadline=None)
@given(
    NODES,
    st.integers(1, 8),
    st.integers(0, 10**9),
    st.dictionaries(st.integers(1, 500), st.integers(0, 1000)),
)
def test_owners_are_the_least_loaded_nodes(nodes, replicas, position, load) -> None:
    shards = choose_group_owners(nodes, replicas, position, load)
    owners = [owner for shard in shards for owner in shard]
    assert all(len(shard) == min(replicas, len(nodes)) for shard in shards)
    assert len(set(owners)) == len(owners)
    assert set(owners) <= set(nodes)
    left_out = set(nodes) - set(owners)
    assert max(load.get(n, 0) for n in owners) <= min((load.get(n, 0) for n in left_out), default=10**9)


@settings(deadline=None)
@given(NODES, st.integers(1, 8), st.integers(0, 10**9))
def test_equal_load_gives_the_same_owners_as_influxdb(nodes, replicas, position) -> None:
    index = position % len(nodes)
    expected = []
    for _ in range(shards_per_group(len(nodes), replicas)):
        shard = []
        for _ in range(min(replicas, len(nodes))):
            shard.append(nodes[index % len(nodes)])
            index += 1
        expected.append(tuple(shard))
    assert choose_group_owners(nodes, replicas, position, EVEN) == tuple(expected)


@settings(deadline=None)
@given(NODES, st.integers(1, 8), st.lists(st.integers(0, 10**6), max_size=60))
def test_load_differs_by_at_most_one_after_many_groups(nodes, replicas, positions) -> None:
    load: dict[int, int] = {}
    for position in positions:
        for shard in choose_group_owners(nodes, replicas, position, load):
            for owner in shard:
                load[owner] = load.get(owner, 0) + 1
        counts = [load.get(node, 0) for node in nodes]
        assert max(counts) - min(counts) <= 1


# --- Zones


@pytest.mark.parametrize(
    ("zones", "replicas", "load"),
    [
        soak("aabbcc", 2, [400] * 6),
        ("abcabc", 3, [400] * 6),
        ("aab", 2, [200, 200, 400]),  # each shard needs an owner in zone b
        soak("aaab", 2, [267, 267, 266, 800]),  # so node 4 gets both shards of each group
        ("aaabbcc", 2, [343, 343, 343, 343, 343, 343, 342]),
        ("aabb", 3, [300] * 4),  # there are more owners than zones
    ],
)
def test_owners_are_spread_over_zones_before_the_load_is_levelled(zones: str, replicas: int, load: list[int]) -> None:
    nodes = dict(enumerate(zones, 1))
    owned: Counter[int] = Counter()
    for position in range(400):
        for owners in new_groups.choose_group_owners(nodes, replicas, position * 7, owned):
            assert len(set(owners)) == replicas
            assert len({nodes[node] for node in owners}) == min(replicas, len(set(zones)))
            owned.update(owners)
    assert sorted(owned.values()) == sorted(load)


def test_a_rebalance_has_nothing_to_do_after_new_groups() -> None:
    with MetaStore.open("local://") as store:
        for number, zone in enumerate("aabbcc"):
            store.add_node(f"n{number}:1", {"zone": zone})
        store.create_database("d", replicas=2, group_duration="1h")
        for hours in range(20):
            store.create_shard_group("d", "autogen", hours * HOUR)
        draft = plan_rebalance(store.snapshot())
        assert (draft.moves, set(draft.after.values())) == ((), {20})
