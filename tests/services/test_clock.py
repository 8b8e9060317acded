"""`agreed_time`: a wrong clock of one machine deletes nothing."""

from __future__ import annotations

import pytest

from etcdmeta.errors import TooStale
from etcdmeta.model.clocks import MAX_AHEAD_OF_PEERS, limit_by_peer_clocks
from etcdmeta.model.cluster_size import MAX_NODES_OF_SMALL_CLUSTER
from etcdmeta.model.durations import DAY
from etcdmeta.services.clock import agreed_time, check_clock_by_ledger
from etcdmeta.services.ledger import LedgerService
from etcdmeta.services.precreation import PrecreationService
from etcdmeta.services.repair import RepairService
from etcdmeta.services.retention import RetentionService
from etcdmeta.store import ledger_pruning
from tests.services.support import (
    NOW,
    TIMEOUT,
    YEAR,
    PassContexts,
    WrongClock,
    create_four_nodes,
    create_groups,
    deleted_groups,
    local_and_etcd,
    report_clock,
)
from tests.store.worlds import World


@pytest.mark.parametrize(
    ("own", "peers", "agreed"),
    [
        (100, [100, 100], 100),
        (YEAR, [100, 101], 100 + MAX_AHEAD_OF_PEERS),  # the own clock is ahead
        (100, [YEAR, 101, 100], 100),  # one other clock is ahead
        (100, [YEAR, YEAR], 100),  # all other clocks are ahead
        (-YEAR, [100, 101], -YEAR),  # the own clock is behind, which only delays deletions
        (YEAR, [100, YEAR], 100 + MAX_AHEAD_OF_PEERS),
    ],
)
def test_limit_by_peer_clocks(own: int, peers: list[int], agreed: int) -> None:
    assert limit_by_peer_clocks(own, peers) == agreed


def test_check_clock_by_ledger() -> None:
    assert check_clock_by_ledger(5, None) == 5
    assert check_clock_by_ledger(30 * DAY, 0) == 30 * DAY
    for own in (30 * DAY + 1, -30 * DAY - 1):
        with pytest.raises(TooStale, match="the newest commit was at"):
            check_clock_by_ledger(own, 0)


@local_and_etcd
def test_wrong_clock_deletes_no_groups(world: World, new_context: PassContexts) -> None:
    """With another live node, its clock counts. Without one, the service refuses to run."""
    store = world.open(clock=WrongClock())
    create_groups(store, 3, keep="1w")
    context = new_context(store, "retention", by=YEAR, node_id=1)
    report_clock(world, 1, NOW + YEAR)  # the report of the leader's own node does not count
    with pytest.raises(TooStale):
        RetentionService().run(context)
    report_clock(world, 2, NOW)
    store.add_node("n2:1")
    assert RetentionService().run(context) == ""
    assert deleted_groups(store) == []
    context = new_context(store, "precreation", by=YEAR, node_id=1)
    assert PrecreationService(period=1).run(context) == ""


def test_no_clock_is_trusted_alone_while_a_large_cluster_has_lost_its_witnesses(local: World) -> None:
    """The nodes that take their places may be dead, too, and only keep their leases a little longer."""
    store = local.open(clock=WrongClock())
    create_groups(store, 1, keep="1w")
    node_ids = [store.add_node(f"other-{number}:1").id for number in range(MAX_NODES_OF_SMALL_CLUSTER + 1)]
    for node_id in node_ids:
        report_clock(local, node_id, 0)
    store.internal.read_with_liveness()
    with pytest.raises(TooStale):
        agreed_time(store, NOW + 20 * DAY, 0)
    report_clock(local, node_ids[0], NOW)
    store.internal.read_with_liveness()
    assert agreed_time(store, NOW + 20 * DAY, 0) == NOW + MAX_AHEAD_OF_PEERS


def test_wrong_clock_deletes_no_ledger_entries_and_repairs_nothing(
    local: World, new_context: PassContexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock of its store is wrong, too."""
    monkeypatch.setattr(ledger_pruning, "MIN_KEPT_ENTRIES", 2)
    other = local.open(clock=WrongClock())
    create_four_nodes(other, replicas=2)
    store = local.open(clock=WrongClock(YEAR))
    report_clock(local, 2, NOW)
    store.wait_for(lambda snapshot: snapshot.liveness(2), TIMEOUT)
    before = [entry.operation_id for entry in other.history()]
    assert len(before) > 5
    assert LedgerService().run(new_context(store, "ledger", by=YEAR, node_id=1)) == ""
    assert [entry.operation_id for entry in other.history()] == before
    shard = next(other.snapshot().groups()).shards[0]
    other.fail_owner(shard.id, shard.owners[0].node_id, "disk lost")
    context = new_context(store, "repair", by=YEAR, node_id=1)
    store.read_consistent()
    assert RepairService(delay=600.0).run(context) == ""
