"""Commands for users, their passwords, and their privileges in each database.

Passwords arrive as bcrypt hashes, because bcrypt uses a random salt and a command must not (see `Command`). A hash is
stored under ``secret/U`` only. It does not appear in any summary, result, error, fingerprint or ``repr``.
"""

from __future__ import annotations

import re
from typing import ClassVar, Final

from pydantic import Field

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.errors import InvalidInput, RecordUnreadable, UserExists
from etcdmeta.model.entities import Grant, User
from etcdmeta.model.names import check_printable_name
from etcdmeta.model.snapshot import DatabaseView, Snapshot
from etcdmeta.model.states import Privilege
from etcdmeta.quoting import quote_arguments
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record, encode_secret

# InfluxDB only accepts bcrypt hashes with this prefix. Then follow two digits for the cost, the salt and the hash.
_BCRYPT: Final = re.compile(rb"\$2a\$[0-9]{2}\$[./A-Za-z0-9]{53}")


def has_had_admin(snapshot: Snapshot) -> bool:
    """Whether HTTP clients must sign in. A user whose record cannot be decoded may be an admin."""
    return (
        (snapshot.cluster is not None and snapshot.cluster.had_admin)
        or any(user.admin for user in snapshot.users())
        or any(keys.parse_key(key)[0] is keys.RecordKind.USER for key in snapshot.tables.unreadable)
    )


def warn_of_first_admin(snapshot: Snapshot, *, adds_admin: bool) -> tuple[str, ...]:
    if adds_admin and not has_had_admin(snapshot):
        return ("with the first admin, all HTTP clients must sign in; see `etcdmeta help access`",)
    return ()


def _warn_of_last_admin(snapshot: Snapshot, user: User) -> tuple[str, ...]:
    if user.admin and not any(other.admin and other.id != user.id for other in snapshot.users()):
        return ("no admin is left, but HTTP clients must still sign in",)
    return ()


class CreateUser(Command):
    """Creates a user with a password.

    If the user exists with the same admin flag, nothing changes, and its password stays as it is. The password cannot
    be compared, because caches do not hold hashes. `MetaStore.create_user` compares it afterwards.

    Compares: ``create(name/user/E)=0``, ``create(user/U)=0``.
    Writes: ``name/user/E``, ``user/U``, ``secret/U``.
    Result: ``user_id``.
    Errors: `UserExists`, `InvalidName`, `InvalidInput` (the hash), `RecordUnreadable`.
    Source: InfluxDB 1.x, CREATE USER, which also compares the password.
    """

    NAME: ClassVar[str] = "create user"
    SECRET_FIELDS: ClassVar[frozenset[str]] = frozenset({"password_hash"})

    name: str
    password_hash: bytes = Field(repr=False)
    admin: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_printable_name(self.name, "user")
        _check_hash(self.password_hash)
        existing = context.snapshot.find_user(self.name)
        if existing is not None:
            return self._check_existing(existing)
        user_id = context.ids.take(user=1)["user"][0]
        builder = TransactionBuilder().create(User(id=user_id, name=self.name, admin=self.admin))
        builder.put(keys.secret(user_id), encode_secret(self.password_hash))
        return builder.build(
            f"created {'admin ' if self.admin else ''}user {self.name!r}",
            {"user_id": user_id},
            notices=warn_of_first_admin(context.snapshot, adds_admin=self.admin),
        )

    def _check_existing(self, user: User) -> PreparedTransaction:
        """Raises `UserExists` if the admin flag of the existing user differs."""
        if user.admin != self.admin:
            raise UserExists(
                f"user {self.name!r} already exists and is {'an' if user.admin else 'not an'} admin",
                value=self.name,
                rule="creating a user again changes nothing, so the admin flag must match the existing one",
                remedy="change the admin flag of the existing user, or choose another name",
            )
        return unchanged(f"user {self.name!r} already exists", {"user_id": user.id}, ["its password was not changed"])


