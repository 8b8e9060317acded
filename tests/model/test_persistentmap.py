"""`PersistentMap` behaves like a dict, and its changed copies do not affect each other."""

from __future__ import annotations

import copy
import pickle
from unittest import mock

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, initialize, invariant, rule

from etcdmeta.model import persistentmap
from etcdmeta.model.persistentmap import PersistentMap
from tests.sizes import examples

keys = st.integers(0, 20)
values = st.integers() | st.none()  # None is a valid value


def check_equal(found: PersistentMap[int, int | None], model: dict[int, int | None]) -> None:
    assert len(found) == len(model)
    assert dict(found.items()) == model
    assert sorted(found) == sorted(model)
    assert len(list(found.values())) == len(model)
    for key in range(21):
        assert (key in found) == (key in model)
        assert found.get(key, -1) == model.get(key, -1)
        if key in model:
            assert found[key] == model[key]
        else:
            with pytest.raises(KeyError):
                found[key]


class MapChanges(RuleBasedStateMachine):
    """Random changes. All maps keep their contents, whatever happens to their copies."""

    maps = Bundle("maps")

    def __init__(self) -> None:
        super().__init__()
        self.maps_and_models: list[tuple[PersistentMap[int, int | None], dict[int, int | None]]] = []

    @initialize(target=maps, model=st.dictionaries(keys, values))
    def load(self, model: dict[int, int | None]) -> int:
        return self.keep(PersistentMap.from_dict(dict(model)), model)

    @rule(target=maps, index=maps, key=keys, value=values)
    def put(self, index: int, key: int, value: int | None) -> int:
        old, model = self.maps_and_models[index]
        return self.keep(old.set(key, value), {**model, key: value})

    @rule(target=maps, index=maps, some_keys=st.lists(keys), value=values)
    def put_all(self, index: int, some_keys: list[int], value: int | None) -> int:
        old, model = self.maps_and_models[index]
        return self.keep(old.set_all(some_keys, value), model | dict.fromkeys(some_keys, value))

    @rule(target=maps, index=maps, key=keys)
    def remove(self, index: int, key: int) -> int:
        old, model = self.maps_and_models[index]
        if key not in model:
            with pytest.raises(KeyError):
                old.remove(key)
            return index
        return self.keep(old.remove(key), {k: v for k, v in model.items() if k != key})

    @rule(one=maps, other=maps)
    def compare(self, one: int, other: int) -> None:
        (ours, our_model), (theirs, their_model) = self.maps_and_models[one], self.maps_and_models[other]
        expected = {key for key, _ in our_model.items() ^ their_model.items()}
        assert sorted(ours.keys_that_differ(theirs)) == sorted(expected)

    @invariant()
    def maps_are_unchanged(self) -> None:
        for found, model in self.maps_and_models[-3:] + self.maps_and_models[:1]:
            check_equal(found, model)

    def keep(self, found: PersistentMap[int, int | None], model: dict[int, int | None]) -> int:
        self.maps_and_models.append((found, model))
        return len(self.maps_and_models) - 1


MapChanges.TestCase.settings = settings(max_examples=examples(60), stateful_step_count=30, deadline=None)
TestMapChanges = pytest.mark.soak(MapChanges.TestCase)


class MapChangesWithLowLimits(MapChanges):
    """The same with low limits, so that merges happen after a few changes."""

    def __init__(self) -> None:
        self.limits = mock.patch.multiple(persistentmap, _MIN_MERGE_SIZE=6)
        self.limits.start()
        super().__init__()

    def teardown(self) -> None:
        self.limits.stop()


MapChangesWithLowLimits.TestCase.settings = settings(max_examples=examples(40), stateful_step_count=30, deadline=None)
TestMapChangesWithLowLimits = MapChangesWithLowLimits.TestCase


def test_merge_does_not_change_older_maps() -> None:
    base = {key: key for key in range(2_000)}
    first = found = PersistentMap.from_dict(dict(base))
    model = dict(base)
    for step in range(5_000):
        key = step * 7 % 3_000
        if step % 3 == 2 and key in model:
            del model[key]
            found = found.remove(key)
        else:
            model[key] = step
            found = found.set(key, step)
        assert len(found) == len(model)
    assert dict(found.items()) == model
    assert "base 2000" not in repr(found)  # there was a merge
    assert dict(first.items()) == base


def test_comparison_looks_only_at_the_changes_between_two_maps() -> None:
    class Key(int):
        hashed = 0

        def __hash__(self) -> int:
            Key.hashed += 1
            return int(self)

    def count_hashes(earlier_changes: int) -> int:
        before = PersistentMap.from_dict({})
        for key in range(earlier_changes):
            before = before.set(Key(key), "old")
        after = before.set(Key(3), "new")
        Key.hashed = 0
        assert after.keys_that_differ(before) == [3]
        return Key.hashed

    assert count_hashes(1_000) == count_hashes(10)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_a_map_with_many_changes_can_be_copied_and_pickled(duplicate):
    """A program can send a snapshot to another process."""
    changed = PersistentMap.from_dict({-1: 0, -2: 0}).remove(-1).set_all(range(1000), 1)
    assert dict(duplicate(changed).items()) == dict(changed.items())
