"""Commands for users and privileges, and where password hashes may appear."""

from __future__ import annotations

import json
from functools import partial

import pytest

from etcdmeta.commands.base import Command
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.user import (
    CreateUser,
    DropUser,
    GrantPrivilege,
    RevokePrivilege,
    SetAdmin,
    SetPassword,
    has_had_admin,
)
from etcdmeta.errors import (
    DatabaseNotFound,
    EtcdMetaError,
    InvalidInput,
    InvalidName,
    RecordUnreadable,
    UserExists,
    UserNotFound,
)
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.model.states import Privilege
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_secret
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import Compare, Delete, Put

from .conftest import SimulatedCluster

HASH = b"$2a$10$" + b"x" * 53
OTHER_HASH = b"$2a$10$" + b"y" * 53
NONE, READ, WRITE, ALL = Privilege.NONE, Privilege.READ, Privilege.WRITE, Privilege.ALL


@pytest.fixture
def cluster(cluster: SimulatedCluster) -> SimulatedCluster:
    """A cluster with the database ``m`` and the user ``u``."""
    cluster.run(CreateDatabase(name="m"))
    cluster.run(CreateUser(name="u", password_hash=HASH))
    return cluster


def stored_hash(cluster: SimulatedCluster, name: str = "u") -> bytes:
    return decode_secret(cluster.kvs[keys.secret(cluster.snapshot.user(name).id)].value)


# --- Users


def test_create_compares_and_writes(cluster: SimulatedCluster) -> None:
    transaction = cluster.run(CreateUser(name="a/b", password_hash=HASH, admin=True))
    u = transaction.result["user_id"]
    assert set(transaction.compares) == {Compare.absent(keys.user_name("a/b")), Compare.absent(keys.user(u))}
    written = {write.key for write in transaction.writes if isinstance(write, Put)}
    assert written == {keys.user_name("a/b"), keys.user(u), keys.secret(u)}
    assert cluster.snapshot.user("a/b").admin
    assert stored_hash(cluster, "a/b") == HASH


def test_creating_the_same_user_again_keeps_the_password(cluster: SimulatedCluster) -> None:
    again = cluster.run(CreateUser(name="u", password_hash=OTHER_HASH))
    assert not again.changed
    assert again.notices
    assert stored_hash(cluster) == HASH


def test_create_with_another_admin_flag_is_refused(cluster: SimulatedCluster) -> None:
    with pytest.raises(UserExists):
        cluster.run(CreateUser(name="u", password_hash=HASH, admin=True))


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"name": ""}, InvalidName),
        ({"name": "\0"}, InvalidName),
        ({"name": "x" * 256}, InvalidName),
        ({"name": "\udcff"}, InvalidName),
        ({"password_hash": b""}, InvalidInput),
        ({"password_hash": b"s3cret"}, InvalidInput),
        ({"password_hash": b"$2b$10$" + b"s3cret" + b"x" * 47}, InvalidInput),
        ({"password_hash": HASH + b"\n"}, InvalidInput),
        ({"password_hash": ["s3cret"]}, InvalidInput),
    ],
)
def test_create_refuses_invalid_input(
    cluster: SimulatedCluster, fields: dict[str, object], error: type[EtcdMetaError]
) -> None:
    before = dict(cluster.kvs)
    with pytest.raises(error) as refused:
        cluster.run(CreateUser(**{"name": "v", "password_hash": HASH, **fields}))
    assert "s3cret" not in f"{refused.value} {refused.value!r} {refused.value.value!r} {refused.value.__cause__!r}"
    assert cluster.kvs == before


def test_drop_compares_and_writes(cluster: SimulatedCluster) -> None:
    user = cluster.snapshot.user("u")
    name_key = keys.user_name("u")
    transaction = cluster.run(DropUser(name="u"))
    assert set(transaction.compares) == {
        Compare.mod_revision(name_key, user.mod_revision),
        Compare.mod_revision(keys.user(user.id), user.mod_revision),
    }
    assert set(transaction.writes) == {Delete(name_key), Delete(keys.user(user.id)), Delete(keys.secret(user.id))}
    assert cluster.snapshot.users() == ()


