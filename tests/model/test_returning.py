"""Which nodes are expected back after an outage. `tests/stress/test_lapsed_leases.py` has the consequences."""

import pytest

from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Liveness, Node
from etcdmeta.model.returning import find_returning_nodes
from etcdmeta.records import keys
from tests.model.snapshots import SnapshotBuilder

NOW = 1_700_000_000 * SECOND


@pytest.mark.parametrize(
    ("nodes", "seconds_since_returns", "are_others_expected"),
    [
        (50, (9, 1), True),
        (50, (11, 1), False),
        (150, (29, 1), True),
        (150, (31, 1), False),
        (150, (29, 11), False),
    ],
)
def test_a_large_cluster_may_take_longer_while_nodes_keep_returning(nodes, seconds_since_returns, are_others_expected):
    builder = SnapshotBuilder()
    for node_id in range(1, nodes + 1):
        builder.node(Node(id=node_id, host=f"h{node_id}:1", reports_liveness=True))
    for node_id, seconds in enumerate(seconds_since_returns, 1):
        since = NOW - seconds * SECOND
        builder.put(keys.liveness(node_id), Liveness(node_id=node_id, instance=1, since=since, interruptions=(since,)))
    expected = set(range(3, nodes + 1)) if are_others_expected else set()
    assert find_returning_nodes(builder.build(), NOW) == expected


@pytest.mark.parametrize(("maintenance_until", "expected"), [(NOW + SECOND, {2}), (0, set())])
def test_a_node_that_returns_during_its_maintenance_expects_the_others(maintenance_until, expected):
    builder = SnapshotBuilder()
    builder.node(Node(id=1, host="h1:1", reports_liveness=True, maintenance_until=maintenance_until))
    builder.node(Node(id=2, host="h2:1", reports_liveness=True))
    builder.put(keys.liveness(1), Liveness(node_id=1, instance=1, since=NOW))
    assert find_returning_nodes(builder.build(), NOW) == expected
