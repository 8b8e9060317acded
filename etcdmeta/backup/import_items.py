"""Imports, their previews and their id maps, as items."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice

from etcdmeta.backup.import_source import ImportSource
from etcdmeta.commands.imports import PRESERVED_ID_KINDS
from etcdmeta.influxdb.rules import ProblemList
from etcdmeta.model.entities import Import
from etcdmeta.report.items import Id, Item, Time
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.text import format_time_to_second
from etcdmeta.store.importer import (
    ImportPreview,
)

MAX_ODDITIES_PER_RULE = 1_000
"""In JSON output. A single InfluxDB server can have 100,000 shards without owners."""


class ImportItem(Item, kind="ImportList", plural="imports"):
    """An import, or with ``--dry-run`` what would be imported.

    - ``state``: loading, publishing, done, aborting or aborted; null if the import was not started.
    - ``idsKept``: kinds of objects that have the same ids as in the source.
    - ``nodes``: node id in the source → id in this cluster. ``newNodes``: nodes that the import creates.
    - ``steps``: number of transactions. ``resumes``: whether an interrupted import would be continued.
    - ``conflicts``: why the import is refused. ``notices``: other things worth knowing.
    - ``oddities``: problems in the source.
    - ``idMap``: old and new ids, if new ones were assigned.

    The fields from ``names`` (of databases) to ``idMap``, and ``sourceKind``, are null for earlier imports
    (``--list``).
    """

    id: Id | None
    state: str | None
    source: str
    source_kind: str | None
    digest: str
    author: str
    started_at: Time | None
    changed_at: Time | None
    databases: int
    policies: int
    users: int
    shard_groups: int
    records: int
    ids_kept: list[str]
    nodes: Mapping[str, str]
    new_nodes: list[Id]
    names: list[str] | None = None
    steps: int | None = None
    resumes: bool | None = None
    conflicts: list[str] | None = None
    notices: list[str] | None = None
    oddities: list[OddityItem] | None = None
    id_map: list[IdRunItem] | None = None
    custom_records: int = 0


class OddityItem(Item):
    """A problem in the source.

    ``treatment``: repaired, kept or refused; ``done`` says how. ``count``: number of problems of this rule, which may
    be more than are listed.
    """

    rule: str
    treatment: str
    path: str
    what: str
    done: str
    count: int


class IdRunItem(Item, kind="IdRunList", plural="new ids"):
    """``count`` consecutive ids: those from ``theirs`` on in the source are those from ``ours`` on in this cluster.

    ``kind``: node, group or shard.
    """

    kind: str
    theirs: Id
    ours: Id
    count: int


def make_import_item(record: Import, *, started: bool = True) -> ImportItem:
    """``started``: whether the import exists, and not only its preview."""
    new_id_kinds = {kind for kind in ("group", "shard") if getattr(record, f"first_{kind}")}
    if any(old != new for old, new in record.nodes.items() if new in record.new_nodes):
        new_id_kinds.add("node")
    unset = {} if started else dict.fromkeys(("id", "state", "started_at", "changed_at"))
    return ImportItem.of(
        record,
        source_kind=None,
        digest=record.digest.hex(),
        shard_groups=record.groups,
        ids_kept=[kind for kind in PRESERVED_ID_KINDS if kind not in new_id_kinds],
        nodes={str(old): str(new) for old, new in record.nodes.items()},
        **unset,
    )


def make_preview_item(preview: ImportPreview, source: ImportSource) -> ImportItem:
    return make_import_item(preview.record, started=preview.is_begun).model_copy(
        update={
            "source_kind": source.kind,
            "names": [database.name for database in source.metadata.snapshot.databases()],
            "steps": preview.steps or None,
            "resumes": preview.is_begun and not preview.is_done,
            "conflicts": list(preview.conflicts),
            "notices": list(preview.notices),
            "oddities": make_oddity_items(source.problems),
        }
    )


def make_oddity_items(problems: ProblemList) -> list[OddityItem]:
    return [
        OddityItem(
            rule=problem.rule,
            treatment=problem.rule.treatment,
            path=problem.path,
            what=problem.description,
            done=problem.rule.resolution,
            count=count,
        )
        for rule, count in problems.counts.items()
        for problem in islice((problem for problem in problems if problem.rule is rule), MAX_ODDITIES_PER_RULE)
    ]


def make_import_listing(items: Iterable[ImportItem]) -> Listing[ImportItem]:
    return Listing(
        ImportItem,
        list(items),
        columns=[
            Column("IMPORT", lambda item: "-" if item.id is None else str(item.id), right=True),
            Column("STATE", lambda item: item.state or "not started"),
            Column("STARTED", lambda item: "" if item.started_at is None else format_time_to_second(item.started_at)),
            Column("SOURCE", lambda item: item.source),
            Column("DATABASES", lambda item: str(item.databases), right=True, drop_priority=2),
            Column("USERS", lambda item: str(item.users), right=True, drop_priority=1),
            Column("GROUPS", lambda item: str(item.shard_groups), right=True),
            Column("AUTHOR", lambda item: item.author, drop_priority=3),
            Column("RECORDS", lambda item: str(item.records), right=True, wide=True),
            Column("IDS KEPT", lambda item: ",".join(item.ids_kept), wide=True),
        ],
        name=lambda item: "" if item.id is None else str(item.id),
    )


def make_id_run_listing(runs: Iterable[IdRunItem]) -> Listing[IdRunItem]:
    return Listing(
        IdRunItem,
        list(runs),
        columns=[
            Column("KIND", lambda run: run.kind),
            Column("THEIRS", lambda run: _format_id_range(run.theirs, run.count), right=True),
            Column("OURS", lambda run: _format_id_range(run.ours, run.count), right=True),
            Column("COUNT", lambda run: str(run.count), right=True),
        ],
        name=lambda run: str(run.ours),
    )


def _format_id_range(first: int, count: int) -> str:
    return str(first) if count == 1 else f"{first}–{first + count - 1}"
