"""While etcd elects a leader, its members answer no read. That is no reason to ask whether they run."""

from contextlib import closing
from time import monotonic

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Cluster
from etcdmeta.model.outages import combine_failures, no_leader, timed_out
from tests.rigs.waiting import TIMEOUT, wait_until

QUESTION = "is an etcd member running there?"
ERRORS = {
    "dead": lambda name: errors.Unavailable(f"{name} refused the connection", remedy=QUESTION),
    "frozen": lambda name: errors.Unavailable(f"{name} does not answer", remedy="check its process"),
    "waiting": lambda name: timed_out(f"{name} did not answer in time", name),
    "leaderless": no_leader,
    "interrupted": lambda name: errors.Unavailable(f"{name}: leader changed"),
}


@pytest.mark.parametrize(
    ("members", "remedy"),
    [
        ("dead", QUESTION),
        ("dead dead dead", QUESTION),
        ("waiting", "try again"),
        ("leaderless", "try again"),
        ("interrupted", "try again"),
        ("dead waiting waiting", "try again"),
        ("waiting frozen waiting", "try again"),
        ("leaderless waiting dead", "try again"),
        ("dead unasked unasked", "try again"),
        ("frozen unasked unasked", "try again"),
        ("leaderless dead unasked", "try again"),
    ],
)
def test_the_remedy(members, remedy):
    kinds = members.split()
    failures = {f"m{index}": ERRORS[kind](f"m{index}") for index, kind in enumerate(kinds) if kind != "unasked"}
    error = combine_failures(failures, "endpoint", is_complete="unasked" not in kinds)
    assert error.remedy.startswith(remedy)
    assert ("no leader" in error.message) == ("leaderless" in kinds)


def open_store(endpoints, timeout):
    MetaStore.open(endpoints, timeout=timeout, sync=False).close()


def read(endpoints, timeout):
    with closing(EtcdStrategy(endpoints)) as etcd:
        etcd.read(b"x", deadline=monotonic() + timeout)


def find_remedy(call, endpoints):
    """None if the call succeeds."""
    try:
        return call(endpoints, 0.6)
    except errors.Unavailable as error:
        return error.remedy or ""


@pytest.mark.long
def test_a_call_waits_or_says_to_try_again(etcd_binaries):
    with Cluster(3, unsafe_no_fsync=True, binaries=etcd_binaries, extra_args=["--election-timeout=4000"]) as etcd:
        leader = etcd.leader()
        dead = etcd.endpoints[leader]
        others = [endpoint for endpoint in etcd.endpoints if endpoint != dead]
        etcd.kill(leader)
        for call in (open_store, read):
            for endpoints in ([dead, *others], [*others, dead], others[:1]):
                remedy = find_remedy(call, endpoints)
                assert remedy is None or remedy.startswith("try again"), (call, endpoints, remedy)
        open_store(etcd.endpoints, TIMEOUT)
        etcd.stop()
        for call in (open_store, read):
            wait_until(lambda call=call: find_remedy(call, etcd.endpoints) == QUESTION)
