"""``etcdmeta record``: custom records. Values pass through as text, because a parser would round their numbers."""

from __future__ import annotations

import json
import re
from typing import Annotated

import typer

from etcdmeta.cli.display.output import Output
from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.runtime.app import DRY_RUN, YES, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.custom_record import DeleteRecord, SetRecord
from etcdmeta.errors import InvalidInput, RecordUnreadable
from etcdmeta.model.custom_records import (
    MAX_TEXT_BYTES,
    CustomRecord,
    check_record_name,
    check_record_text,
    describe_record,
)
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.quoting import escape_controls, escape_json
from etcdmeta.reading import MAX_SETTINGS_BYTES, as_binary, expand_home, read_text
from etcdmeta.report.custom_records import CustomRecordItem, make_record_item, make_record_listing
from etcdmeta.report.listing import Listing

app = command_group("record")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the record.")]
Database = Annotated[
    str | None, typer.Option("--db", metavar="DB", help="Database of the record. Without it, the cluster's record.")
]

_SET_EPILOG = """\b
To edit a value, save it, and then set it with the version that show printed:
  etcdmeta record show limits --value > limits.json
  etcdmeta record set limits --file limits.json --if-version N

If the record has another version, nothing changes, and the exit code is 4."""


@subcommand(app, "list")
def list_(
    session: CliSession,
    db: Annotated[
        list[str] | None, typer.Option("--db", metavar="DB", help="Only records of this database; repeatable.")
    ] = None,
) -> None:
    """List the custom records of the cluster and of all databases.

    The cluster's own records come first, and have no DATABASE. Formats for scripts, such as JSON, include the values.
    """
    named = [_parse_database(name) for name in db or ()]
    snapshot, info = session.read_snapshot()
    databases = named or ["", *(view.name for view in snapshot.databases())]
    records = (record for database in databases for record in snapshot.records(database))
    session.output.print_listing(make_record_listing(snapshot, records), info)


@subcommand(app, "show")
def show(
    session: CliSession,
    names: Annotated[list[str], typer.Argument(metavar="NAME", help="Names of records.")],
    db: Database = None,
    value: Annotated[
        bool, typer.Option("--value", help="Print only the JSON, whatever -o is. The version goes to stderr.")
    ] = False,
) -> None:
    """Show custom records with their versions and values."""
    database, output = _parse_database(db), session.output
    snapshot, info = session.read_snapshot()
    records = [snapshot.record(name, database) for name in names]
    for record in records:
        _warn_unless_json(session, record)
    listing = make_record_listing(snapshot, records)
    if value:
        for item in listing.items:
            session.note(f"the {describe_record(item.name, database)} has version {item.version}")
            _print_value(output, item.text)
    elif output.is_table:
        gap: list[str] = []
        for item in listing.items:
            output.print_lines(output.fit([*gap, *_format_details(item)]))
            _print_value(output, item.text)
            gap = [""]
    else:
        output.print_listing(listing, info)


@subcommand(app, "set", YES, DRY_RUN, epilog=_SET_EPILOG)
def set_(
    session: CliSession,
    name: Name,
    value: Annotated[str | None, typer.Argument(metavar="JSON", help="The value; - reads stdin.")] = None,
    db: Database = None,
    file: Annotated[
        str | None, typer.Option("--file", metavar="FILE", help="File with the value; - is standard input.")
    ] = None,
    if_version: Annotated[
        int | None, typer.Option(metavar="N", min=0, help="Only if the record has this version; 0: if there is none.")
    ] = None,
) -> None:
    """Create a custom record, or replace its whole value.

    Asks for confirmation before it replaces another value, unless --if-version is given.
    """
    check_record_name(name)
    database = _parse_database(db)
    text = check_record_text(_read_value(session, value, file))
    snapshot, _ = session.read_snapshot()
    question = ""
    if if_version is None and not session.flags.get("yes"):
        old = snapshot.find_record(name, database)
        # The user has not agreed to replace what another program writes from now on.
        if_version = 0 if old is None else old.version
        if old is not None and old.text != text:
            question = f"this replaces the value of {_describe_loss(make_record_item(snapshot, old))}"
    command = SetRecord(name=name, text=text, database=database, if_version=if_version)
    execute(session, command, show=lambda after: _list_written(after, command), question=question)


