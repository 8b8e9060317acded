"""For tests about queues of writes that cannot be joined, such as large ones."""

from etcdmeta.node.data.pages import PageBudget


def turn_off_joining(monkeypatch):
    monkeypatch.setattr("etcdmeta.node.asking.small_writes.MAX_POINTS", 0)
    monkeypatch.setattr(PageBudget, "measure", lambda _budget, _batch: 1)
