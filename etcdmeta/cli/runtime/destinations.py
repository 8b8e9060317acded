"""Secrets in the destinations of a subscription, which do not belong into the arguments of a process."""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import InvalidAddress
from etcdmeta.model.names import mask_destination, mask_user

_REMEDY = "give CREATE SUBSCRIPTION on stdin to the command query, with - as TEXT; see `etcdmeta help influxql`"


def has_user(urls: Sequence[str]) -> bool:
    """Whether one of them has ``USER:TOKEN@``."""
    return any(mask_user(url) != url for url in urls)


def check_destination_arguments(session: CliSession, urls: Sequence[str]) -> None:
    """Refuses a user. Only warns of a parameter, because one such as ``key=region`` is merely named like a secret."""
    if has_user(urls):
        raise InvalidAddress(
            "a destination contains a user name, a password or a token",
            rule="tokens are not accepted in arguments, which other users of this machine can see",
            remedy=_REMEDY,
        )
    for url in urls:
        if (masked := mask_destination(url)) != url:
            seen = f"other users of this machine can see the argument {masked}"
            session.note(f"{seen}; if it has a secret, {_REMEDY}", level="warning")