@subcommand(app, "delete", YES, DRY_RUN, epilog="If the record changes meanwhile, it stays, and the exit code is 4.")
def delete(
    session: CliSession,
    name: Name,
    db: Database = None,
    if_version: Annotated[
        int | None, typer.Option(metavar="N", min=0, help="Only if the record has this version.")
    ] = None,
) -> None:
    """Delete a custom record. Asks for confirmation."""
    database = _parse_database(db)
    snapshot, _ = session.read_snapshot()
    deleted = make_record_listing(snapshot, [snapshot.record(name, database)])
    (item,) = deleted.items
    command = DeleteRecord(name=name, database=database, if_version=item.version if if_version is None else if_version)
    execute(session, command, show=deleted, question=f"this deletes {_describe_loss(item)}")


def _parse_database(name: str | None) -> str:
    """Returns "" for the cluster. An unset variable in a script must not select the cluster's record."""
    if name == "":
        raise InvalidInput(
            "--db is empty", value=name, rule="it names a database", remedy="leave it out for the cluster's records"
        )
    return name or ""


def _read_value(session: CliSession, value: str | None, file: str | None) -> str:
    if value is None and file is not None:
        return _read_file(session, file)
    if value is not None and file is None:
        return _read_file(session, "-") if value == "-" else value
    raise InvalidInput(
        "the value is missing" if value is None else "the value is given twice",
        rule="a custom record holds one JSON value",
        remedy="give either the JSON as an argument, or - for stdin, or --file FILE",
    )


def _read_file(session: CliSession, path: str) -> str:
    """Returns the text without its last line end, which `_print_value` and editors add. "-" is stdin."""
    try:
        if path == "-":
            text = read_text(as_binary(session.stdin), MAX_SETTINGS_BYTES)
        else:
            with expand_home(path).open("rb") as stream:
                text = read_text(stream, MAX_SETTINGS_BYTES)
    except OSError as error:
        source = "standard input" if path == "-" else repr(path)
        raise InvalidInput(
            f"cannot read {source}: {error.strerror}",
            value=path,
            rule=f"a custom record holds at most {MAX_TEXT_BYTES >> 10} KiB of JSON",
            remedy="give a text file with one JSON value",
        ) from None
    return text.removesuffix("\n")


def _list_written(after: Snapshot, command: SetRecord) -> Listing[CustomRecordItem]:
    """Empty if another program has changed the record again. A script would take that version for its own."""
    record = after.find_record(command.name, command.database)
    if record is None or record.text != command.text:
        return make_record_listing(after, [])
    return make_record_listing(after, [record])


def _describe_loss(item: CustomRecordItem) -> str:
    """Leaves out the value, because without a terminal the question becomes an error, which may be logged."""
    record = describe_record(item.name, item.database or "")
    return f"the {record} (version {item.version}, {pluralize(item.size_bytes, 'byte')})"


def _warn_unless_json(session: CliSession, record: CustomRecord) -> None:
    try:
        _ = record.value
    except RecordUnreadable as error:
        session.note(error.message, level="warning")


def _format_details(item: CustomRecordItem) -> list[str]:
    return format_fields(
        [
            ("Name", item.name),
            ("Database", item.database or "none; it belongs to the cluster"),
            ("Version", item.version),
            ("Size", pluralize(item.size_bytes, "byte")),
            ("Value", ""),
        ]
    )


def _print_value(output: Output, text: str) -> None:
    """Prints JSON of the same value, with escapes for what a terminal would act on, or the stream cannot encode."""
    text = escape_json(re.sub(r"\r\n?", "\n", text))
    if not output.utf8:
        text = re.sub(r"[^\x00-\x7f]+", lambda found: json.dumps(found[0]).strip('"'), text)
    output.print_lines([escape_controls(text, keep="\n\t")])
