"""The periods and rates of "Large clusters" in schemas/README.md, and of "Many nodes" in the manual."""

from unittest.mock import patch

import pytest

from etcdmeta.cache.config import FollowerConfig
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import SECOND

NODES = (3, 20, 21, 100, 1000)
DOCUMENTED = {
    "seconds between sizes": (300, 300, 300, 1000, 10_000),
    "sizes a minute": (0.6, 4, 4.2, 6, 6),
    "seconds between reports of progress": (5, 5, 5, 100 / 6, 1000 / 6),
    "longest wait of a load": (0, 0, 5.25, 25, 250),
    "longest wait of an old cache": (0, 0, 0.525, 2.5, 25),
    "longest wait for the ledger": (0, 0, 21, 100, 1000),
    "seconds between checks of a cache": (60, 60, 63, 300, 3000),
    "pause of a witness": (0, 0, 0.5, 0.5, 0.5),
    "speakers": (None, None, 5, 5, 5),
    "spans": (256, 256, 32, 32, 32),
    "prunes early": (False, False, True, True, True),
}


def find_figures(size):
    just_after_the_turn = 1
    size_period = size.report_period(DEFAULT_TIMES.size_period)
    check_interval = FollowerConfig().ephemeral_check_interval
    return {
        "seconds between sizes": size_period,
        "sizes a minute": 60 * size.nodes / size_period,
        "seconds between reports of progress": size.report_period(DEFAULT_TIMES.progress),
        "longest wait of a load": size.time_until_liveness_turn(1, just_after_the_turn, is_soon=False) / SECOND,
        "longest wait of an old cache": size.time_until_liveness_turn(1, just_after_the_turn, is_soon=True) / SECOND,
        "longest wait for the ledger": size.pace_of_ledger_read(1).pause,
        "seconds between checks of a cache": size.ephemeral_check_delay(check_interval, lambda: 0.5),
        "pause of a witness": size.answer_pause(delay=0),
        "speakers": size.max_speakers,
        "spans": size.max_verified_spans,
        "prunes early": size.has_long_ledger,
    }


@pytest.mark.parametrize("nodes", NODES)
def test_the_periods_and_rates_are_the_documented_ones(nodes):
    documented = {name: row[NODES.index(nodes)] for name, row in DOCUMENTED.items()}
    assert find_figures(ClusterSize(range(1, nodes + 1))) == pytest.approx(documented)


@pytest.mark.parametrize("live", [0, 3, 7])
def test_a_few_nodes_can_get_the_rules_of_a_thousand(live):
    expected = find_figures(ClusterSize(range(1, 1001)))
    size = ClusterSize(range(1, live + 1))
    with patch.object(ClusterSize, "nodes", 1000):
        assert find_figures(size) == pytest.approx(expected, rel=0.002)  # a node that is not listed adds its own turn
        assert size.is_speaker(5)
        assert size.is_speaker(6) == (live < 5)
