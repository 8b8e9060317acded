"""Which endpoints a connection takes from etcd's member list. tests/agent/test_etcd_members.py uses a real etcd."""

from __future__ import annotations

import pytest

from etcdmeta.consensus.channels import Endpoint, parse_endpoints
from etcdmeta.consensus.etcd.members import MemberList, MemberTracker

Network = dict[str, MemberList]


def etcd(advertised: dict[int, str], answering: dict[str, int] | None = None, cluster_id: int = 7) -> Network:
    """``answering``: the member at each address. By default each one answers where it advertises."""
    members = {member: parse_endpoints(urls) for member, urls in advertised.items()}
    answering = answering or {str(each): member for member, endpoints in members.items() for each in endpoints}
    return {address: MemberList(cluster_id, member, members) for address, member in answering.items()}


def follow(tracker: MemberTracker, *networks: Network) -> str:
    for network in networks:
        tracker.update({parse_endpoints(address)[0]: answer for address, answer in network.items()}.get)
    return ",".join(map(str, tracker.endpoints))


AB, BC = {1: "a:1", 2: "b:1"}, {2: "b:1", 3: "c:1"}
LOCAL = {1: "127.0.0.1:1", 2: "localhost:2"}
CASES: dict[str, tuple[str, list[Network], str]] = {
    "new member": ("a:1", [etcd(AB)], "a:1,b:1"),
    "replaced member": ("a:1", [etcd(AB), etcd(BC)], "b:1,c:1"),
    "moved member": ("a:1", [etcd(AB), etcd({1: "a:1", 2: "c:1"})], "a:1,c:1"),
    "member is down": ("a:1", [etcd(AB), etcd(AB, {"a:1": 1}), etcd(AB, {"b:1": 2}), {}], "a:1,b:1"),
    "unreachable URLs": ("t:1,t:2", [etcd(AB, {"t:1": 1})], "t:1,t:2"),
    "one endpoint for each member": ("t:1", [etcd(AB) | etcd(AB, {"t:1": 1})], "t:1,b:1"),
    "another cluster at a URL": ("a:1", [etcd(AB) | etcd({2: "b:1"}, cluster_id=8)], "a:1"),
    "another cluster at an old address": ("a:1", [etcd(AB), etcd(BC), etcd({1: "a:1"}, cluster_id=8)], "b:1,c:1"),
    "answers of two clusters": ("a:1,b:1", [etcd(AB) | etcd({3: "a:1"}, cluster_id=8)], "a:1,b:1"),
    "name moves to a new member": ("a:1", [etcd(AB), etcd(BC), etcd(BC, {"a:1": 3})], "a:1,b:1,c:1"),
    "restored with a new id": ("a:1", [etcd(AB), etcd({4: "a:1", 5: "d:1"}, cluster_id=8)], "a:1,d:1"),
    "cluster on this machine": (
        "localhost:1",
        [etcd(LOCAL) | etcd(LOCAL, {"localhost:1": 1})],
        "localhost:1,localhost:2",
    ),
    "URL with TLS": ("https://a:1", [etcd({1: "https://a:1", 2: "b:1,https://b:2"})], "https://a:1,https://b:2"),
}


@pytest.mark.parametrize(("given", "networks", "expected"), CASES.values(), ids=CASES)
def test_endpoints(given: str, networks: list[Network], expected: str) -> None:
    assert follow(MemberTracker(parse_endpoints(given)), *networks) == expected


@pytest.mark.parametrize(("given", "advertised"), [("https://a:1", AB), ("a:1", LOCAL), ("127.0.0.1:9", LOCAL)])
def test_unsafe_url_is_never_contacted(given: str, advertised: dict[int, str]) -> None:
    def ask(endpoint: Endpoint) -> MemberList:
        assert str(endpoint) == given
        return etcd(advertised, {given: 1})[given]

    assert MemberTracker(parse_endpoints(given)).update(ask)


@pytest.mark.parametrize(
    ("network", "expected"),
    [(etcd(BC), "b:1,c:1"), (etcd(BC, cluster_id=8), "a:1"), (etcd(BC) | etcd({1: "a:1"}, cluster_id=8), "a:1")],
)
def test_saved_endpoints_count_only_for_the_same_cluster(network: Network, expected: str) -> None:
    assert follow(MemberTracker(parse_endpoints("a:1"), parse_endpoints("b:1"), 7), {}, network) == expected


def test_one_member_is_asked_while_nothing_changes():
    network, asked = etcd(AB), []
    tracker = MemberTracker(parse_endpoints("a:1"))
    follow(tracker, network)
    for _ in range(4):
        assert tracker.update(lambda endpoint: asked.append(str(endpoint)) or network[str(endpoint)])
    assert sorted(asked) == ["a:1", "a:1", "b:1", "b:1"]
