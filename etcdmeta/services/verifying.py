"""Verifies the shards of a node, in the background and on request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.services.file_inventory import NodeFiles
from etcdmeta.services.sharing import Sharing
from etcdmeta.store.operations import Clock

DEFAULT_VERIFY_EVERY_SECONDS = 7 * 24 * 3600.0


def check_period(seconds: float | None) -> None:
    """Raises `ConfigurationInvalid` unless this is a valid ``verify_every``."""
    if seconds is not None and not seconds > 0:
        raise ConfigurationInvalid(
            f"invalid period of verification: {seconds} s",
            value=seconds,
            rule="it is greater than 0",
            remedy="leave it out to verify all shards within a week",
        )


class Verifying:
    """The part of `Copying` that shares the node's shards with their other owners."""

    def __init__(
        self, files: NodeFiles, sharing: Sharing, period: float | None, clock: Clock, monotonic: Callable[[], float]
    ) -> None:
        self._files = files
        self._sharing = sharing
        self._period = period
        self._clock = clock
        self._monotonic = monotonic

    async def run(self) -> None:
        """Runs until it is cancelled. Raises `StoreClosed`."""
        await asyncio.Event().wait()
