"""The campaign demands all that the guarantee for deletions promises, and nothing more."""

import math

import pytest

from tests.points_campaign.clients import Outcome
from tests.points_campaign.fates import Conditions, Fates, KeyHistory
from tests.points_campaign.questions import Selection
from tests.points_campaign.writers import PointLog

RIGHT_CLOCKS = Conditions(are_clocks_right=True, are_copies_complete=True)
WRONG_CLOCK = RIGHT_CLOCKS._replace(are_clocks_right=False)
WRONG_CLOCK_AND_LOST_ROWS = WRONG_CLOCK._replace(are_copies_complete=False)


@pytest.mark.parametrize(
    ("steps", "conditions", "expected"),
    [
        ("write ok, delete ok, write ok", WRONG_CLOCK, ["gone", "stays"]),
        ("write ok, delete ok, write ok", WRONG_CLOCK_AND_LOST_ROWS, ["open", "open"]),
        ("write ok, write ok, delete ok", WRONG_CLOCK, ["gone", "gone"]),
        ("write ok, write ok", RIGHT_CLOCKS, ["open", "stays"]),
        ("write ok, write ok", WRONG_CLOCK, ["open", "stays"]),
        ("write error, write ok", WRONG_CLOCK, ["open", "open"]),
        ("write ok, own ok", WRONG_CLOCK, ["open", "open"]),
        ("own ok, write ok", WRONG_CLOCK, ["open", "open"]),
        ("write ok, delete error", RIGHT_CLOCKS, ["open"]),
        ("write ok, delete error, delete ok, write ok", RIGHT_CLOCKS, ["gone", "stays"]),
        ("write ok, delete error, delete ok, write ok", WRONG_CLOCK, ["gone", "open"]),
        ("write ok, delete none, delete ok, write ok", RIGHT_CLOCKS, ["gone", "open"]),
        ("write error, delete ok, write ok", RIGHT_CLOCKS, ["open", "stays"]),
        ("write none, delete ok, write ok", RIGHT_CLOCKS, ["open", "open"]),
    ],
)
def test_the_fate_of_each_value_of_one_key(steps, conditions, expected, tmp_path):
    """``own`` is a write that brings its version."""
    fates, log = Fates(), PointLog(tmp_path / "m.points")
    history, written = KeyHistory(fates, log), []
    for request, outcome in map(str.split, steps.split(",")):
        if request != "delete":
            point = f"m,host=a n={len(written)}i 10"
            written.append(point)
            history.begin_write({point})
            history.end_write({point}, Outcome(outcome), conditions, has_own_versions=request == "own")
        else:
            history.begin_deletion(Selection("m"))
            history.end_deletion(Selection("m"), Outcome(outcome), conditions)

    required = set(log.path.read_text().splitlines()) - fates.list_released()
    found = dict.fromkeys(fates.list_deleted(before=math.inf), "gone") | dict.fromkeys(required, "stays")
    assert [found.get(point, "open") for point in written] == expected
