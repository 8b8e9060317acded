"""Details of the follower that would be hard to read as a case."""

from __future__ import annotations

import pytest

from etcdmeta.cache import messages
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.connection import FollowerBackoff
from etcdmeta.cache.follower import Follower
from etcdmeta.cache.state import FollowerState, Phase, follower_state
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.store import MetaStore
from tests.cache.case_runner import CaseRunner
from tests.cache.fake_etcd import PREFIX


def test_follower_requires_an_endpoint() -> None:
    with pytest.raises(ConfigurationInvalid):
        Follower([], PREFIX, random=lambda: 0.0)


@pytest.mark.parametrize(("random", "endpoint"), [(0.0, "a"), (0.34, "b"), (0.99, "c")])
def test_first_member_is_random(random: float, endpoint: str) -> None:
    action = Follower(["a", "b", "c"], PREFIX, random=lambda: random).receive(messages.Start(), 0.0)[0]
    assert isinstance(action, messages.RequestList)
    assert action.endpoint == endpoint


def test_retry_delays() -> None:
    """Each member is tried once with hardly any delay, and the first list without any. Then the delays double."""
    backoff = FollowerBackoff(FollowerConfig(), lambda: 1.0)
    assert [backoff.before_next_member(0.0, 3) for _ in range(6)] == [0.05, 0.05, 0.5, 1, 1, 1]
    assert [backoff.before_next_member(0.0, 3, costly=True) for _ in range(8)] == [0.5, 1, 2, 4, 8, 16, 30, 30]
    assert [backoff.before_next_list(0.0) for _ in range(9)] == [0, 0.5, 1, 2, 4, 8, 16, 30, 30]


@pytest.mark.parametrize(
    ("costly", "live_seconds", "delay"), [(False, 0.9, 1.0), (False, 1.0, 0.5), (True, 119.0, 1.0), (True, 120.0, 0.5)]
)
def test_backoff_starts_over_after_being_live(costly: bool, live_seconds: float, delay: float) -> None:
    backoff = FollowerBackoff(FollowerConfig(), lambda: 1.0)
    assert backoff.before_next_member(0.0, 1, costly=costly) == 0.5
    backoff.mark_healthy(1.0)
    assert backoff.before_next_member(1.0 + live_seconds, 1, costly=costly) == delay


@pytest.mark.parametrize(
    ("attempt", "is_repeated_soon"),
    [(["list fails"], True), (["list page 1 of 2", "list fails"], False), (["list denied"], False)],
)
def test_only_cheap_attempts_are_repeated_every_second(attempt: list[str], is_repeated_soon: bool) -> None:
    runner = CaseRunner({"history": ["init"], "jitter": 0.99, "after": ["start", *[*attempt, "wait 30"] * 8, *attempt]})
    runner.run("wait 1")
    assert ("list a" in runner.actions) == is_repeated_soon


@pytest.mark.parametrize("seconds", [0.0, -1.0, float("inf"), float("nan")])
def test_invalid_reconnect_delay(seconds: float) -> None:
    with pytest.raises(ConfigurationInvalid, match="reconnect delay"):
        MetaStore.open("local://", reconnect_delay=seconds)


@pytest.mark.parametrize("phase", Phase)
@pytest.mark.parametrize(("has_snapshot", "was_live"), [(False, False), (True, False), (True, True)])
def test_follower_is_live_only_while_following(phase: Phase, has_snapshot: bool, was_live: bool) -> None:
    state = follower_state(phase, has_snapshot=has_snapshot, was_live=was_live)
    assert (state is FollowerState.LIVE) == (phase is Phase.FOLLOWING)


def test_age_without_a_snapshot_is_infinite() -> None:
    follower = Follower(["a"], PREFIX, random=lambda: 0.0)
    follower.receive(messages.Start(), 5.0)
    assert follower.age(6.0) == float("inf")
    assert follower.state is FollowerState.SYNCING


@pytest.mark.parametrize(
    ("nodes", "jitter", "seconds"), [(20, 0.0, 60), (40, 0.5, 120), (200, 0.5, 600), (200, 0, 300)]
)
def test_ephemeral_keys_cost_the_same_at_any_size(nodes, jitter, seconds):
    history = ["init", *(f"live {number + 1}" for number in range(nodes))]
    config = {"probe_after_silence": 10_000}
    runner = CaseRunner({"history": history, "jitter": jitter, "config": config, "after": ["follow"]})
    runner.run(f"wait {seconds - 1}")
    assert not runner.reads
    runner.run("wait 1")
    assert len(runner.reads) == 2


def test_probes_get_more_time_while_answers_are_slow():
    runner = CaseRunner({"history": ["init"], "after": ["start", "list", "watch created", "wait 3", "read"]})
    assert [read.deadline - runner.now for read in runner.reads] == [5]
    for line in ("read", "wait 3"):
        runner.run(line)
    assert [read.deadline - runner.now for read in runner.reads] == [2]
