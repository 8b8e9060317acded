"""Users and their privileges, as items."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from etcdmeta.model.entities import User
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Column, Listing


class GrantItem(Item, kind="GrantList", plural="privileges"):
    """The privilege of a user on a database."""

    user: str
    database: str
    privilege: str


class UserItem(Item, kind="UserList", plural="users"):
    """``privileges``: privilege by database. An admin may do everything without them."""

    id: Id
    name: str
    admin: bool
    privileges: Mapping[str, str]


def make_user_listing(snapshot: Snapshot, users: Iterable[User]) -> Listing[UserItem]:
    return Listing(
        UserItem,
        [UserItem.of(user, privileges=snapshot.privileges(user)) for user in users],
        columns=(
            Column("NAME", lambda item: item.name),
            Column("ADMIN", lambda item: "yes" if item.admin else ""),
            Column("DATABASES", lambda item: len(item.privileges), right=True),
            Column("ID", lambda item: item.id, right=True, wide=True),
            Column("PRIVILEGES", lambda item: ",".join(f"{db}={p}" for db, p in item.privileges.items()), wide=True),
        ),
    )


def make_grant_listing(snapshot: Snapshot, users: Iterable[User]) -> Listing[GrantItem]:
    return Listing(
        GrantItem,
        [
            GrantItem(user=user.name, database=database, privilege=str(privilege))
            for user in users
            for database, privilege in snapshot.privileges(user).items()
        ],
        columns=(
            Column("USER", lambda item: item.user),
            Column("DATABASE", lambda item: item.database),
            Column("PRIVILEGE", lambda item: item.privilege),
        ),
        name=lambda item: item.database,
    )