@pytest.mark.parametrize(
    "first", [CreateUser(name="a", password_hash=HASH, admin=True), SetAdmin(name="u", admin=True)]
)
@pytest.mark.parametrize("end", [DropUser, partial(SetAdmin, admin=False)])
def test_the_first_admin_closes_the_ports_for_good(cluster, first, end):
    cluster.put(keys.CLUSTER, ClusterRecord(cluster_id=1, epoch=1))
    cluster.run(CreateUser(name="other", password_hash=HASH))
    cluster.run(DropUser(name="other"))
    assert not has_had_admin(cluster.snapshot)
    assert "must sign in" in cluster.run(first).notices[0]
    assert "no admin is left" in cluster.run(end(name=first.name)).notices[0]
    assert has_had_admin(cluster.snapshot)
    assert not cluster.run(CreateUser(name="b", password_hash=HASH, admin=True)).notices


def test_a_drop_notices_that_the_user_has_become_an_admin(cluster):
    drop = cluster.prepare(DropUser(name="u"))
    cluster.run(SetAdmin(name="u", admin=True))
    assert not cluster.commit(drop)


def test_an_unreadable_user_may_be_an_admin(cluster):
    cluster.write([Put(keys.user(cluster.snapshot.user("u").id), b"\xff")])
    assert has_had_admin(cluster.snapshot)


def test_grants_of_a_dropped_user_have_no_effect(cluster: SimulatedCluster) -> None:
    cluster.run(GrantPrivilege(user="u", database="m", privilege=ALL))
    user = cluster.snapshot.user("u")
    cluster.run(DropUser(name="u"))
    assert cluster.snapshot.database("m").grants() == ()
    assert not cluster.snapshot.allows(user, READ, "m")
    cluster.run(CreateUser(name="u", password_hash=HASH))
    assert not cluster.snapshot.allows("u", READ, "m")


def test_set_password_compares_and_writes(cluster: SimulatedCluster) -> None:
    user = cluster.snapshot.user("u")
    transaction = cluster.run(SetPassword(name="u", password_hash=OTHER_HASH))
    assert transaction.compares == (Compare.create_revision(keys.user(user.id), user.create_revision),)
    assert [write.key for write in transaction.writes if isinstance(write, Put)] == [keys.secret(user.id)]
    assert stored_hash(cluster) == OTHER_HASH


def test_set_password_refuses_an_invalid_hash(cluster: SimulatedCluster) -> None:
    with pytest.raises(InvalidInput) as refused:
        cluster.run(SetPassword(name="u", password_hash=b"s3cret"))
    assert "s3cret" not in repr(refused.value)


def test_set_admin_compares_and_writes(cluster: SimulatedCluster) -> None:
    user = cluster.snapshot.user("u")
    transaction = cluster.run(SetAdmin(name="u", admin=True))
    assert transaction.compares == (Compare.mod_revision(keys.user(user.id), user.mod_revision),)
    assert [write.key for write in transaction.writes if isinstance(write, Put)] == [keys.user(user.id)]
    assert cluster.snapshot.user("u").admin
    assert not cluster.run(SetAdmin(name="u", admin=True)).changed
    assert cluster.run(SetAdmin(name="u", admin=False)).changed
    assert not cluster.snapshot.user("u").admin


@pytest.mark.parametrize(
    "command",
    [
        CreateUser(name="new", password_hash=HASH),
        SetPassword(name="u", password_hash=HASH),
    ],
    ids=lambda command: command.NAME,
)
def test_password_hash_is_only_stored_under_stored_hash(cluster: SimulatedCluster, command: Command) -> None:
    transaction = cluster.run(command)
    assert (
        HASH.decode() not in f"{command!r} {command} {transaction.summary} {transaction.notices} {transaction.compares}"
    )
    assert HASH.decode() not in json.dumps([dict(transaction.result), command.public_fields()])
    other = command.model_copy(update={"password_hash": OTHER_HASH})
    assert command.fingerprint() == other.fingerprint()
    holders = {key for key, kv in cluster.kvs.items() if HASH in kv.value}
    assert holders
    assert all(key.startswith(b"secret/") for key in holders)


