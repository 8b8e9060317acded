from unittest.mock import patch

import pytest

from tests.points_campaign.node import REMOVALS


@pytest.mark.parametrize("rule", REMOVALS)
def test_each_rule_can_be_removed(rule):
    """Otherwise a run with ``--without`` fails because no node starts, and proves nothing."""
    try:
        REMOVALS[rule]()
    finally:
        patch.stopall()
