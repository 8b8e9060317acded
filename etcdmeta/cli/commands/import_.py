"""``etcdmeta import``: imports metadata from InfluxDB or from files of etcdmeta."""

from __future__ import annotations

import sys
import time
from dataclasses import asdict, dataclass
from typing import Annotated

import typer

from etcdmeta.backup.expired import find_expired
from etcdmeta.backup.import_items import (
    IdRunItem,
    make_id_run_listing,
    make_import_item,
    make_import_listing,
    make_oddity_items,
    make_preview_item,
)
from etcdmeta.backup.import_source import ImportSource, read_source
from etcdmeta.cache.metadata import iterate_groups, replace_records
from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.display.text import escape_unprintable, fit_to_terminal
from etcdmeta.cli.runtime.app import DRY_RUN, YES, Reason, single_command, subcommand
from etcdmeta.cli.runtime.exit_codes import REFUSED
from etcdmeta.cli.runtime.keep_expired import KeepExpired
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.commands.imported_records import find_published_records
from etcdmeta.commands.imports import PRESERVED_ID_KINDS, count_loaded, count_published
from etcdmeta.errors import ImportConflict, InvalidInput
from etcdmeta.influxdb.rules import ProblemList, Rule
from etcdmeta.model.entities import Import
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.parse import parse_id
from etcdmeta.store.importer import (
    NO_OWNER,
    ImportPreview,
    ImportRequest,
    abort_import,
    compute_digests,
    preview_import,
    read_id_map,
    run_import,
)

app = single_command()

SERVER_TIMEOUT_SECONDS = 30.0
MAX_ID_RUNS_SHOWN = 20
"""Lines of the id map that are printed after an import; ``--map`` prints all."""


@dataclass(frozen=True)
class ImportOptions:
    """The options that affect what is written. An interrupted import is continued only with the same ones."""

    strict: Annotated[
        bool, typer.Option("--strict", help="Refuse a source with any problem, even if it could be repaired.")
    ] = False
    owner: Annotated[
        str | None, typer.Option(metavar="NODE", help="Node to assign as owner of shards that have none in the source.")
    ] = None
    nodes: Annotated[
        list[str] | None,
        typer.Option(
            "--nodes", metavar="OLD=NEW", help="Use the existing node NEW for the source's node OLD; repeatable."
        ),
    ] = None
    db: Annotated[
        list[str] | None,
        typer.Option("--db", metavar="NAME", help="Import only this database, without users; repeatable."),
    ] = None
    as_: Annotated[
        str | None, typer.Option("--as", metavar="NEW", help="New name of the database; needs exactly one --db.")
    ] = None
    keep_expired: KeepExpired = False


@subcommand(
    app,
    "import",
    YES,
    DRY_RUN,
    epilog="""
\b
SOURCE can be:
  influxdb://HOST:8088   a running InfluxDB 1.x
  backup of InfluxDB     its directory, .manifest, .meta or meta.NN file
  InfluxDB 1.x           meta.db
  InfluxDB 0.9, 0.10     state.bin, a raft snapshot directory, a fetch response
  etcdmeta               a backup or a JSON export

An import takes several transactions, and a large one becomes visible part by part. If it is interrupted, run the same
command again to finish it, or use --abort to remove what it has written.

Exit code: 0 imported, 2 SOURCE cannot be read, 4 SOURCE has problems that cannot be repaired, or it conflicts with
existing metadata.""",
)
def import_(
    session: CliSession,
    source: Annotated[
        str | None,
        typer.Argument(metavar="SOURCE", help="File, directory, - for standard input, or influxdb://HOST:PORT."),
    ] = None,
    *,
    options: ImportOptions,
    all_: Annotated[bool, typer.Option("--all", help="List every problem, not only the first of each kind.")] = False,
    list_: Annotated[bool, typer.Option("--list", help="List earlier imports.")] = False,
    map_: Annotated[
        str | None, typer.Option("--map", metavar="ID", help="Show the old and new ids of an earlier import.")
    ] = None,
    abort: Annotated[bool, typer.Option("--abort", help="Remove what the unfinished import has written.")] = False,
    reason: Reason = "",
) -> None:
    """Import metadata from InfluxDB, an export or a backup.

    If the source has problems, they are listed with what will be done about each, and you are asked before anything is
    written. Ids are kept if the cluster is empty. Otherwise new ones are assigned, and --map shows them.
    """
    if sum((source is not None, list_, map_ is not None, abort)) != 1:
        raise InvalidInput("give exactly one of SOURCE, --list, --map ID and --abort")
    if abort:
        _abort(session, reason)
    elif source is None:
        _print_past_imports(session, map_)
    else:
        _import(session, source, options, every_problem=all_)