@pytest.mark.parametrize(
    "command",
    [
        DropUser(name="nobody"),
        DropUser(name="\udcff"),
        SetPassword(name="nobody", password_hash=HASH),
        SetAdmin(name="nobody", admin=True),
        GrantPrivilege(user="nobody", database="m", privilege=READ),
        RevokePrivilege(user="nobody", database="m"),
    ],
    ids=lambda command: command.NAME,
)
def test_commands_refuse_a_missing_user(cluster: SimulatedCluster, command: Command) -> None:
    with pytest.raises(UserNotFound):
        cluster.run(command)


# --- Privileges


def test_grant_compares_and_writes(cluster: SimulatedCluster) -> None:
    user, database = cluster.snapshot.user("u"), cluster.snapshot.database("m")
    parents = {
        Compare.create_revision(keys.database_info(database.id), database.create_revision),
        Compare.create_revision(keys.user(user.id), user.create_revision),
    }
    key = keys.grant(database.id, user.id)
    first = cluster.run(GrantPrivilege(user="u", database="m", privilege=READ))
    assert set(first.compares) == parents | {Compare.mod_revision(key, 0)}
    assert [write.key for write in first.writes if isinstance(write, Put)] == [key]
    second = cluster.run(GrantPrivilege(user="u", database="m", privilege=WRITE))
    assert set(second.compares) == parents | {Compare.mod_revision(key, cluster.kvs[key].mod_revision - 1)}
    assert cluster.snapshot.privileges(user) == {"m": WRITE}


def test_granting_the_same_privilege_again_changes_nothing(cluster: SimulatedCluster) -> None:
    cluster.run(GrantPrivilege(user="u", database="m", privilege=READ))
    assert not cluster.run(GrantPrivilege(user="u", database="m", privilege=READ)).changed


@pytest.mark.parametrize(
    ("has", "revoked", "left"),
    [
        (ALL, ALL, NONE),
        (ALL, READ, WRITE),
        (ALL, WRITE, READ),
        (READ, READ, NONE),
        (READ, ALL, NONE),
        (READ, WRITE, READ),
        (WRITE, READ, WRITE),
        (WRITE, NONE, WRITE),
    ],
)
def test_revoke(cluster: SimulatedCluster, has: Privilege, revoked: Privilege, left: Privilege) -> None:
    cluster.run(GrantPrivilege(user="u", database="m", privilege=has))
    grant = cluster.snapshot.database("m").grant(1)
    assert grant is not None
    key = keys.grant(1, 1)
    transaction = cluster.run(RevokePrivilege(user="u", database="m", privilege=revoked))
    assert transaction.changed == (has != left)
    if transaction.changed:
        assert Compare.mod_revision(key, grant.mod_revision) in transaction.compares
        assert len(transaction.compares) == 3
        assert [write.key for write in transaction.writes if isinstance(write, Put)] == [key]
    assert cluster.snapshot.privileges(cluster.snapshot.user("u")) == {"m": left}
    assert cluster.snapshot.allows("u", READ, "m") == left.allows(READ)


def test_revoking_a_missing_privilege_changes_nothing(cluster: SimulatedCluster) -> None:
    assert not cluster.run(RevokePrivilege(user="u", database="m")).changed
    cluster.run(GrantPrivilege(user="u", database="m", privilege=READ))
    cluster.run(RevokePrivilege(user="u", database="m"))
    assert not cluster.run(RevokePrivilege(user="u", database="m")).changed


def test_grant_refuses_invalid_privileges(cluster: SimulatedCluster) -> None:
    with pytest.raises(InvalidInput):
        cluster.run(GrantPrivilege(user="u", database="m", privilege=NONE))
    with pytest.raises(InvalidInput):
        GrantPrivilege(user="u", database="m", privilege="owner")


