"""``etcdmeta backup``: writes the metadata of a cluster to one file, or checks such a file."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Annotated

import typer

from etcdmeta.backup.create import make_backup, write_backup
from etcdmeta.backup.file import Backup, parse_backup, read_backup_file
from etcdmeta.cli.runtime.app import YES, single_command, subcommand
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.cli.runtime.standard_streams import check_stdout, refuse_terminal, write_stdout
from etcdmeta.model.names import pluralize
from etcdmeta.model.times import format_time
from etcdmeta.reading import as_binary
from etcdmeta.report.items import Id, Item, Time
from etcdmeta.report.listing import Listing
from etcdmeta.report.text import format_size


class BackupItem(Item, kind="BackupList", plural="backups"):
    """A backup file.

    ``generation`` and ``revision`` are those of the cluster when the backup was taken. ``counts``: number of records by
    kind. ``unreadable``: keys whose values could not be decoded; the backup contains them unchanged.
    """

    file: str
    bytes: int
    sha256: str
    cluster: str
    cluster_id: Id
    epoch: Id
    generation: int
    revision: int
    created_at: Time
    made_by: str
    records: int
    counts: Mapping[str, int]
    unreadable: list[str]


app = single_command()


@subcommand(
    app,
    "backup",
    YES,
    epilog="The backup contains all records at one revision, including password hashes, id counters and the history. "
    "It does not contain temporary data: which nodes are live, elections, and the progress of copies. The file is "
    "read back and checked before it gets its name, and only you can read it.",
)
def backup(
    session: CliSession,
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="Backup file; - is standard output, or input with --verify.")
    ],
    verify: Annotated[
        bool, typer.Option("--verify", help="Check an existing backup file instead of writing one.")
    ] = False,
) -> None:
    """Back up the metadata of the cluster to one file. `etcdmeta restore` restores it."""
    if verify:
        _print_backup(session, "complete and undamaged:", file, read_backup(session, file))
        return
    if file == "-":
        check_stdout(session.output, is_binary=True)
        store = session.store()
        with session.show_progress("backing up"):
            content = make_backup(store, now=time.time_ns(), timeout=session.remaining_seconds())
            checked = parse_backup(content)
        write_stdout(session.output, content)
        _print_backup(session, "backed up", None, checked)
        return
    overwrite = Path(file).exists()
    if overwrite:
        confirm(session, f"this overwrites {file}")
    store = session.store()
    with session.show_progress("backing up"):
        timeout = session.remaining_seconds()
        written = write_backup(store, Path(file), now=time.time_ns(), overwrite=overwrite, timeout=timeout)
    _print_backup(session, "backed up", file, written)


def read_backup(session: CliSession, file: str) -> Backup:
    """Read and check a backup file. Raises `InvalidInput` if it cannot be opened, or is damaged."""
    with session.show_progress(f"reading {file}"):
        return read_backup_file(Path(file), find_stream(session, file))


def find_stream(session: CliSession, file: str) -> IO[bytes] | None:
    """Standard input if the backup comes from there. Raises `InvalidInput` if that is a terminal."""
    if file != "-":
        return None
    refuse_terminal(session.stdin, "standard input")
    return as_binary(session.stdin)


def _print_backup(session: CliSession, result: str, file: str | None, backup: Backup) -> None:
    """``result``: the first words of the message. ``file``: None if stdout has the backup itself."""
    keys = [key.decode("ascii", "backslashreplace") for key in backup.unreadable]
    if keys:
        count = pluralize(len(keys), "record")
        session.note(f"{count} could not be decoded; the backup contains them unchanged: {keys[0]} …", level="warning")
    item = BackupItem.of(
        backup.header,
        file=file or "-",
        bytes=backup.size,
        sha256=backup.end.sha256.hex(),
        records=backup.end.records,
        counts=dict(sorted(backup.end.counts.items())),
        unreadable=keys,
    )
    message = (
        f"{result} generation {item.generation} of cluster {item.cluster_id} ({item.cluster}): "
        f"{pluralize(item.records, 'record')}, {format_size(item.bytes)}, taken {format_time(item.created_at)}, "
        f"SHA-256 {item.sha256}"
    )
    if file is None:
        session.note(message)
    else:
        session.output.print_result(message, Listing(BackupItem, [item], name=lambda item: item.file))