def _import(session: CliSession, name: str, options: ImportOptions, *, every_problem: bool) -> None:
    if options.as_ is not None and len(options.db or ()) != 1:
        raise InvalidInput("--as needs exactly one --db", value=options.as_)
    with session.show_progress(f"reading {name}"):
        stdin = getattr(session.stdin, "buffer", sys.stdin.buffer)
        timeout = session.remaining_seconds(SERVER_TIMEOUT_SECONDS)
        source = read_source(name, stdin, now=time.time_ns(), timeout=timeout)
        if options.db:
            source.select_databases({name: options.as_ or name for name in options.db})
    expired, unlimited_policies = find_expired(source.metadata.snapshot, keep=options.keep_expired)
    source.metadata = replace_records(source.metadata, unlimited_policies)
    store = session.store()
    nodes = _parse_node_map(session, store.snapshot(), source, options)
    digest, *earlier = compute_digests(source.digest, **asdict(options))
    order = tuple(dict.fromkeys(options.as_ or name for name in options.db or ()))
    request = ImportRequest(f"{source.name} ({source.kind})", digest, source.metadata, nodes, tuple(earlier), order)
    with session.show_progress("preparing"):
        preview = preview_import(store, request, timeout=session.remaining_seconds())
    if expired and not preview.is_begun:
        session.note(expired, level="warning")
    # The preview is the result of a dry run.
    if session.output.is_table and (session.dry_run or not session.quiet):
        stream = session.stdout if session.dry_run else session.stderr
        text = format_preview(preview, source) + format_problems(source.problems, every=every_problem)
        stream.write(fit_to_terminal(text, stream))
    if session.dry_run:
        _finish_dry_run(session, preview, source, strict=options.strict)
        return
    _check_problems(source, strict=options.strict)
    preview.check_no_conflicts()
    if preview.is_done:
        session.output.print_message(f"import {preview.record.id} has already imported all of this; nothing changed")
        if session.output.is_table:
            return
    count = pluralize(len(source.problems), "problem")
    reasons = [f"this imports a source with {count}, treated as listed"] if source.problems else []
    reasons += [expired] if expired else []
    if reasons and not preview.is_begun:
        confirm(session, "; ".join(reasons))
    with session.show_progress("importing") as progress:
        try:
            record = run_import(store, request, timeout=session.remaining_seconds(), report=progress.update)
        except KeyboardInterrupt:
            if (active := store.snapshot().active_import()) is not None:
                visible = "a part of it is visible" if active.shown else "nothing of it is visible yet"
                session.note(
                    f"the import is not finished, and {visible}: run the same command again to "
                    "finish it, or `etcdmeta import --abort` to remove what it has written"
                )
            raise
    _print_result(session, record, source)


def _check_problems(source: ImportSource, *, strict: bool) -> None:
    """Raise `ImportConflict` if there are problems that prevent the import; with ``strict`` any problem does."""
    refused = [problem for problem in source.problems if strict or problem.rule.treatment == "refused"]
    if not refused:
        return
    listed = "; ".join(f"{problem.path}: {problem.description} ({problem.rule})" for problem in refused[:5])
    more = f"; and {len(refused) - 5} more" if len(refused) > 5 else ""
    is_refused_by_rule = refused[0].rule.treatment == "refused"
    raise ImportConflict(
        f"{source.kind} cannot be imported because of its problems: {listed}{more}",
        value=tuple(problem.path for problem in refused),
        rule=refused[0].rule.resolution if is_refused_by_rule else "--strict refuses a source with any problem",
        remedy="--dry-run lists all problems" + ("; without --strict they are repaired" * strict),
    )


