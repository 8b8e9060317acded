"""The short form of `scripts/soak year`."""

from tests.year.simulation import simulate


def test_each_fault_once_without_an_operator():
    totals = simulate(days=4, databases=4, seed=1)
    assert all(totals[name] for name in ("rolling restart", "dead node", "full disk", "outage", "failed copies"))
    assert totals["repair plans"] >= 2
    assert totals["ledger entries"] < totals["commits"]
