"""The methods of `MetaStore` that change custom records. ``etcdmeta help records`` has examples."""

from __future__ import annotations

import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload
from weakref import WeakValueDictionary

from pydantic import BaseModel

from etcdmeta.commands.base import Command
from etcdmeta.consensus.interrupts import LazyModule
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import ConflictPersists, InvalidInput, RecordChanged
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.custom_records import CustomRecord, describe_record
from etcdmeta.model.json_values import format_json, is_same_json
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.unknown_fields import UnknownFields
from etcdmeta.store.listeners import seconds_until
from etcdmeta.store.operations import Outcome
from etcdmeta.store.preparation import before_commit

if TYPE_CHECKING:
    from etcdmeta.commands import catalog as commands
else:
    commands = LazyModule("etcdmeta.commands.catalog")

M = TypeVar("M", bound=BaseModel)

PlainJson = Mapping[str, Any] | Sequence[Any] | str | float
"""A JSON value other than null. To a type checker, ``float`` includes ``int`` and ``bool``."""

_TURNS: WeakValueDictionary[Hashable, threading.Lock] = WeakValueDictionary()


class RecordMethods(ABC):
    """Base class of `MetaStore`."""

    @abstractmethod
    def execute(self, command: Command, *, timeout: float | None = None, fence: Fence | None = None) -> Outcome: ...

    @abstractmethod
    def read_consistent(self, timeout: float | None = None) -> Snapshot: ...

    @abstractmethod
    def _deadline(self, timeout: float | None) -> float: ...

    def set_record(
        self,
        name: str,
        value: Any,
        *,
        database: str = "",
        if_version: int | None = None,
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord:
        """Store a pydantic model or plain JSON under a name, for a database or for the cluster.

        ``if_version``: the record must have this version; with 0, it must not exist. A model that changes a version
        keeps the fields that it does not know. In all other cases, the whole value is replaced.

        Returns the record as this call has written it. Raises `RecordChanged`, `DatabaseNotFound`, `InvalidInput`,
        `TooManyRecords`, and the errors of `execute`.
        """
        deadline = self._deadline(timeout)
        command = commands.SetRecord.of(name, value, database=database, if_version=if_version)
        if command.if_version and isinstance(value, BaseModel):
            with before_commit():
                snapshot = self.read_consistent(timeout)
            what = describe_record(name, database)
            commands.check_version(snapshot.find_record(name, database), command.if_version, what)
            merged = snapshot.record(name, database).merge(value)
            command = commands.SetRecord.of(name, merged, database=database, if_version=if_version)
        return self._commit_record(command, fence, seconds_until(deadline))

    @overload
    def update_record(
        self,
        name: str,
        change: Callable[[M], M],
        *,
        model: type[M],
        default: M | PlainJson | None = None,
        database: str = "",
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord: ...

    @overload
    def update_record(
        self,
        name: str,
        change: Callable[[M], M],
        *,
        model: None = None,
        default: M,
        database: str = "",
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord: ...

    @overload
    def update_record(
        self,
        name: str,
        change: Callable[[Any], PlainJson],
        *,
        model: None = None,
        default: PlainJson | None = None,
        database: str = "",
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord: ...

    def update_record(
        self,
        name: str,
        change: Callable[[Any], Any],
        *,
        model: type[BaseModel] | None = None,
        default: Any = None,
        database: str = "",
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord:
        """Read a custom record, and store what ``change`` returns for its value. Repeats both after a conflict.

        ``change`` gets its own copy of the value, or of ``default`` if the record does not exist. That is an instance
        of ``model``, or of the model of ``default``, or plain JSON without either. What ``change`` leaves alone stays
        as it is stored, also if a model does not know it. If the value stays the same, nothing is committed.

        ``timeout`` holds for each request, and no attempt begins after it. Raises `ConflictPersists` then,
        `RecordNotFound` without a default, `RecordUnreadable`, the errors of `set_record`, and those of ``change``.
        """
        commands.SetRecord(name=name, text="", database=database)  # It refuses arguments of other types.
        if model is None and isinstance(default, BaseModel):
            model = type(default)
        deadline = self._deadline(timeout)

        def attempt() -> CustomRecord | None:
            with before_commit():
                snapshot = self.read_consistent(timeout)
                old = snapshot.record(name, database) if default is None else snapshot.find_record(name, database)
                value = _apply(change, old, model, default)
            command = commands.SetRecord.of(name, value, database=database, if_version=old.version if old else 0)
            if old is not None and is_same_json(old.value, value):
                return old
            try:
                return self._commit_record(command, fence, timeout)
            except RecordChanged:
                return None

        record = attempt() or _repeat_in_turn(attempt, (self, database, name), deadline)
        if record is None:
            raise ConflictPersists(
                f"other writers kept changing the {describe_record(name, database)}",
                value=name,
                rule="this update has changed nothing",
                remedy="try again with a longer timeout, or give each writer a record of its own",
            )
        return record

    def delete_record(
        self,
        name: str,
        *,
        database: str = "",
        if_version: int | None = None,
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> Outcome:
        """Delete a custom record. Raises `RecordNotFound`, `RecordChanged`, `DatabaseNotFound`."""
        command = commands.DeleteRecord(name=name, database=database, if_version=if_version)
        return self.execute(command, timeout=timeout, fence=fence)

    def _commit_record(self, command: commands.SetRecord, fence: Fence | None, timeout: float | None) -> CustomRecord:
        outcome = self.execute(command, timeout=timeout, fence=fence)
        # The cache may have a later change by now. With its version, the caller would overwrite what it has not seen.
        return CustomRecord(
            database_id=outcome.result["database_id"],
            name=command.name,
            text=command.text,
            version=outcome.result["version"],
            mod_revision=outcome.revision,
        )


def _repeat_in_turn(attempt: Callable[[], CustomRecord | None], key: Hashable, deadline: float) -> CustomRecord | None:
    """Repeats an update that has lost, until the deadline.

    Only one writer wins each round, so the threads with one ``key`` take turns. That only saves attempts.
    """
    turn = _TURNS.setdefault(key, threading.Lock())
    if not turn.acquire(timeout=min(seconds_until(deadline), threading.TIMEOUT_MAX)):
        return None
    try:
        conflicts = 0
        while seconds_until(deadline) > 0:
            if (record := attempt()) is not None:
                return record
            conflicts += 1
            time.sleep(backoff_delay(conflicts, random.random(), first=0.002, maximum=0.1))
        return None
    finally:
        turn.release()


def _apply(change: Callable[[Any], Any], old: CustomRecord | None, model: type[BaseModel] | None, default: Any) -> Any:
    """The value to store in place of a record, or as a new one."""
    if not callable(change):
        raise InvalidInput(
            "invalid value for change", rule="it is a function", remedy="to store a given value, use set_record"
        )
    base = old or CustomRecord(database_id=0, name="default", text=format_json(default), version=0)
    if model is not None:
        return _apply_to_model(change, base, model)
    changed = change(base.value)
    if changed is None:
        raise InvalidInput(
            "the function for update_record has returned None",
            rule="it must return the new value, also if it has changed its argument",
            remedy="add a return statement; to store null, use set_record",
        )
    return base.merge(changed) if isinstance(changed, BaseModel) else changed


def _apply_to_model(change: Callable[[Any], Any], base: CustomRecord, model: type[BaseModel]) -> Any:
    parsed = base.parse(model)
    unknown = UnknownFields(base.name, base.value, parsed)
    changed = change(parsed)
    if not isinstance(changed, model):
        raise InvalidInput(
            f"the function for update_record has returned the type {type(changed).__name__}",
            rule=f"it must return an instance of {model.__name__}, so that unknown fields can be kept",
            remedy="return the model, also if the function has changed its argument",
        )
    return unknown.add_to(changed)