def _parse_node_map(
    session: CliSession, snapshot: Snapshot, source: ImportSource, options: ImportOptions
) -> dict[int, int]:
    """Return node id in the source → id of an existing node, from ``--nodes`` and ``--owner``.

    Raises `InvalidInput`, `NodeNotFound`.
    """
    node_map = {}
    for text in options.nodes or ():
        old, equals, new = text.rpartition("=")
        if not equals or not old or not new:
            raise InvalidInput(
                f"invalid value for --nodes: {text!r}",
                value=text,
                rule="OLD=NEW: a node of the source, an existing node",
            )
        found = source.metadata.snapshot.node_by_host(old)
        old_id = found.id if found else parse_id(old.removeprefix("n"), "node")
        node_map[old_id] = snapshot.node(new).id
    if options.owner is not None:
        owner = snapshot.node(options.owner)
        if all(shard.owners for group in iterate_groups(source.metadata.snapshot) for shard in group.shards):
            session.note(f"--owner {options.owner} has no effect: every shard has an owner", level="warning")
        else:
            node_map[NO_OWNER] = owner.id
            source.problems = ProblemList(p for p in source.problems if p.rule is not Rule.SHARD_WITHOUT_OWNERS)
    return node_map


def _finish_dry_run(session: CliSession, preview: ImportPreview, source: ImportSource, *, strict: bool) -> None:
    if not session.output.is_table:
        session.output.print_listing(make_import_listing([make_preview_item(preview, source)]))
    session.note("dry run: nothing was written")
    is_refused = bool(preview.conflicts) or source.problems.has_refused
    if is_refused or (strict and source.problems):
        cause = "" if is_refused else ", because --strict refuses a source with any problem"
        session.note(f"this import would be refused{cause}", level="warning")
        raise typer.Exit(REFUSED)


def _print_result(session: CliSession, record: Import, source: ImportSource) -> None:
    snapshot, info = session.read_snapshot()
    output = session.output
    id_runs = _read_id_runs(session, record)
    if not output.is_table:
        more = {"source_kind": source.kind, "oddities": make_oddity_items(source.problems), "id_map": id_runs}
        output.print_listing(make_import_listing([make_import_item(record).model_copy(update=more)]), info)
        return
    counts = (
        f"{pluralize(record.databases, 'database')}, {pluralize(record.users, 'user')}, "
        f"{pluralize(record.groups, 'shard group')}"
    )
    if record.custom_records:
        counts += f", {pluralize(record.custom_records, 'custom record')}"
    output.print_message(f"imported {record.source}: {counts} (generation {snapshot.generation})")
    if id_runs:
        cut = f"; first {MAX_ID_RUNS_SHOWN} of {len(id_runs)} lines" if len(id_runs) > MAX_ID_RUNS_SHOWN else ""
        output.print_message(output.complete(f"new ids were assigned (`etcdmeta import --map {record.id}`{cut}):"))
        output.print_listing(make_id_run_listing(id_runs[:MAX_ID_RUNS_SHOWN]))


def _print_past_imports(session: CliSession, import_id: str | None) -> None:
    """Print all imports, or the id map of one."""
    snapshot, info = session.read_snapshot()
    if import_id is None:
        session.output.print_listing(make_import_listing(map(make_import_item, snapshot.imports())), info)
        return
    record = snapshot.import_by_id(parse_id(import_id, "import"))
    session.output.print_listing(make_id_run_listing(_read_id_runs(session, record)), info)


def _read_id_runs(session: CliSession, record: Import) -> list[IdRunItem]:
    """Return the id map of an import; empty if all ids were kept."""
    has_new_ids = record.first_group or record.first_shard
    stored = read_id_map(session.store(), record.id, timeout=session.remaining_seconds()) if has_new_ids else ()
    nodes = {old: new for old, new in record.nodes.items() if 0 != old != new}
    items = [IdRunItem(kind="node", theirs=old, ours=new, count=1) for old, new in nodes.items()]
    return items + [IdRunItem.of(run, kind=kind) for kind, run in stored]


