"""Replaces custom records by models, for a store that commits through agents.

An agent gets only the JSON, so it cannot check what a model would lose. The store checks a version of the record, and
lets the command require that version.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from etcdmeta.commands.base import Command
from etcdmeta.consensus.interrupts import LazyModule
from etcdmeta.errors import DatabaseNotFound, InvalidInput, OutcomeUnknown, RecordChanged, Unavailable
from etcdmeta.model.custom_records import describe_record
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.listeners import seconds_until
from etcdmeta.store.operations import Outcome
from etcdmeta.store.preparation import before_commit
from etcdmeta.store.record_retries import repeat_in_turn

if TYPE_CHECKING:
    from etcdmeta.commands import catalog
    from etcdmeta.store.record_methods import RecordMethods
else:
    catalog = LazyModule("etcdmeta.commands.catalog")


def needs_check(command: Command) -> bool:
    """Whether a model could replace a stored value."""
    return isinstance(command, catalog.SetRecord) and bool(catalog.find_writer(command)) and command.if_version != 0


def submit_checked(
    store: RecordMethods,
    commands: Sequence[Command],
    submit: Callable[[Sequence[Command], float], tuple[Outcome, ...]],
    operation_id: str | None,
    deadline: float,
) -> tuple[Outcome, ...]:
    """Checks the commands, and passes them to ``submit`` with a timeout. One of them `needs_check`."""
    changes = [command for command in commands if isinstance(command, catalog.SetRecord | catalog.DeleteRecord)]
    _require_known_versions(changes, operation_id)
    has_own_condition = any(change.if_version is not None for change in changes)
    refused = list(commands)

    def attempt() -> tuple[Outcome, ...] | None:
        nonlocal refused
        snapshot = _read(store, operation_id, deadline)
        checked = [_check(command, snapshot) for command in commands]
        try:
            return submit(checked, seconds_until(deadline))
        except RecordChanged:
            if has_own_condition and checked == refused:  # The versions that were added are not the reason.
                raise
            refused = checked
            return None

    first = next(filter(needs_check, changes))
    return repeat_in_turn(attempt, store, first.name, first.database, deadline)


def _require_known_versions(
    changes: Sequence[catalog.SetRecord | catalog.DeleteRecord], operation_id: str | None
) -> None:
    """A replay must be the very same command, and the version that an earlier command gives is not known yet."""
    records = [(change.name, change.database) for change in changes]
    for place, change in enumerate(changes):
        if needs_check(change) and change.if_version is None and (operation_id or records[place] in records[:place]):
            raise InvalidInput(
                f"the model for the {describe_record(change.name, change.database)} cannot be checked through agents",
                value=change.name,
                rule="with an operation id, or after another command for the same record, a model needs if_version",
                remedy="pass if_version, which is 0 for a new record; or replace the value on purpose, with plain JSON",
            )


def _read(store: RecordMethods, operation_id: str | None, deadline: float) -> Snapshot:
    try:
        with before_commit():
            return store.read_consistent(seconds_until(deadline))
    except Unavailable as error:
        if operation_id is None:
            raise
        raise OutcomeUnknown(
            f"it is not known whether an earlier call has committed operation {operation_id}: {error.message}",
            operation_id=operation_id,
            value=operation_id,
            rule="this call has changed nothing",
            remedy="repeat it with the same operation id",
        ) from error


def _check(command: Command, snapshot: Snapshot) -> Command:
    """The command with the version that has passed the check. Raises `RecordUnreadable`."""
    if not isinstance(command, catalog.SetRecord) or (writer := catalog.find_writer(command)) is None:
        return command
    try:
        old = snapshot.find_record(command.name, command.database)
    except DatabaseNotFound:  # An earlier command can create it.
        old = None
    # With another version, the agent refuses the command, or answers a replay from the ledger.
    if old is not None and command.if_version in (None, old.version):
        writer.check(old, is_version_required=command.if_version is not None)
    if command.if_version is not None:
        return command
    return command.model_copy(update={"if_version": 0 if old is None else old.version})
