import pytest

from tests.replication.model import (
    FOR_DAMAGE,
    INGREDIENTS,
    acknowledged_states,
    check,
    check_damage_ingredient,
    first_states,
)

NEED_THREE_NODES = ("new round after a mark", "drop raises the floor")


@pytest.mark.long
def test_the_protocol_loses_no_point():
    lost, states = check(nodes=2, attempts=2)
    assert lost == []
    assert any(state.is_acknowledged and state.epoch and state.last_attempt == 2 for state in states)


@pytest.mark.long
@pytest.mark.parametrize("ingredient", INGREDIENTS)
@pytest.mark.soak
def test_each_ingredient_is_needed(ingredient):
    if ingredient in NEED_THREE_NODES:
        lost, _ = check(nodes=3, attempts=1, without=ingredient, first=first_states(3)[1:2])
    else:
        lost, _ = check(nodes=2, attempts=2, without=ingredient)
    assert "acknowledge" in lost


def test_damage_loses_no_point():
    lost, states = check(nodes=2, attempts=1, first=acknowledged_states(2), faults=1)
    assert lost == []
    steps = {step for step, _ in filter(None, states.values())}
    assert {"step back 0", "salvage 0", "accept the loss 0", "send 0", "drop 0"} <= steps


@pytest.mark.soak
@pytest.mark.long
def test_damage_during_a_write_loses_no_point():
    lost, _ = check(nodes=2, attempts=1, faults=1)
    assert lost == []


@pytest.mark.long
@pytest.mark.parametrize("ingredient", FOR_DAMAGE)
@pytest.mark.soak
def test_each_ingredient_against_damage_is_needed(ingredient):
    assert check_damage_ingredient(ingredient) != []