def test_grant_and_revoke_refuse_a_missing_database(cluster: SimulatedCluster) -> None:
    with pytest.raises(DatabaseNotFound):
        cluster.run(GrantPrivilege(user="u", database="nothing", privilege=READ))
    with pytest.raises(DatabaseNotFound):
        cluster.run(RevokePrivilege(user="u", database="nothing"))


def test_privilege_of_a_newer_version_can_only_be_revoked_completely(cluster: SimulatedCluster) -> None:
    cluster.write([Put(keys.grant(1, 1), pb.Grant(privilege="audit").SerializeToString()), Put(keys.GENERATION, b"2")])
    assert cluster.snapshot.privileges(cluster.snapshot.user("u")) == {"m": "audit"}
    assert not cluster.snapshot.allows("u", READ, "m")
    with pytest.raises(RecordUnreadable):
        cluster.run(RevokePrivilege(user="u", database="m", privilege=READ))
    cluster.run(RevokePrivilege(user="u", database="m"))
    assert cluster.snapshot.privileges(cluster.snapshot.user("u")) == {"m": NONE}


CONFLICTS: list[tuple[Command, Command]] = [
    (DropUser(name="u"), GrantPrivilege(user="u", database="m", privilege=READ)),
    (DropUser(name="u"), SetPassword(name="u", password_hash=HASH)),
    (DropUser(name="u"), SetAdmin(name="u", admin=True)),
    (DropUser(name="u"), DropUser(name="u")),
    (DropDatabase(name="m"), GrantPrivilege(user="u", database="m", privilege=READ)),
    (CreateUser(name="v", password_hash=HASH), CreateUser(name="v", password_hash=HASH, admin=True)),
    (SetAdmin(name="u", admin=True), SetAdmin(name="u", admin=True)),
]


@pytest.mark.parametrize(("first", "second"), CONFLICTS, ids=lambda command: command.NAME)
def test_second_command_prepared_before_the_first_does_not_commit(
    cluster: SimulatedCluster, first: Command, second: Command
) -> None:
    stale = cluster.prepare(second)
    cluster.run(first)
    before = dict(cluster.kvs)
    assert not cluster.commit(stale)
    assert cluster.kvs == before


def test_two_clients_can_revoke_different_privileges(cluster: SimulatedCluster) -> None:
    cluster.run(GrantPrivilege(user="u", database="m", privilege=ALL))
    stale = cluster.prepare(RevokePrivilege(user="u", database="m", privilege=READ))
    cluster.run(RevokePrivilege(user="u", database="m", privilege=WRITE))
    assert not cluster.commit(stale)
    cluster.run(RevokePrivilege(user="u", database="m", privilege=READ))
    assert cluster.snapshot.privileges(cluster.snapshot.user("u")) == {"m": NONE}


@pytest.mark.parametrize("key", [keys.user_name("u"), keys.user(1)])
@pytest.mark.parametrize(
    "command",
    [
        CreateUser(name="u", password_hash=HASH),
        DropUser(name="u"),
        SetPassword(name="u", password_hash=HASH),
        SetAdmin(name="u", admin=True),
        GrantPrivilege(user="u", database="m", privilege=READ),
    ],
    ids=lambda command: command.NAME,
)
def test_unreadable_record_does_not_count_as_absent(cluster: SimulatedCluster, key: bytes, command: Command) -> None:
    cluster.write([Put(key, b"\xff\xff"), Put(keys.GENERATION, b"2")])
    with pytest.raises(RecordUnreadable):
        cluster.run(command)


def test_unreadable_grant_is_not_overwritten(cluster: SimulatedCluster) -> None:
    cluster.write([Put(keys.grant(1, 1), b"\xff\xff"), Put(keys.GENERATION, b"2")])
    with pytest.raises(RecordUnreadable):
        cluster.run(GrantPrivilege(user="u", database="m", privilege=READ))
