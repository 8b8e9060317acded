import pytest

from tests.replication.deletion_model import covered_point, later_write, version
from tests.replication.deletion_model.tombstone import AFTER_A_FAULT, Setting
from tests.sizes import soak

pytestmark = pytest.mark.long


def assert_holds(part, setting, expected_steps):
    """A model in which nothing happens would hold, too. So the search must have taken some important steps."""
    wrong, states = part.check(setting)
    assert wrong == []
    assert expected_steps <= {step for step, _ in filter(None, states.values())}


def test_a_repeated_deletion_covers_each_acknowledged_point():
    assert_holds(version, Setting(), {"store the earlier tombstone 0", "fetch tombstones 0 to 1", "finish 1"})


@pytest.mark.parametrize("setting", [Setting(), soak(AFTER_A_FAULT)], ids=["restore", "damage"])
def test_a_deleted_point_stays_deleted(setting):
    assert_holds(covered_point, setting, {"erase 0", "write the marker 0", "store a newer row 0", "finish 1"})


@pytest.mark.parametrize("setting", [soak(Setting()), AFTER_A_FAULT], ids=["restore", "damage"])
def test_no_covered_write_is_acknowledged(setting):
    assert_holds(later_write, setting, {"confirm the write 1", "finish 1", "drop 0"})


@pytest.mark.soak
@pytest.mark.parametrize(
    ("part", "ingredient"),
    [(part, ingredient) for part in (version, covered_point, later_write) for ingredient in part.INGREDIENTS],
)
def test_each_ingredient_is_needed(part, ingredient):
    wrong, _ = part.check(part.INGREDIENTS[ingredient]._replace(without=ingredient))
    assert wrong != []
