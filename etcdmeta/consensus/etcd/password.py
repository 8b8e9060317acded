"""`Password`: the password with which a connection signs in to etcd next (F17, schemas/README.md)."""

from __future__ import annotations

import random
from pathlib import Path
from time import monotonic
from typing import Protocol

from etcdmeta.errors import ConfigurationInvalid, Unauthenticated
from etcdmeta.model.backoff import backoff_delay

_FIRST_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 1.0, 5.0


class PasswordSource(Protocol):
    """A file that can be read repeatedly."""

    path: Path

    def read(self) -> str:
        """Raises `ConfigurationInvalid`."""


class Password:
    """Keeps a password until etcd refuses it, so that its file may change before etcd does. Not thread-safe.

    Refusals count for each endpoint, because one may belong to another etcd, with other users.
    """

    def __init__(self, user: str | None, text: str | None, file: PasswordSource | None) -> None:
        self._user, self._text, self._file = user, text or "", file
        self._refusals: dict[str, tuple[str, int, float]] = {}
        """The password, the number of refusals in a row, and the end of the pause."""

    def choose(self, endpoint: str) -> str:
        """Raises `Unauthenticated` if the only candidate was refused just now, because each try costs etcd a hash."""
        if endpoint not in self._refusals:
            return self._text
        refused, _, pause_end = self._refusals[endpoint]
        text, remedy = refused, "check --user and the password; only a password file is read again without a restart"
        if self._file is not None:
            remedy = f"check --user, and write the current password to {self._file.path}, which is read again"
            try:
                text = self._file.read()
            except ConfigurationInvalid as error:
                remedy += f"; {error}"
        if text != refused or monotonic() >= pause_end:
            return text
        raise Unauthenticated(
            f"etcd at {endpoint} refused the password of user {self._user!r}: authentication failed",
            value=endpoint,
            rule="the user must exist in etcd and have this password, which `etcdctl user passwd` may have changed",
            remedy=remedy,
        )

    def note_refusal(self, endpoint: str, text: str, seconds_for_others: float) -> None:
        """``seconds_for_others``: what etcd needs for the hashes of all clients that may be refused, too."""
        count = self._refusals[endpoint][1] + 1 if endpoint in self._refusals else 1
        maximum = max(_MAX_PAUSE_SECONDS, seconds_for_others)
        pause = backoff_delay(count, random.uniform(0.5, 1), first=_FIRST_PAUSE_SECONDS, maximum=maximum)
        self._refusals[endpoint] = text, count, monotonic() + pause

    def note_success(self, text: str) -> None:
        self._text, self._refusals = text, {}
