"""The campaign demands all that the guarantee for deletions promises, and nothing more."""

import math

import pytest

from tests.points_campaign.clients import Outcome
from tests.points_campaign.fates import Fates, KeyHistory
from tests.points_campaign.questions import Selection
from tests.points_campaign.writers import PointLog


@pytest.mark.parametrize(
    ("steps", "is_complete", "expected"),
    [
        ("own ok, delete ok, own ok", True, ["gone", "stays"]),
        ("write ok, delete ok, write ok", False, ["open", "open"]),
        ("write ok, own ok, delete ok", True, ["gone", "gone"]),
        ("write ok, write ok", True, ["open", "stays"]),
        ("write ok, own ok", True, ["open", "open"]),
        ("own ok, write ok", True, ["open", "open"]),
        ("write ok, delete error", True, ["open"]),
        ("write ok, delete error, delete ok, write ok", True, ["gone", "open"]),
        ("write ok, delete down, delete ok, write ok", True, ["gone", "stays"]),
        ("write error, delete ok, write ok", True, ["open", "open"]),
        ("write down, write ok", True, ["open", "stays"]),
    ],
)
def test_the_fate_of_each_value_of_one_key(steps, is_complete, expected, tmp_path):
    """``own`` is a write that brings its version."""
    fates, log = Fates(), PointLog(tmp_path / "m.points")
    history, written = KeyHistory(fates, log), []
    for request, outcome in map(str.split, steps.split(",")):
        if request != "delete":
            point = f"m,host=a n={len(written)}i 10"
            written.append(point)
            history.begin_write({point})
            history.end_write({point}, Outcome(outcome), has_own_versions=request == "own", is_complete=is_complete)
        else:
            history.begin_deletion(Selection("m"))
            history.end_deletion(Selection("m"), Outcome(outcome), is_complete=is_complete)

    required = set(log.path.read_text().splitlines()) - fates.list_released()
    found = dict.fromkeys(fates.list_deleted(before=math.inf), "gone") | dict.fromkeys(required, "stays")
    assert [found.get(point, "open") for point in written] == expected