def _abort(session: CliSession, reason: str) -> None:
    snapshot, _ = session.read_snapshot()
    record = snapshot.active_import()
    if record is not None:
        loaded, published = count_loaded(snapshot, record), count_published(snapshot, record)
        visible = f"; {published} nodes, users and databases of it are already visible" if published else ""
        consequence = f"this removes import {record.id} of {record.source}: {pluralize(loaded, 'record')}{visible}"
        if custom := sum(1 for _ in find_published_records(snapshot, record)):
            consequence += f"; also {pluralize(custom, 'custom record')} of the cluster, already visible"
        if session.dry_run:
            session.output.print_message(consequence)
            session.note("dry run: nothing was written")
            return
        confirm(session, consequence)
    record, notices = abort_import(session.store(), reason)
    for notice in notices:
        session.note(notice, level="warning")
    snapshot, info = session.read_snapshot()
    message = f"import {record.id} is {record.state} (generation {snapshot.generation})"
    session.output.print_result(message, make_import_listing([make_import_item(record)]), info)


# --- The text that is shown before an import.

MAX_NAMES_SHOWN = 8
_TREATMENTS_WORST_FIRST = ("refused", "repaired", "kept")


def format_preview(preview: ImportPreview, source: ImportSource) -> str:
    """Return what would be imported, and how."""
    record, snapshot = preview.record, source.metadata.snapshot
    names = [database.name for database in snapshot.databases()]
    owner_counts = [len(shard.owners) for group in iterate_groups(snapshot) for shard in group.shards]
    without_owner = owner_counts.count(0)
    kept = make_import_item(record).ids_kept
    ids = f"same as in the source: {', '.join(kept)}" if kept else "new ids for everything"
    if kept and len(kept) < len(PRESERVED_ID_KINDS):
        ids += f"; new: {', '.join(kind for kind in PRESERVED_ID_KINDS if kind not in kept)}"
    if preview.is_done:
        method = f"nothing to do: import {record.id} has already imported all of this"
    elif preview.is_begun:
        method = f"continues import {record.id}"
    elif record.cluster_records:
        method = f"in {preview.steps} transactions; the cluster's records can appear first"
    else:
        method = f"in {preview.steps} transactions; nothing is visible before the last ones"
    fields = [
        ("source", f"{source.name}: {source.kind}"),
        ("databases", f"{len(names)}: {list_some(names, MAX_NAMES_SHOWN)}" if names else "0"),
        ("policies", str(record.policies)),
        ("groups", f"{pluralize(record.groups, 'shard group')} with {pluralize(len(owner_counts), 'shard')}"),
    ]
    if without_owner and 0 not in record.nodes:
        fields.append(("no owner", f"{pluralize(without_owner, 'shard')}; --owner NODE assigns one"))
    if record.custom_records:
        total = pluralize(record.custom_records, "custom record")
        fields.append(("records", f"{total}, {record.cluster_records} of the cluster itself"))
    lines = format_fields(
        [
            *fields,
            ("queries", str(sum(len(database.queries()) for database in snapshot.databases()))),
            ("users", str(record.users)),
            ("nodes", _format_node_map(record, snapshot) or "none"),
            ("ids", ids),
            ("method", method),
            *(("notice", notice) for notice in preview.notices),
            *(("refused", conflict) for conflict in preview.conflicts),
        ]
    )
    return "\n".join(lines) + "\n"


def _format_node_map(record: Import, source: Snapshot) -> str:
    """Return ``1 → n4 (new), 2 → n1``: node ids in the source and in this cluster."""
    created = set(record.new_nodes)
    states = {node.id: "new" if node.state == "joined" else node.state for node in source.nodes(include_removed=True)}
    pairs = [
        f"{old or 'no owner'} → n{new}" + (f" ({states[old]})" if new in created else "")
        for old, new in sorted(record.nodes.items())
    ]
    return list_some(pairs, MAX_NAMES_SHOWN)


def format_problems(problems: ProblemList, *, every: bool) -> str:
    """Return a paragraph for each rule that was violated, the worst first: what is done about it, and where it is.

    Begins with an empty line if there is any. Lists only the first place of each rule unless ``every`` is set.
    """
    lines = []
    for treatment in _TREATMENTS_WORST_FIRST:
        for rule in dict.fromkeys(problem.rule for problem in problems if problem.rule.treatment == treatment):
            found = [problem for problem in problems if problem.rule == rule]
            lines.append(f"{treatment:<10}{rule}, {len(found)} ×: {rule.resolution}")
            shown = found if every else found[:1]
            lines += [f"{'':<10}{problem.path}: {problem.description}" for problem in shown]
    return "".join(f"{escape_unprintable(line)}\n" for line in (["", *lines] if lines else ()))
