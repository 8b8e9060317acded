"""The actor in the history: ``NAME``, then ``via AGENT`` if an agent has committed, then ``as USER`` of etcd.

The name is the caller's own claim. The user is that of the process that has sent the transaction to etcd.
"""

from __future__ import annotations

from collections.abc import Collection

from etcdmeta.consensus.base import Strategy
from etcdmeta.store.ledger import MAX_ACTOR_LENGTH

_MAX_USER_LENGTH = 64


def add_etcd_user(actor: str, strategy: Strategy) -> str:
    """The actor with the user whose password etcd has accepted on this connection, if there is one."""
    user: str | None = getattr(strategy, "signed_in_user", None)  # only a connection to etcd itself has one
    if user is None:
        return actor
    shown = "".join(character if character.isprintable() else "?" for character in user)
    if len(shown) > _MAX_USER_LENGTH:
        shown = shown[:_MAX_USER_LENGTH] + "…"
    suffix = f" as {shown}"
    return actor[: MAX_ACTOR_LENGTH - len(suffix)] + suffix


def is_among(actor: str, names: Collection[str]) -> bool:
    """Whether one of the names is this actor: as it is, without etcd's user, or also without the agent."""
    return any(form in names for form in (actor, actor.rpartition(" as ")[0], actor.rpartition(" via ")[0]))
