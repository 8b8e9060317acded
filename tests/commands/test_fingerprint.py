"""A command is recognised by the fingerprint of any release, and no other command is."""

import hashlib

import pytest
from pydantic import Field, create_model

from etcdmeta import errors
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.group_maintenance import ExpireShardGroups
from etcdmeta.commands.subscription import CreateSubscription
from etcdmeta.store import new_operation_id
from tests.store.every_command import create_base

EXPIRE = ExpireShardGroups(now=5, most=3)
SUBSCRIBE = CreateSubscription(database="d", name="s", mode="ALL", destinations=("http://token@h:1",))

EXPIRE_TEXT = '["expire shard groups",{"database":null,%s"most":3,"now":5,"policy":null}]'
SUBSCRIBE_TEXT = '["create subscription",{"database":"d","destinations":["%s"],"mode":"ALL","name":"s","policy":""}]'


def sha256(text):
    return hashlib.sha256(text.encode()).digest()


def with_later_fields(command, **values):
    """The same command in a later release, where it has two more fields."""
    later = create_model(
        "Later", __base__=type(command), priority=(int, 1), tags=(dict[str, str], Field(default_factory=dict))
    )
    return later(**dict(command), **values)


@pytest.mark.parametrize(
    ("command", "text"),
    [
        pytest.param(EXPIRE, EXPIRE_TEXT % "", id="88be9b4 had no group_ids"),
        pytest.param(EXPIRE, EXPIRE_TEXT % '"group_ids":[],', id="db753f9 included their default"),
        pytest.param(SUBSCRIBE, SUBSCRIBE_TEXT % "http://token@h:1", id="88be9b4 included tokens"),
        pytest.param(SUBSCRIBE, SUBSCRIBE_TEXT % r"http://\u2026@h:1", id="db753f9 hid them"),
    ],
)
def test_the_fingerprint_of_a_release_is_recognised(command, text):
    assert command.has_fingerprint(sha256(text))
    assert with_later_fields(command).has_fingerprint(sha256(text))
    assert not with_later_fields(command, priority=2).has_fingerprint(sha256(text))


@pytest.mark.parametrize("change", [{"group_ids": (7,)}, {"most": 4}, {"database": "d"}])
def test_another_command_is_not_recognised(change):
    other = EXPIRE.model_copy(update=change)
    assert not other.has_fingerprint(sha256(EXPIRE_TEXT % ""))
    assert not other.has_fingerprint(sha256(EXPIRE_TEXT % '"group_ids":[],'))
    assert not EXPIRE.has_fingerprint(other.fingerprint())


def test_new_fingerprints_have_no_secrets():
    assert SUBSCRIBE.fingerprint() == sha256(SUBSCRIBE_TEXT % r"http://\u2026@h:1")


@pytest.mark.long
def test_a_later_field_changes_no_fingerprint_until_it_is_used():
    commands = {command.NAME: command for request in create_base().requests for command in request}
    for command in commands.values():
        assert with_later_fields(command).fingerprint() == command.fingerprint()
        assert with_later_fields(command, tags={"a": "b"}).fingerprint() != command.fingerprint()


def test_a_later_release_gets_the_stored_result(meta_store):
    command, operation_id = CreateDatabase(name="metrics"), new_operation_id()
    first = meta_store.execute(command, operation_id=operation_id)
    assert meta_store.execute(with_later_fields(command), operation_id=operation_id) == first
    with pytest.raises(errors.OperationIdReused):
        meta_store.execute(with_later_fields(command, priority=2), operation_id=operation_id)
