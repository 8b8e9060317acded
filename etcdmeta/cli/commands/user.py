"""``etcdmeta user``: database users, their passwords and privileges."""

from __future__ import annotations

from typing import Annotated

import typer

from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.passwords import read_user_password
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.user import CreateUser, DropUser, GrantPrivilege, RevokePrivilege, SetPassword
from etcdmeta.errors import InvalidInput, Refused
from etcdmeta.model.names import pluralize
from etcdmeta.model.states import Privilege
from etcdmeta.report.users import make_grant_listing, make_user_listing
from etcdmeta.store.command_methods import check_same_password
from etcdmeta.store.passwords import hash_password

app = command_group("user")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the user.")]
Database = Annotated[str, typer.Argument(metavar="DB", help="Name of the database.")]
PasswordFile = Annotated[
    str | None,
    typer.Option(
        metavar="FILE", help="File with the password in its first line, readable only by you; - is standard input."
    ),
]
_PASSWORD_HELP = "The password is read from --password-file or ETCDMETA_USER_PASSWORD; otherwise you are asked for it."


@subcommand(app, "list")
def list_(session: CliSession) -> None:
    """List users in order of creation."""
    snapshot, info = session.read_snapshot()
    session.output.print_listing(make_user_listing(snapshot, snapshot.users()), info)


@subcommand(app, "create", DRY_RUN, epilog=_PASSWORD_HELP)
def create(
    session: CliSession,
    name: Name,
    admin: Annotated[bool, typer.Option("--admin", help="Create an administrator, who may do everything.")] = False,
    password_file: PasswordFile = None,
) -> None:
    """Create a user."""
    password = _read_password(session, password_file, repeat=True)
    command = CreateUser(name=name, password_hash=hash_password(password), admin=admin)
    if not session.store().plan(command).changed:
        check_same_password(session.store().verify_password, name, password, session.remaining_seconds())
    execute(session, command, show=lambda snap: make_user_listing(snap, [snap.user(name)]))


@subcommand(app, "drop", YES, DRY_RUN)
def drop(session: CliSession, name: Name) -> None:
    """Drop a user with all privileges. Asks for confirmation."""
    snapshot, _ = session.read_snapshot()
    user = snapshot.user(name)
    kind = "administrator" if user.admin else "user"
    question = f"this drops {kind} {name!r} with {pluralize(len(snapshot.privileges(user)), 'privilege')}"
    execute(session, DropUser(name=name), show=make_user_listing(snapshot, [user]), question=question)


@subcommand(app, "passwd", DRY_RUN, epilog=_PASSWORD_HELP)
def passwd(session: CliSession, name: Name, password_file: PasswordFile = None) -> None:
    """Set a user's password."""
    command = SetPassword(name=name, password_hash=hash_password(_read_password(session, password_file, repeat=True)))
    execute(session, command, show=lambda snap: make_user_listing(snap, [snap.user(name)]))


@subcommand(app, "verify", epilog=_PASSWORD_HELP)
def verify(session: CliSession, name: Name, password_file: PasswordFile = None) -> None:
    """Check a user's password. Exit code 0 if it is correct, 4 if not."""
    password = _read_password(session, password_file, repeat=False)
    snapshot, info = session.read_snapshot()
    listing = make_user_listing(snapshot, [snapshot.user(name)])
    if not session.store().verify_password(name, password):
        raise Refused(f"wrong password for user {name!r}", value=name)
    session.output.print_result(f"correct password for user {name!r}", listing, info)


@subcommand(app, "grant", DRY_RUN)
def grant(
    session: CliSession,
    name: Name,
    database: Database,
    privilege: Annotated[str, typer.Argument(metavar="read|write|all", help="Privilege to grant.")],
) -> None:
    """Grant a user a privilege on a database. It replaces the current one."""
    command = GrantPrivilege(user=name, database=database, privilege=_parse_privilege(privilege))
    execute(session, command, show=lambda snap: make_grant_listing(snap, [snap.user(name)]))


@subcommand(app, "revoke", YES, DRY_RUN)
def revoke(
    session: CliSession,
    name: Name,
    database: Database,
    privilege: Annotated[str, typer.Argument(metavar="read|write|all", help="Privilege to revoke.")] = "all",
) -> None:
    """Revoke a user's privilege on a database. Asks for confirmation."""
    command = RevokePrivilege(user=name, database=database, privilege=_parse_privilege(privilege))
    question = f"this revokes privilege {privilege!r} on database {database!r} from user {name!r}"
    execute(session, command, show=lambda snap: make_grant_listing(snap, [snap.user(name)]), question=question)


@subcommand(app, "grants")
def grants(
    session: CliSession,
    names: Annotated[list[str] | None, typer.Argument(metavar="NAME", help="Only privileges of these users.")] = None,
) -> None:
    """List the privileges of users on databases."""
    snapshot, info = session.read_snapshot()
    users = [snapshot.user(name) for name in names] if names else snapshot.users()
    for user in users:
        if user.admin:
            session.note(f"{user.name!r} is an administrator and may do everything")
    session.output.print_listing(make_grant_listing(snapshot, users), info)


def _read_password(session: CliSession, file: str | None, *, repeat: bool) -> str:
    return read_user_password(file, session.environ, session.stdin, can_prompt=session.can_prompt, repeat=repeat)


def _parse_privilege(text: str) -> Privilege:
    if text.lower() not in ("read", "write", "all"):
        raise InvalidInput(f"invalid privilege {text!r}", value=text, rule="read, write or all")
    return Privilege(text.lower())
