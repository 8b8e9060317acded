"""What all public methods of the store accept and return."""

from __future__ import annotations

import inspect
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.api.offered import find_members
from etcdmeta.store.command_methods import CommandMethods


@pytest.fixture
def store(etcd_store: MetaStore) -> MetaStore:
    etcd_store.add_node("a:1")
    etcd_store.create_database("metrics", duration="1d")
    return etcd_store


def test_public_methods_are_documented_and_commands_have_a_timeout() -> None:
    for name in find_members(MetaStore):
        member = getattr(MetaStore, name, None)
        if member and not name.startswith("_"):
            assert member.__doc__, name
            if hasattr(CommandMethods, name) and name not in ("latest", "actor"):
                assert "timeout" in inspect.signature(member).parameters, name


def test_timeout_replaces_that_of_the_store(store: MetaStore) -> None:
    with pytest.raises(errors.Unavailable):
        store.create_database("late", timeout=0)
    with pytest.raises(errors.Unavailable):
        store.prune_shard_groups(0, timeout=0)
    assert store.read_consistent().find_database("late") is None


def test_time_as_datetime(store: MetaStore) -> None:
    at = datetime(2023, 11, 15, 0, 30, tzinfo=timezone(timedelta(hours=2)))
    assert store.create_shard_group("metrics", "", at).start == 1_699_999_200 * 10**9


@pytest.mark.parametrize("at", [1_700_000_000, 1_700_000_000.5, datetime(2023, 1, 1), "now"])
def test_ambiguous_times_are_refused(store: MetaStore, at: Any) -> None:
    with pytest.raises(errors.InvalidTime):
        store.create_shard_group("metrics", "", at)


def test_notices_belong_to_the_result(store: MetaStore) -> None:
    old = store.create_shard_group("metrics", "", 0)
    assert "retention will delete" in old.notices[0]
    stored = store.snapshot().group(old.id)
    assert (stored, stored.notices) == (old, ())
    assert store.create_shard_group("metrics", "", datetime.now(UTC)).notices == ()


def test_user_is_created_again_only_with_the_same_password(store: MetaStore) -> None:
    assert store.create_user("ann", "first") == store.create_user("ann", "first")
    with pytest.raises(errors.UserExists) as caught:
        store.create_user("ann", "second")
    assert "second" not in str(caught.value)
    assert store.verify_password("ann", "first")
