"""Converts errors of calls to etcd into the exceptions that a strategy raises.

Some errors are definite: the request certainly had no effect. These are invalid argument, permission denied,
unauthenticated, failed precondition, out of range, duplicate key, too many operations, too large and invalid token
(schemas/README.md, "Outcomes"), and a failure to connect. **Every other error of a transaction is ambiguous**: it may
have been committed. For requests that may be repeated, every other error is `Unavailable`.

"Database space exceeded" is not definite for a transaction: etcd checks its quota again when it applies the
transaction, applies it, and then gives this answer.

The messages come from etcd's ``api/v3rpc/rpctypes/error.go``. Known messages are checked before the status code,
because releases of etcd use different codes for the same message.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import grpc

from etcdmeta.consensus.base import Ambiguous, Compacted, FutureRevision
from etcdmeta.consensus.channels import code_and_message, connection_error, could_not_connect, wrong_server
from etcdmeta.errors import (
    CommandTooLarge,
    EtcdMetaError,
    Fenced,
    InvalidInput,
    NoSpace,
    NotEtcd,
    PermissionDenied,
    RecordTooLarge,
    Unauthenticated,
    Unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Mapping


Code = grpc.StatusCode
WRONG_PASSWORD = "authentication failed, invalid user ID or password"

_DEFINITE_MESSAGES: tuple[tuple[str, type[EtcdMetaError], str | None, str | None], ...] = (
    (
        "too many operations in txn request",
        CommandTooLarge,
        "etcd accepts at most 128 compares and 128 operations per transaction (--max-txn-ops)",
        "split the command or batch",
    ),
    ("duplicate key given in txn request", InvalidInput, "a transaction writes a key once", None),
    ("request is too large", RecordTooLarge, "etcd accepts at most 1.5 MiB per request", None),
    ("grpc: received message larger than max", RecordTooLarge, "etcd accepts at most 1.5 MiB per request", None),
    (
        "database space exceeded",
        NoSpace,
        "etcd's database has reached its quota (--quota-backend-bytes) and accepts no writes",
        "compact and defragment etcd, then run `etcdctl alarm disarm`",
    ),
    (WRONG_PASSWORD, Unauthenticated, "etcd did not accept this user with this password", None),
    ("invalid auth token", Unauthenticated, "etcd did not accept the token", "sign in again"),
    (
        "revision of auth store is old",
        Unauthenticated,
        "etcd's users or roles have changed since the sign-in",
        "sign in again",
    ),
    (
        "user name is empty",
        Unauthenticated,
        "this etcd requires a user",
        "give --user and a password, or a client certificate",
    ),
    (
        "permission denied",
        PermissionDenied,
        "the user's roles in etcd do not allow this key range; each name of a cluster has its own roles",
        "if the name is right, let etcd's root create and grant the roles that "
        "`etcdmeta cluster init --print-roles` prints",
    ),
    ("requested lease not found", Fenced, "the lease of a key in this transaction has expired", None),
    ("too large lease TTL", InvalidInput, "etcd's leases last at most 9,000,000,000 seconds", None),
)
"""A part of etcd's message, with the class, rule and remedy of the error. The first match counts, whatever the code."""

_DEFINITE_CODES: Mapping[Any, type[EtcdMetaError]] = {
    Code.INVALID_ARGUMENT: InvalidInput,
    Code.PERMISSION_DENIED: PermissionDenied,
    Code.UNAUTHENTICATED: Unauthenticated,
    # This member cannot serve the request now, for example because it is a learner. Nothing was done.
    Code.FAILED_PRECONDITION: Unavailable,
    Code.OUT_OF_RANGE: InvalidInput,
}
# Until etcd 3.4, "etcdserver: not supported for learner" had the code UNAVAILABLE. That code is not definite, so that
# the older releases' error remains ambiguous.

_TOKEN_ERRORS = ("invalid auth token", "revision of auth store is old", "user name is empty")


def definite_error(code: Any, message: str, endpoint: str) -> Exception | None:
    """The exception for an error that certainly had no effect. Returns None for every other error."""
    if "required revision has been compacted" in message:
        return Compacted(0)
    if "required revision is a future revision" in message:
        return FutureRevision(message)
    for part, kind, rule, remedy in _DEFINITE_MESSAGES:
        if part in message:
            return kind(
                f"etcd at {endpoint} refused: {_strip_prefixes(message)}", value=endpoint, rule=rule, remedy=remedy
            )
    found = _DEFINITE_CODES.get(code)
    if found is None:
        return None
    return found(f"etcd at {endpoint} refused: {_strip_prefixes(message) or code.name}", value=endpoint)


def call_error(error: grpc.RpcError, endpoint: str, *, repeatable: bool) -> Exception:
    """The exception for a request that was sent.

    ``repeatable``: False for a transaction. Then every error that is not definite is `Ambiguous`.
    """
    code, message = code_and_message(error)
    definite = definite_error(code, message, endpoint)
    if isinstance(definite, NoSpace) and not repeatable:
        return Ambiguous(definite.message, refusal=definite)
    if definite is not None:
        return definite
    if not repeatable and not could_not_connect(error):
        return Ambiguous(f"{endpoint}: {code.name}: {_strip_prefixes(message)}")
    other = wrong_server(error)
    if other is not None:
        return NotEtcd(
            f"{endpoint} is {other}, not etcd",
            value=endpoint,
            rule="an endpoint is the client address of an etcd member (port 2379 by default)",
            remedy="check host and port of the endpoint",
        )
    return connection_error(error, endpoint, endpoint, "etcd member")


def cancelled_watch_error(reason: str, endpoint: str) -> Exception:
    """The exception for a watch that etcd cancelled. ``reason`` may be empty."""
    refused = definite_error(None, reason, endpoint)
    return refused or Unavailable(
        f"etcd at {endpoint} ended the watch: {_strip_prefixes(reason) or 'no reason given'}", value=endpoint
    )


def needs_new_token(code: Any, message: str, *, had_token: bool = True) -> bool:
    """Whether signing in again may help. The refused request had no effect, so that it may be repeated."""
    if not had_token and "permission denied" in message:
        # Authentication was turned on after the sign-in, and etcd has taken the client certificate's name as the user.
        return True
    return code in {Code.UNAUTHENTICATED, Code.INVALID_ARGUMENT} and any(part in message for part in _TOKEN_ERRORS)


def _strip_prefixes(message: str) -> str:
    """Removes the prefixes that etcd's layers add to a message."""
    return re.sub(r"^(rpc error: code = \w+ desc = )?(etcdserver: )?(mvcc: )?", "", message)
