"""A node that owns one shard of a large group decodes only that one, and a caller still sees the whole group."""

from __future__ import annotations

import copy
import pickle
from unittest import mock

import pytest
from pydantic import TypeAdapter

from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.leftover_files_rules import Origin, find_leftovers
from etcdmeta.records import codec, keys
from tests.model.snapshots import SnapshotBuilder, apply_events, make_group
from tests.sizes import soak

GROUPS = 3


def make_wide_group(group_id, shards, status="active"):
    """Shard number i has the owners 2 i + 1 and 2 i + 2. Node 3 has this status."""

    def make_shard(number):
        nodes = (2 * number + 1, 2 * number + 2)
        owners = tuple(ShardOwner(node_id=node, status=status if node == 3 else "active") for node in nodes)
        return Shard(id=1000 * group_id + number, owners=owners)

    group = make_group(group_id, 10 * group_id, 10 * group_id + 10)
    return group.model_copy(update={"shards": tuple(map(make_shard, range(shards)))})


def make_builder(shards):
    builder = SnapshotBuilder()
    builder.database(1, "db", default=1)
    builder.policy(1, 1, "autogen")
    for group_id in range(1, GROUPS + 1):
        builder.group(make_wide_group(group_id, shards))
    return builder


@pytest.mark.parametrize("shards", [33, soak(333)])
@pytest.mark.parametrize(
    ("look", "expected"),
    [
        (lambda s: [(g.id, g.start, shard.id) for g, shard, _ in s.shards_of(3)], GROUPS),
        (lambda s: list(s.shards_of(None, "copying")), 0),
        (lambda s: s.shard(2001), 1),
        (lambda s: s.route("db", "", 15, series=7), 1),
        (lambda s: s.route_all("db", "", [mock.Mock(time=15)] * 2, series=lambda _: 7), 1),
        (lambda s: [group.end for group in s.groups()], 0),
    ],
)
def test_only_the_wanted_shards_are_decoded(shards, look, expected):
    snapshot = make_builder(shards).build()
    with mock.patch.object(codec, "_read_shard", wraps=codec._read_shard) as read_shard:
        look(snapshot)
    assert read_shard.call_count == expected


@pytest.mark.parametrize(
    "use",
    [
        lambda group: group,
        lambda group: group.shards,
        lambda group: (group.shard_count, group.shard_for(41), group.shard(1020), group.shard(7), group.shard(1040)),
        lambda group: [group.shard_for(number) for number in range(40)],
        lambda group: group.model_dump_json(),
        lambda group: group.model_copy(update={"end": 99}),
        lambda group: pickle.loads(pickle.dumps(group)),
        lambda group: codec.encode_record(copy.copy(group)),
        TypeAdapter(ShardGroup).dump_python,
        codec.encode_record,
        copy.deepcopy,
        dict,
        hash,
        repr,
        vars,
    ],
)
def test_group_of_shards_of_behaves_like_a_whole_one(use):
    def first_group():
        return next(group for group, _, _ in builder.build().shards_of(3) if group.id == 1)

    builder = make_builder(40)
    whole = codec.decode_record(ShardGroup, builder.build().tables.groups[1], (1, 1))
    assert use(first_group()) == use(whole)
    assert use(whole) == use(first_group())


def test_each_node_finds_exactly_its_shards():
    """The ids of shards and of nodes overlap here, and both are stored in the same way."""
    builder = make_builder(1)
    wide = make_wide_group(1, 100, status="copying")
    shards = tuple(shard.model_copy(update={"id": 200 - shard.id % 1000}) for shard in wide.shards)
    builder.group(wide.model_copy(update={"shards": shards}))
    snapshot = builder.build()
    for node_id in range(3, 203):
        expected = [shard for shard in shards if shard.owner(node_id)]
        assert [shard for _, shard, _ in snapshot.shards_of(node_id)] == expected
    assert [(shard.id, owner.node_id) for _, shard, owner in snapshot.shards_of(None, "copying")] == [(199, 3)]
    assert list(snapshot.shards_of(3, "active")) == list(snapshot.shards_of(4, "copying")) == []
    assert find_leftovers(snapshot, 3, [199, 150, 5]) == {150: Origin.MOVED, 5: Origin.DROPPED}


def test_a_change_has_plain_groups():
    """A listener may choose what to do by the type of the record."""
    builder = make_builder(40)
    snapshot = builder.build()
    _, (change,) = apply_events(snapshot, builder.put(keys.group(1, 1, 10, 1), make_wide_group(1, 40, "failed")))
    assert type(change.before) is type(change.after) is ShardGroup
