"""``etcdmeta export``: writes the metadata to a file, in InfluxDB's format or as a JSON document."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Literal

import typer

from etcdmeta.backup.create import create_output_file, read_metadata
from etcdmeta.backup.document import write_document
from etcdmeta.cache.metadata import list_custom_records, select_databases
from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.cli.runtime.app import DRY_RUN, YES, single_command, subcommand
from etcdmeta.cli.runtime.exit_codes import REFUSED
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.cli.runtime.standard_streams import check_stdout, write_stdout
from etcdmeta.errors import InvalidInput, Refused
from etcdmeta.influxdb import Dialect, Loss, export_data
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Column, Listing, SnapshotInfo
from etcdmeta.report.text import format_size


class ExportItem(Item, kind="ExportList", plural="exports"):
    """An exported file.

    ``file`` is null for standard output. ``written`` is false for a dry run. ``counts``: number of exported objects by
    kind. ``losses``: what the version of InfluxDB cannot store.
    """

    file: str | None
    format: str
    dialect: str | None
    written: bool
    bytes: int
    sha256: str
    counts: Mapping[str, int]
    losses: list[LossItem]


class LossItem(Item):
    """``count`` objects of one kind that are left out. ``first``: where the first of them is."""

    what: str
    count: int
    first: str


app = single_command()

ExportFormat = Literal["influxdb", "json"]
_COUNT_NAMES = {
    "nodes": ("node",),
    "databases": ("database",),
    "policies": ("policy", "policies"),
    "shardGroups": ("shard group",),
    "users": ("user",),
    "customRecords": ("custom record",),
}


@subcommand(
    app,
    "export",
    YES,
    DRY_RUN,
    epilog="""
The format influxdb is the meta.db of InfluxDB 1.x, or the state.bin in a raft snapshot of older versions. If it cannot
store everything, the missing parts are listed and the export is refused (exit code 4) without --lossy.

The format json is for other programs and for `etcdmeta import`. It has no plans and no history; `etcdmeta backup` saves
those, too.

Only you can read the file, because it contains password hashes. The same metadata always gives the same bytes.""",
)
def export(
    session: CliSession,
    file: Annotated[str, typer.Argument(metavar="FILE", help="File to write; - is standard output.")],
    format_: Annotated[ExportFormat, typer.Option("--format", help="Format of the file.")] = "json",
    dialect: Annotated[
        Dialect | None, typer.Option(help="Version of InfluxDB that will read the file; needed for influxdb.")
    ] = None,
    lossy: Annotated[
        bool, typer.Option("--lossy", help="Leave out what this version of InfluxDB cannot store.")
    ] = False,
    all_owners: Annotated[
        bool,
        typer.Option("--all-owners", help="Include owners that have no complete copy. InfluxDB would read from them."),
    ] = False,
    db: Annotated[
        list[str] | None, typer.Option("--db", metavar="NAME", help="Export only this database; repeatable.")
    ] = None,
) -> None:
    """Write the metadata to a file, for InfluxDB or as JSON."""
    if (format_ == "influxdb") != (dialect is not None):
        missing = "--dialect 0.9.4|0.9.6|0.10|1.x" if dialect is None else "--format influxdb"
        raise InvalidInput("--format influxdb and --dialect must be used together", remedy=f"add {missing}")
    if format_ == "json" and (lossy or all_owners):
        raise InvalidInput("--lossy and --all-owners are only for --format influxdb", rule="json has all owners")
    if file == "-" and not session.dry_run:
        check_stdout(session.output, is_binary=format_ == "influxdb")
    overwrite = file != "-" and Path(file).exists()
    if overwrite:
        confirm(session, f"this overwrites {file}")
    with session.show_progress("reading"):
        metadata = read_metadata(session.store(), session.remaining_seconds())
    if db:
        metadata = select_databases(metadata, {name: name for name in db})
    _, info = session.read_snapshot()
    losses: Sequence[Loss] = ()
    with session.show_progress("exporting"):
        if dialect is None:
            content = write_document(metadata)
        else:
            data, losses = export_data(metadata, dialect, all_owners=all_owners)
            content = data.SerializeToString()
    if losses:
        _print_losses(session, losses)
        if not (lossy or session.dry_run):
            counts = ", ".join(f"{loss.number} × {loss.kind}" for loss in losses)
            raise Refused(
                f"InfluxDB {dialect} cannot store everything: {counts}",
                value=tuple(loss.kind for loss in losses),
                rule="metadata is only left out with --lossy",
                remedy="choose another --dialect or --format json, or add --lossy",
            )
    if file == "-" and not session.dry_run:
        write_stdout(session.output, content)
    elif not session.dry_run:
        with create_output_file(Path(file), overwrite=overwrite) as target:
            target.write(content)
    item = ExportItem(
        file=None if file == "-" else file,
        format=format_,
        dialect=None if dialect is None else dialect.value,
        written=not session.dry_run,
        bytes=len(content),
        sha256=hashlib.sha256(content).hexdigest(),
        counts=_count_records(metadata.snapshot, format_),
        losses=[LossItem(what=loss.kind, count=loss.number, first=loss.first_location) for loss in losses],
    )
    _print_result(session, item, info)
    if session.dry_run and losses and not lossy:
        session.note("this export would be refused without --lossy", level="warning")
        raise typer.Exit(REFUSED)


def _count_records(snapshot: Snapshot, format_: ExportFormat) -> dict[str, int]:
    policies = [policy for view in snapshot.databases() for policy in view.policies()]
    return {
        "nodes": len(snapshot.nodes()),
        "databases": len(snapshot.databases()),
        "policies": len(policies),
        "shardGroups": sum(policy.group_count(include_deleted=True) for policy in policies),
        "users": len(snapshot.users()),
        "customRecords": len(list_custom_records(snapshot)) if format_ == "json" else 0,
    }


def _print_losses(session: CliSession, losses: Sequence[Loss]) -> None:
    if session.quiet:
        return
    session.stderr.write("InfluxDB cannot store:\n")
    columns: tuple[Column[Loss], ...] = (
        Column("COUNT", lambda loss: str(loss.number), right=True),
        Column("WHAT", lambda loss: loss.kind),
        Column("FIRST", lambda loss: loss.first_location),
    )
    session.stderr.writelines(line + "\n" for line in render_table(columns, losses, RenderOptions()))


def _print_result(session: CliSession, item: ExportItem, info: SnapshotInfo) -> None:
    shown = {kind: count for kind, count in item.counts.items() if count or kind != "customRecords"}
    counts = ", ".join(pluralize(count, *_COUNT_NAMES[kind]) for kind, count in shown.items())
    content = f"generation {info.generation}: {counts}; {format_size(item.bytes)}, SHA-256 {item.sha256}"
    message = f"exported {content}" if item.written else f"would export {content}"
    if item.file is None and session.output.is_table:
        session.note(message)  # stdout has the export itself
    else:
        listing = Listing(ExportItem, [item], name=lambda item: item.file or "-")
        session.output.print_result(f"{message}, to {item.file}" if item.written else message, listing, info)
