"""Records in etcd what the agent knows about a restore: see `etcdmeta.commands.restore`."""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress

from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.agent")


async def report_restores(store: MetaStore) -> None:
    """Runs until it is cancelled. Looks for something to report whenever the cluster record or the history changes."""
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    last: object = None

    def on_publication(publication: Publication) -> None:  # runs in the store's thread
        nonlocal last
        current = publication.snapshot.tables.cluster, publication.snapshot.restores
        if current != last:
            last = current
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(changed.set)

    unsubscribe = store.internal.tap(on_publication)
    try:
        while await changed.wait():
            changed.clear()
            await _report(store)
    finally:
        unsubscribe()


async def _report(store: MetaStore) -> None:
    failures, last_reason = 0, ""
    while True:
        try:
            command = await run_in_thread(store.internal.restore_report)
            outcome = None if command is None else await run_in_thread(store.execute, command)
        except EtcdMetaError as error:
            if error.reason != last_reason:
                log.warning("cannot record the restore in etcd yet: %s", error.message)
            failures, last_reason = failures + 1, error.reason
            await asyncio.sleep(backoff_delay(failures, random.random(), first=0.05, maximum=2.0))
        else:
            if outcome is not None and outcome.changed:
                log.warning("%s", outcome.summary)
            return
