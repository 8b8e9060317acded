from unittest.mock import patch

import pytest

from tests.points_campaign.disks import Disk
from tests.points_campaign.node import REMOVALS, slow_down


@pytest.mark.parametrize("rule", REMOVALS)
def test_each_rule_can_be_removed(rule):
    """Otherwise a run with ``--without`` fails because no node starts, and proves nothing."""
    try:
        REMOVALS[rule]()
    finally:
        patch.stopall()


def test_the_delays_find_what_they_patch(tmp_path):
    try:
        slow_down(Disk(tmp_path / "db-1"))
    finally:
        patch.stopall()
