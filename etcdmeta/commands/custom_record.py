"""Commands for custom records. To change several records together, pass their commands to ``execute_all``."""

from __future__ import annotations

from typing import Any, ClassVar, Self

from pydantic import BaseModel, Field

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder
from etcdmeta.errors import RecordChanged
from etcdmeta.model.custom_records import (
    CLUSTER_SCOPE,
    CustomRecord,
    ModelWriter,
    check_record_name,
    check_record_text,
    check_room,
    count_change,
    describe_record,
)
from etcdmeta.model.durations import MICROSECOND
from etcdmeta.model.entities import Id
from etcdmeta.model.json_values import format_json
from etcdmeta.model.round_trip import to_plain_json
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record


class SetRecord(Command):
    """Creates a custom record, or replaces its value with the JSON in ``text``.

    ``database`` is empty for a record of the cluster. ``if_version``: the record must have this version; with 0, it
    must not exist. An equal value is written, too, because only a transaction checks the condition and the fence.

    Compares: ``mod(db/D/custom/E)``, ``create(db/D/info)``. The other records are not compared, so commands that run at
    the same time can together exceed the cluster's limits.
    Writes: ``db/D/custom/E``.
    Result: ``database_id``, ``name``, ``version``.
    Errors: `DatabaseNotFound`, `RecordChanged`, `InvalidName`, `InvalidInput`, `RecordTooLarge`, `TooManyRecords`,
    `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "set record"

    name: str
    text: str = Field(repr=False)
    database: str = ""
    if_version: Id | None = None
    _writer: ModelWriter | None = None
    """Set if ``text`` is from a model. Agents do not get it, see `etcdmeta.store.delegated_records`."""

    @classmethod
    def of(cls, name: str, value: Any, *, database: str = "", if_version: int | None = None) -> Self:
        """The command for plain JSON, or for a pydantic model, which must pass the check of `CustomRecord.merge`.

        Through agents, a model needs ``if_version`` if the call has an operation id, or changes the record twice.
        """
        text = check_record_text(format_json(to_plain_json(value)))
        command = cls(name=name, text=text, database=database, if_version=if_version)
        if isinstance(value, BaseModel):
            command._writer = ModelWriter.of(value)
        return command

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_record_name(self.name)
        check_record_text(self.text)
        snapshot, what = context.snapshot, describe_record(self.name, self.database)
        old = snapshot.find_record(self.name, self.database)
        check_version(old, self.if_version, what)
        if old is not None and self._writer is not None:
            self._writer.check(old, is_version_required=self.if_version is not None)

        builder, database_id = TransactionBuilder(), CLUSTER_SCOPE
        if self.database:
            database = snapshot.database(self.database)
            database_id = database.id
            builder.require_create_revision(keys.database_info(database.id), database.create_revision)
        base = old or CustomRecord(database_id=database_id, name=self.name, text="", version=0)
        # A count, or a revision of etcd, could come again after a deletion or a restore, and meet an old condition.
        version = max(base.version + 1, context.now // MICROSECOND)
        stored = encode_record(base.model_copy(update={"text": self.text, "version": version}))
        usage = snapshot.tables.custom_usage
        check_room(usage, count_change(usage, None if old is None else old.stored, stored))

        key = keys.custom(database_id, self.name)
        builder.require_mod_revision(key, base.mod_revision).put(key, stored)
        verb = "created" if old is None else "changed"
        return builder.build(f"{verb} {what}", {"database_id": database_id, "name": self.name, "version": version})


class DeleteRecord(Command):
    """Deletes a custom record. For the fields, see `SetRecord`.

    Compares: ``mod(db/D/custom/E)``.
    Writes: deletes ``db/D/custom/E``.
    Result: ``database_id``, ``name``, and the ``version`` that the record had.
    Errors: `DatabaseNotFound`, `RecordNotFound`, `RecordChanged`, `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "delete record"

    name: str
    database: str = ""
    if_version: Id | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        what = describe_record(self.name, self.database)
        check_version(context.snapshot.find_record(self.name, self.database), self.if_version, what)
        record = context.snapshot.record(self.name, self.database)
        key = keys.custom(record.database_id, self.name)
        builder = TransactionBuilder().require_mod_revision(key, record.mod_revision).delete(key)
        result = {"database_id": record.database_id, "name": self.name, "version": record.version}
        return builder.build(f"deleted {what}", result)


def find_writer(command: SetRecord) -> ModelWriter | None:
    """None if the command was not made from a model."""
    return command._writer  # noqa: SLF001 - a method would be a part of the public class


def check_version(record: CustomRecord | None, required: int | None, what: str) -> None:
    """Raises `RecordChanged` unless the record has the required version. 0 is that of a missing one."""
    if required is None:
        return
    version = 0 if record is None else record.version
    if version == required:
        return
    raise RecordChanged(
        f"the {what} does not exist" if record is None else f"the {what} has version {version}",
        value=version,
        rule=f"the change requires version {required}" if required else "the change requires that it does not exist",
        remedy="read it again, and decide anew",
    )
