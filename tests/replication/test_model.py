import pytest

from tests.replication.model import INGREDIENTS, check, first_states

NEED_THREE_NODES = ("new round after a mark", "tombstone")


def test_the_protocol_loses_no_point():
    lost, states = check(nodes=2, attempts=2)
    assert lost == []
    assert any(state.is_acknowledged and state.epoch and state.last_attempt == 2 for state in states)


@pytest.mark.long
@pytest.mark.parametrize("ingredient", INGREDIENTS)
def test_each_ingredient_is_needed(ingredient):
    if ingredient in NEED_THREE_NODES:
        lost, _ = check(nodes=3, attempts=1, without=ingredient, first=first_states(3)[1:2])
    else:
        lost, _ = check(nodes=2, attempts=2, without=ingredient)
    assert "acknowledge" in lost