class DropUser(Command):
    """Drops a user.

    Its grants stay behind, but have no effect: they refer to the user's id, which is not used again.

    Compares: ``mod(name/user/E)``, ``mod(user/U)``.
    Writes: deletes ``name/user/E``, ``user/U``, ``secret/U``; for an admin, ``had_admin`` in the cluster record.
    Result: ``user_id``.
    Errors: `UserNotFound`, `RecordUnreadable`.
    Source: InfluxDB 1.x, DROP USER.
    """

    NAME: ClassVar[str] = "drop user"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    name: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        user = context.snapshot.user(self.name)
        builder = TransactionBuilder()
        delete_user(builder, context.snapshot, user)
        notices = _warn_of_last_admin(context.snapshot, user)
        return builder.build(f"dropped user {self.name!r}", {"user_id": user.id}, notices=notices)


def delete_user(builder: TransactionBuilder, snapshot: Snapshot, user: User) -> None:
    name_key = keys.user_name(user.name)
    builder.require_mod_revision(name_key, snapshot.user_name_revision(user.name))
    builder.require_mod_revision(keys.user(user.id), user.mod_revision)  # It must not have become an admin.
    builder.delete(name_key).delete(keys.user(user.id)).delete(keys.secret(user.id))
    _remember_admin(builder, snapshot, user)


def _remember_admin(builder: TransactionBuilder, snapshot: Snapshot, user: User) -> None:
    """Notes in the cluster record that an admin is dropped or demoted, so that the HTTP ports stay closed.

    It does not ask whether this is the last admin, because two commands could each take the other for the last one.
    """
    cluster = snapshot.cluster
    if user.admin and cluster is not None and not cluster.had_admin:
        builder.put(keys.CLUSTER, encode_record(cluster.model_copy(update={"had_admin": True})))


class SetPassword(Command):
    """Changes a user's password.

    Compares: ``create(user/U)``.
    Writes: ``secret/U``.
    Result: ``user_id``.
    Errors: `UserNotFound`, `InvalidInput` (the hash), `RecordUnreadable`.
    Source: InfluxDB 1.x, SET PASSWORD.
    """

    NAME: ClassVar[str] = "set password"
    SECRET_FIELDS: ClassVar[frozenset[str]] = frozenset({"password_hash"})

    name: str
    password_hash: bytes = Field(repr=False)

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        _check_hash(self.password_hash)
        user = context.snapshot.user(self.name)
        builder = TransactionBuilder().require_create_revision(keys.user(user.id), user.create_revision)
        builder.put(keys.secret(user.id), encode_secret(self.password_hash))
        return builder.build(f"set the password of user {self.name!r}", {"user_id": user.id})


class SetAdmin(Command):
    """Makes a user an admin, or takes that away. An admin may do everything. The user's grants do not change.

    Compares: ``mod(user/U)``.
    Writes: ``user/U``; if it was an admin, ``had_admin`` in the cluster record.
    Result: ``user_id``.
    Errors: `UserNotFound`, `RecordUnreadable`.
    Source: InfluxDB 1.x, GRANT and REVOKE ALL PRIVILEGES without ON.
    """

    NAME: ClassVar[str] = "set admin"

    name: str
    admin: bool

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        user = context.snapshot.user(self.name)
        result = {"user_id": user.id}
        if user.admin == self.admin:
            return unchanged(f"user {self.name!r} is {'already' if self.admin else 'not'} an admin", result)
        builder = TransactionBuilder().update(keys.user(user.id), user, admin=self.admin)
        _remember_admin(builder, context.snapshot, user)
        return builder.build(
            f"user {self.name!r} is {'now an admin' if self.admin else 'no longer an admin'}",
            result,
            notices=(
                *warn_of_first_admin(context.snapshot, adds_admin=self.admin),
                *_warn_of_last_admin(context.snapshot, user),
            ),
        )


