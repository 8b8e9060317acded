"""The methods of `MetaStore` that change custom records. ``etcdmeta help records`` has examples."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload

from pydantic import BaseModel

from etcdmeta.commands.base import Command
from etcdmeta.consensus.interrupts import LazyModule
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import InvalidInput, RecordChanged
from etcdmeta.model.custom_records import CustomRecord, parse_without_loss
from etcdmeta.model.json_values import format_json, is_same_json
from etcdmeta.model.round_trip import is_unchanged, to_plain_json
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.operations import Outcome
from etcdmeta.store.preparation import before_commit
from etcdmeta.store.record_retries import repeat_in_turn

if TYPE_CHECKING:
    from etcdmeta.commands import catalog as commands
else:
    commands = LazyModule("etcdmeta.commands.catalog")

M = TypeVar("M", bound=BaseModel)

PlainJson = Mapping[str, Any] | Sequence[Any] | str | float
"""A JSON value other than null. To a type checker, ``float`` includes ``int`` and ``bool``."""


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

        ``if_version``: the record must have this version; with 0, it must not exist. Plain JSON replaces
        whatever is stored. A model does so only if it passes the check of `CustomRecord.merge`.

        Returns the record as this call has written it. Raises `RecordChanged`, `RecordUnreadable`, `DatabaseNotFound`,
        `InvalidInput`, `TooManyRecords`, and the errors of `execute`.
        """
        command = commands.SetRecord.of(name, value, database=database, if_version=if_version)
        return self._commit_record(command, fence, timeout)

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
        of ``model``, or of the model of ``default``, or plain JSON without either. If the value stays the same,
        nothing is committed. Otherwise a model must pass the check of `CustomRecord.merge`.

        ``timeout`` holds for each request, and no attempt begins after it. Raises `ConflictPersists` then,
        `RecordNotFound` without a default, the errors of `set_record`, and those of ``change``.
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
            if old is not None and isinstance(value, BaseModel):
                if is_unchanged(old.value, old.parse(type(value)), value):
                    return old
                if model not in (None, type(value)):  # A subclass has only what the function was given.
                    parse_without_loss(old, model)
                value = old.merge(value)
            command = commands.SetRecord.of(name, value, database=database, if_version=old.version if old else 0)
            if old is not None and is_same_json(old.value, value):
                return old
            try:
                return self._commit_record(command, fence, timeout)
            except RecordChanged:
                return None

        return repeat_in_turn(attempt, self, name, database, deadline)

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


def _apply(change: Callable[[Any], Any], old: CustomRecord | None, model: type[BaseModel] | None, default: Any) -> Any:
    """The value to store in place of a record, or as a new one."""
    if not callable(change):
        raise InvalidInput(
            "invalid value for change", rule="it is a function", remedy="to store a given value, use set_record"
        )
    base = old or CustomRecord(database_id=0, name="default", text=format_json(to_plain_json(default)), version=0)
    changed = change(base.value if model is None else base.parse(model))
    if model is not None and not isinstance(changed, model):
        raise InvalidInput(
            f"the function for update_record has returned the type {type(changed).__name__}",
            rule=f"it must return an instance of {model.__name__}",
            remedy="return the model, also if the function has changed its argument; for plain JSON, pass no model",
        )
    if changed is None:
        raise InvalidInput(
            "the function for update_record has returned None",
            rule="it must return the new value, also if it has changed its argument",
            remedy="add a return statement; to store null, use set_record",
        )
    return changed
