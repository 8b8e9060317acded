"""The names that exist in a cluster, for the shell's completion and for "did you mean"."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, Literal

from etcdmeta import errors
from etcdmeta.cli.runtime.session import CliSession

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import DatabaseView, Snapshot

NameKind = Literal["db", "rp", "node", "plan", "user", "cq", "sub", "record"]
"""What a name refers to, called like the group of commands for it."""

_NOT_FOUND: dict[NameKind, type[errors.NotFound]] = {
    "db": errors.DatabaseNotFound,
    "rp": errors.PolicyNotFound,
    "node": errors.NodeNotFound,
    "plan": errors.PlanNotFound,
    "user": errors.UserNotFound,
    "cq": errors.QueryNotFound,
    "sub": errors.SubscriptionNotFound,
    "record": errors.RecordNotFound,
}
_METAVARS: dict[str, NameKind] = {"DB": "db", "DBPOLICY": "rp", "NODE": "node", "OLD": "node", "NEW": "node"}
_COMPLETION_TIMEOUT = "2s"
_PLAIN_WORD = re.compile(r"\w[\w.:@+-]*")


def find_name_kind(group: str, command: str, metavar: str, option: str | None) -> NameKind | None:
    """Return what the values of a parameter refer to; None if they are not names of existing things.

    ``NAME`` and ``ID`` refer to what the option is called (``--db``), or for an argument to the group (``db drop``).
    """
    word = re.sub(r"[][.]", "", metavar)
    if word in ("NAME", "ID") and command != "create":
        noun = group if option is None else option.removeprefix("--")
        return next((kind for kind in _NOT_FOUND if kind == noun), None)
    return None if option is not None and word == "NEW" else _METAVARS.get(word)


def complete_names(ctx: Any, kind: NameKind) -> list[str]:
    """Return the names to offer in the shell; none if the cluster cannot be read. Never asks or prints anything."""
    session = CliSession(ctx.obj.environ, io.StringIO(), io.StringIO(), io.StringIO())
    session.flags = {"timeout": _COMPLETION_TIMEOUT, **ctx.obj.flags}
    try:
        with closing(session):
            snapshot = session.store().latest()
            names = _list_names(snapshot, kind, {} if kind == "rp" else ctx.params)
    except errors.EtcdMetaError:  # a message would garble the line that is being typed; the command will report it
        return []
    # Shells insert a completion without quotes, so a name such as $(reboot) would be executed.
    return [name for name in names if _PLAIN_WORD.fullmatch(name)]


def suggest_similar_names(error: errors.NotFound, snapshot: Snapshot, arguments: Mapping[str, Any]) -> None:
    """Add "did you mean" to the error's remedy if similar names exist. ``arguments``: those of the failed command.

    The library does not do this, because a database looks up unknown names often, and must not wait for the search.
    """
    from etcdmeta.report.parse import parse_policy

    kind = next((kind for kind, not_found in _NOT_FOUND.items() if isinstance(error, not_found)), None)
    typed = error.value
    if kind is None or not isinstance(typed, str) or typed.removeprefix("n").isdigit():  # a similar id means nothing
        return
    names = _list_names(snapshot, kind, arguments)
    if kind == "rp":
        names = [parse_policy(name)[1] for name in names]
    known = {name.casefold(): name for name in names if name != typed}
    for similar in get_close_matches(typed.casefold(), known, n=1):
        error.remedy = f"did you mean {known[similar]!r}?\n{error.remedy or ''}".rstrip()


def _list_names(snapshot: Snapshot, kind: NameKind, arguments: Mapping[str, Any]) -> list[str]:
    """The command's ``arguments`` say where to look for policies, queries, subscriptions and records."""
    from etcdmeta.model.names import format_policy

    databases = _named_databases(snapshot, arguments.values())
    match kind:
        case "db":
            return [database.name for database in snapshot.databases()]
        case "rp":
            return [format_policy(db.name, policy.name) for db in databases for policy in db.policies()]
        case "node":
            return [name for node in snapshot.nodes() for name in (f"n{node.id}", node.host)]
        case "plan":
            return [str(plan.id) for plan in snapshot.plans()]
        case "user":
            return [user.name for user in snapshot.users()]
        case "cq":
            return [query.name for database in databases for query in database.queries()]
        case "sub":
            return [sub.name for db in databases for policy in db.policies() for sub in policy.subscriptions()]
        case "record":
            return [record.name for record in snapshot.records(arguments.get("db") or "")]


def _named_databases(snapshot: Snapshot, arguments: Iterable[object]) -> Sequence[DatabaseView]:
    """Return the databases that the arguments name, as ``DB`` or ``DB.POLICY``; all if they name none."""
    from etcdmeta.model.names import quote_name

    words = [str(word) for value in arguments for word in (value if isinstance(value, list | tuple) else [value])]
    return [
        database
        for database in snapshot.databases()
        if any(word == database.name or word.startswith(f"{quote_name(database.name)}.") for word in words)
    ] or snapshot.databases()