class GrantPrivilege(Command):
    """Sets the privilege of a user in a database. It replaces the current one.

    Compares: ``create(db/D/info)``, ``create(user/U)``, ``mod(db/D/grant/U)``.
    Writes: ``db/D/grant/U``.
    Result: ``user_id``, ``database_id``.
    Errors: `UserNotFound`, `DatabaseNotFound`, `InvalidInput` (privilege "none"), `RecordUnreadable`.
    Source: InfluxDB 1.x, GRANT … ON … TO, which also replaces the privilege.
    """

    NAME: ClassVar[str] = "grant privilege"

    user: str
    database: str
    privilege: Privilege

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        if self.privilege is Privilege.NONE:
            raise InvalidInput(
                "there is no privilege to grant",
                value=self.privilege.value,
                rule="the privilege is read, write or all",
                remedy=f"`etcdmeta user revoke {quote_arguments(self.user, self.database)}` removes all",
            )
        user = context.snapshot.user(self.user)
        database = context.snapshot.database(self.database)
        present = _find_grant(context, user, database)
        if present is not None and present.privilege == self.privilege:
            return unchanged(
                f"user {self.user!r} already has privilege {self.privilege} on database {self.database!r}",
                _result(user, database),
            )
        return _put_grant(user, database, present, self.privilege)


class RevokePrivilege(Command):
    """Removes a privilege of a user in a database. If a user has all privileges, revoking write leaves read.

    The grant's record stays, even if no privilege is left. It is deleted with the database.

    Compares: ``create(db/D/info)``, ``create(user/U)``, ``mod(db/D/grant/U)``.
    Writes: ``db/D/grant/U``.
    Result: ``user_id``, ``database_id``.
    Errors: `UserNotFound`, `DatabaseNotFound`, `RecordUnreadable`.
    Source: InfluxDB 1.x, REVOKE … ON … FROM, which clears the privilege's bits.
    """

    NAME: ClassVar[str] = "revoke privilege"

    user: str
    database: str
    privilege: Privilege = Privilege.ALL

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        user = context.snapshot.user(self.user)
        database = context.snapshot.database(self.database)
        present = _find_grant(context, user, database)
        remaining = Privilege.NONE if present is None else self._remaining_privilege(present.privilege)
        if present is None or remaining == present.privilege:
            what = "no privilege" if self.privilege is Privilege.ALL else f"no {self.privilege} privilege"
            return unchanged(f"user {self.user!r} has {what} on database {self.database!r}", _result(user, database))
        return _put_grant(user, database, present, remaining)

    def _remaining_privilege(self, present: Privilege | str) -> Privilege:
        if self.privilege is Privilege.ALL:
            return Privilege.NONE
        if not isinstance(present, Privilege):
            raise RecordUnreadable(
                f"user {self.user!r} has privilege {present!r}, which this version does not know",
                value=present,
                rule="only a known privilege can be revoked in part",
                remedy="revoke all, or use the version that granted it",
            )
        return Privilege.from_number(present.number & ~self.privilege.number)


def _find_grant(context: CommandContext, user: User, database: DatabaseView) -> Grant | None:
    """Raises `RecordUnreadable`."""
    context.snapshot.require_readable(f"the privileges of user {user.name!r}", "grant", database.id, user.id)
    return database.grant(user.id)


def _put_grant(user: User, database: DatabaseView, present: Grant | None, privilege: Privilege) -> PreparedTransaction:
    builder = TransactionBuilder()
    builder.require_create_revision(keys.database_info(database.id), database.create_revision)
    builder.require_create_revision(keys.user(user.id), user.create_revision)
    # The mod revision of a new grant is 0: the key must not exist.
    grant = present or Grant(database_id=database.id, user_id=user.id, privilege=privilege)
    builder.update(keys.grant(database.id, user.id), grant, privilege=privilege)
    what = "no privilege" if privilege is Privilege.NONE else f"privilege {privilege}"
    return builder.build(f"user {user.name!r} now has {what} on database {database.name!r}", _result(user, database))


def _result(user: User, database: DatabaseView) -> dict[str, int]:
    return {"user_id": user.id, "database_id": database.id}


def _check_hash(password_hash: bytes) -> None:
    """Raises `InvalidInput`. The message does not show the hash."""
    if _BCRYPT.fullmatch(password_hash) is None:
        raise InvalidInput(
            "invalid password hash",
            rule="a bcrypt hash with the prefix $2a$, which InfluxDB requires",
            remedy="create it with etcdmeta.store.passwords.hash_password",
        )
