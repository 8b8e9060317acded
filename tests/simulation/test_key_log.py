"""A read must have the last acknowledged change of its key, or a concurrent one."""

import math

import pytest

from tests.simulation.key_log import KeyLog

FAILED = math.inf


@pytest.mark.parametrize(
    ("changes", "allowed"),
    [
        ([("a", 1, 2), ("b", 3, 4)], {"b"}),
        ([("a", 1, 2), (None, 3, 4)], {None}),
        ([(None, 1, 2), ("a", 3, 4)], {"a"}),
        ([("a", 1, 4), ("b", 2, 3)], {"a", "b"}),
        ([("a", 1, 4), ("b", 2, 3), ("c", 5, 6)], {"c"}),
        ([("a", 1, FAILED), ("b", 3, 4)], {"a", "b"}),
        ([("a", 1, 2), ("b", 9, 11)], {"a", "b"}),
        ([("a", 9, 11)], {None, "a"}),
    ],
)
def test_what_a_read_from_the_time_10_on_may_have(changes, allowed):
    log = KeyLog()
    for point, began, ended in changes:
        log.begin(point, began).ended = ended
    assert log.find_allowed(10) == allowed
