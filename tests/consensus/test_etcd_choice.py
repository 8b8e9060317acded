"""The rules by which a connection chooses among several etcds. test_one_etcd.py uses real ones."""

import pytest

from etcdmeta import errors
from etcdmeta.consensus.etcd.choice import Choice, Content, choose_etcd

OURS, STRAY, TIE = 7, 8, 0
HAS, OTHER, EMPTY = Content
SLOW, REFUSED = errors.Unavailable("slow"), errors.Unauthenticated("wrong password")
NEW, FOLLOWING, BESIDE_STRAY = Choice(), Choice(OURS), Choice(OURS, rejected=frozenset({STRAY}))
TIED = Choice(tie="two etcds")
ALL, ONLY_STRAY, REPLACED = {"a": STRAY, "b": OURS, "c": OURS}, {"a": STRAY}, dict.fromkeys("abc", STRAY)

# The last choice, the answers, and what a, b and c say about the cluster.
CASES = {
    "one has the cluster": (NEW, ALL, (EMPTY, HAS, HAS), OURS),
    "the smaller one has it": (NEW, ALL, (HAS, EMPTY, EMPTY), STRAY),
    "a member lags": (NEW, ALL, (EMPTY, EMPTY, HAS), OURS),
    "none has it": (NEW, ALL, (EMPTY, EMPTY, EMPTY), TIE),
    "both have it": (NEW, ALL, (HAS, HAS, HAS), TIE),
    "the other one may have it": (NEW, ALL, (HAS, SLOW, SLOW), TIE),
    "only one may have it": (NEW, ALL, (EMPTY, SLOW, SLOW), OURS),
    "the stray refuses the user": (NEW, ALL, (REFUSED, HAS, HAS), OURS),
    "the stray gets a copy": (FOLLOWING, ALL, (HAS, HAS, HAS), OURS),
    "ours is slow beside a copy": (FOLLOWING, ALL, (HAS, SLOW, SLOW), OURS),
    "a recovery empties ours": (FOLLOWING, ALL, (EMPTY, EMPTY, EMPTY), OURS),
    "the cluster is recovered into the other": (FOLLOWING, ALL, (HAS, EMPTY, EMPTY), STRAY),
    "replaced by a smaller etcd": (FOLLOWING, ONLY_STRAY, (EMPTY,), STRAY),
    "an outage shows a second cluster": (FOLLOWING, ONLY_STRAY, (OTHER,), OURS),
    "replaced, and founded anew": (FOLLOWING, REPLACED, (OTHER, OTHER, OTHER), STRAY),
    "ours returns": (Choice(STRAY), ALL, (EMPTY, HAS, HAS), OURS),
    "an outage beside a stray": (BESIDE_STRAY, ONLY_STRAY, (EMPTY,), OURS),
    "an outage beside a slow stray": (BESIDE_STRAY, ONLY_STRAY, (SLOW,), OURS),
    "recovered into the stray": (BESIDE_STRAY, ONLY_STRAY, (HAS,), STRAY),
    "replaced member by member": (BESIDE_STRAY, REPLACED, (EMPTY, EMPTY, EMPTY), STRAY),
    "an outage during a tie": (TIED, ONLY_STRAY, (HAS,), TIE),
    "the stray of a tie stops": (TIED, {"b": OURS, "c": OURS}, (HAS, HAS), OURS),
    "a restart finds only a second cluster": (NEW, ONLY_STRAY, (OTHER,), TIE),
    "nothing answers": (FOLLOWING, {}, (), OURS),
}


@pytest.mark.parametrize(("last", "ids", "findings", "expected"), CASES.values(), ids=CASES)
def test_choice(last, ids, findings, expected):
    look = dict(zip(ids, findings, strict=True)).__getitem__
    choice = choose_etcd(last, ids, look, silent=3 - len(ids), has_seen_cluster=last not in (NEW, TIED))
    assert choice.etcd_id == expected
    assert [name for name in "abc" if choice.find_refusal(name)] == [name for name in ids if ids[name] != expected]


def test_an_empty_etcd_that_was_followed_is_not_kept_beside_another_empty_one():
    assert choose_etcd(Choice(STRAY), ALL, lambda _: EMPTY, silent=0, has_seen_cluster=False).tie


@pytest.mark.parametrize(
    ("answering", "endpoints", "is_refused"),
    [("a", "abc", True), ("ab", "abcde", True), ("ab", "abc", False), ("a", "ab", False), ("", "abc", False)],
)
def test_no_cluster_is_founded_while_most_endpoints_are_silent(answering, endpoints, is_refused):
    assert bool(Choice(OURS, dict.fromkeys(answering, OURS)).find_founding_refusal(endpoints)) == is_refused
