"""Which names in a certificate stand for a member of the cluster."""

from etcdmeta.agent.certificate_holders import MemberNames
from etcdmeta.model.snapshot import Snapshot


def test_names_follow_the_members(meta_store):
    for host in ("a.db.example:1", "a.db.example:2", "b.example:1", "10.0.0.1:1", "[::1]:1"):
        meta_store.add_node(host)
    members = MemberNames()

    def accepted(*names):
        return [name for name in names if members.has_any([name], meta_store.snapshot())]

    good = ["A.db.example", "*.db.example", "b.example", "10.0.0.1", "::1"]
    assert accepted(*good, "*", "*.example", "*.0.0.1", "db.example", "c.db.example", "a*.db.example") == good
    meta_store.remove_node(1)
    assert accepted("a.db.example"), "another node has the same host"
    meta_store.remove_node(2)
    assert not accepted("a.db.example", "*.db.example")


def test_a_request_looks_only_at_the_nodes_that_have_changed(meta_store, monkeypatch):
    for number in range(5):
        meta_store.add_node(f"n{number}:1")
    members, looked_at, find_node = MemberNames(), [], Snapshot.find_node
    assert not members.has_any(["new"], meta_store.snapshot())
    meta_store.add_node("new:1")
    monkeypatch.setattr(Snapshot, "find_node", lambda *args: looked_at.append(args[1]) or find_node(*args))
    for _ in range(3):
        assert members.has_any(["new"], meta_store.snapshot())
    assert looked_at == [6]
