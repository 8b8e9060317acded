"""Repeats a change of custom records that has lost against another writer."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Hashable
from typing import TypeVar
from weakref import WeakValueDictionary

from etcdmeta.errors import ConflictPersists
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.custom_records import describe_record
from etcdmeta.store.listeners import seconds_until

T = TypeVar("T")

_TURNS: WeakValueDictionary[Hashable, threading.Lock] = WeakValueDictionary()


def repeat_in_turn(attempt: Callable[[], T | None], store: Hashable, name: str, database: str, deadline: float) -> T:
    """Calls ``attempt`` until it has a result. Raises `ConflictPersists` after the deadline.

    Only one writer of a record wins each round, so the threads of a store take turns. That only saves attempts.
    """
    if (result := attempt()) is not None:
        return result
    turn = _TURNS.setdefault((store, database, name), threading.Lock())
    if turn.acquire(timeout=min(seconds_until(deadline), threading.TIMEOUT_MAX)):
        try:
            conflicts = 0
            while seconds_until(deadline) > 0:
                if (result := attempt()) is not None:
                    return result
                conflicts += 1
                time.sleep(backoff_delay(conflicts, random.random(), first=0.002, maximum=0.1))
        finally:
            turn.release()
    raise ConflictPersists(
        f"other writers kept changing the {describe_record(name, database)}",
        value=name,
        rule="this update has changed nothing",
        remedy="try again with a longer timeout, or give each writer a record of its own",
    )
