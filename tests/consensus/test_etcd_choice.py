"""The rules by which a connection chooses among several etcds. test_one_etcd.py uses real ones."""

import pytest

from etcdmeta import errors
from etcdmeta.consensus.etcd.choice import Choice, Content, choose_etcd

OURS, STRAY, NONE = 7, 8, 0
HAS, OTHER, EMPTY = Content
SLOW, REFUSED = errors.Unavailable("slow"), errors.Unauthenticated("wrong password")
# The last choice, and whether the process knows the id of its cluster.
NEW, RESTARTED, RUNNING = (Choice(), False), (Choice(), True), (Choice(OURS), True)
ON_EMPTY, CONTESTED = (Choice(STRAY), False), (Choice(problem="two etcds", is_contested=True), False)
# The etcd of each endpoint; None if it is silent.
ALL, ONLY_STRAY, REPLACED = (STRAY, OURS, OURS), (STRAY, None, None), (STRAY, STRAY, None)

# After these two, what each endpoint says about the cluster.
CASES = {
    "one has the cluster": (NEW, ALL, (EMPTY, HAS, HAS), OURS),
    "the smaller one has it": (NEW, ALL, (HAS, EMPTY, EMPTY), STRAY),
    "a member lags": (NEW, ALL, (EMPTY, EMPTY, HAS), OURS),
    "none has it": (NEW, ALL, (EMPTY, EMPTY, EMPTY), NONE),
    "none has it, and one was followed": (ON_EMPTY, ALL, (EMPTY, EMPTY, EMPTY), NONE),
    "both have it": (NEW, ALL, (HAS, HAS, HAS), NONE),
    "the other one may have it": (NEW, ALL, (HAS, SLOW, SLOW), NONE),
    "only one may have it": (NEW, ALL, (EMPTY, SLOW, SLOW), OURS),
    "the stray refuses the user": (NEW, ALL, (REFUSED, HAS, HAS), OURS),
    "the password is wrong": (NEW, ALL, (EMPTY, REFUSED, REFUSED), OURS),
    "ours returns": (ON_EMPTY, ALL, (EMPTY, HAS, HAS), OURS),
    "the stray gets a copy": (RUNNING, ALL, (HAS, HAS, HAS), OURS),
    "ours is slow beside a copy": (RUNNING, ALL, (HAS, SLOW, SLOW), OURS),
    "a recovery empties ours": (RUNNING, ALL, (EMPTY, EMPTY, EMPTY), OURS),
    "a recovery empties ours beside a slow stray": (RUNNING, ALL, (SLOW, EMPTY, EMPTY), OURS),
    "a recovery empties the survivor": (RUNNING, (OURS, None, None), (), OURS),
    "the cluster is recovered into the other": (RUNNING, ALL, (HAS, EMPTY, EMPTY), STRAY),
    "only an empty etcd answers a new process": (NEW, ONLY_STRAY, (EMPTY,), NONE),
    "only an empty etcd answers": (RUNNING, ONLY_STRAY, (EMPTY,), OURS),
    "only a slow etcd answers": (RUNNING, ONLY_STRAY, (SLOW,), OURS),
    "only a second cluster answers": (RESTARTED, ONLY_STRAY, (OTHER,), NONE),
    "only a member without a leader answers": (RESTARTED, (OURS, None, None), (SLOW,), OURS),
    "one of two answers a new process": (NEW, (OURS, None), (), OURS),
    "one of two answers": (RUNNING, (STRAY, None), (EMPTY,), OURS),
    "restored as one member": (RUNNING, ONLY_STRAY, (HAS,), STRAY),
    "replaced": (RUNNING, REPLACED, (), STRAY),
    "one of two clusters has an outage": (CONTESTED, ONLY_STRAY, (HAS,), NONE),
    "the second cluster is stopped": (CONTESTED, (None, OURS, OURS), (), OURS),
    "nothing answers": (RUNNING, (None, None, None), (), OURS),
}


@pytest.mark.parametrize(("process", "etcds", "findings", "expected"), CASES.values(), ids=CASES)
def test_choice(process, etcds, findings, expected):
    (last, knows_cluster), named = process, dict(zip("abc", etcds, strict=False))
    ids, look = {name: etcd for name, etcd in named.items() if etcd}, dict(zip("abc", findings, strict=False))
    choice = choose_etcd(last, ids, sorted(named.keys() - ids), look.__getitem__, knows_cluster=knows_cluster)
    assert choice.etcd_id == expected
    assert [name for name in named if choice.find_refusal(name)] == [name for name in ids if ids[name] != expected]


@pytest.mark.parametrize("knows_cluster", [False, True])
def test_an_etcd_that_could_not_be_read_is_not_preferred_later(knows_cluster):
    def choose(last, ids, first):
        look = {"a": first, "b": HAS, "c": HAS}.__getitem__
        return choose_etcd(last, ids, sorted({*"abc"} - ids.keys()), look, knows_cluster=knows_cluster)

    alone = choose(Choice(), {"a": STRAY}, REFUSED)
    assert choose(alone, {"a": STRAY, "b": OURS, "c": OURS}, REFUSED).etcd_id == OURS
    assert choose(alone, {"a": STRAY}, EMPTY).find_refusal("a")
