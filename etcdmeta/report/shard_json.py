"""The JSON of `shard status`, `shard show` and `shard wait`. The items are made from the objects of `StatusView`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache, lru_cache, partial
from itertools import groupby
from typing import Annotated, Any

from pydantic import AliasPath, Field, PlainSerializer

from etcdmeta.model.health import Health, HealthSummary, ShardStatus
from etcdmeta.model.size_totals import DataSize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.records.codec import parse_group
from etcdmeta.report.hold_notices import summarise_hold
from etcdmeta.report.items import Id, Item, OptionalText, OptionalTime, Time
from etcdmeta.report.listing import JsonObject, LazyItems, Listing
from etcdmeta.report.node_problems import make_all_problem_items
from etcdmeta.report.shard_overview import overview_json
from etcdmeta.report.shard_status import StatusView
from etcdmeta.report.text import format_owner_words
from etcdmeta.report.verdicts import troubles_json

Rounded = Annotated[float, PlainSerializer(lambda number: round(number, 3), return_type=float)]


class ProgressItem(Item):
    """Progress of a copy. ``fraction`` is between 0 and 1. Values that the node did not report are null.

    ``missingBytes``: if it is not 0, the copy waits until its node's disk has so much more free space.
    """

    bytes_done: int | None
    bytes_total: int | None
    bytes_per_second: int | None
    fraction: Rounded | None
    seconds_left: Rounded | None
    updated: OptionalTime
    missing_bytes: int = 0


class ShardOwnerItem(Item):
    """One owner of a shard.

    - ``node``: state of the owner's node: live, down, gone (removed), or unreported.
    - ``progress``: null unless the owner is copying and reported its progress.
    - ``catchingUp``: the owner is failed or copying only because it missed writes, and fetches them by itself.
    - ``databaseProblem``: null unless the node is down because the check of its database fails.
    - ``damage``: why the node has found its copy damaged; null if it has not, or if the copy has healed. ``serves`` is
      false for a damaged owner, whatever its status.
    - ``storageProblem``: null, or the worst that its node reports: missing, hangs, unwritable, full, or fails. Only
      with the last three may ``serves`` be true.
    - ``sizeBytes``: what this copy takes on its node's disk; null if that is unknown.
    - ``impairment``: null, or why its node only half works: unreachable, or the kind of a storage problem.
    - ``misplaced``: its node does not match the node selector of the policy.
    - ``pullsFrom``: the copy is in doubt, and serves when it has pulled from these nodes. ``pullProblem``: null, or why
      a pull of its node fails. ``awaits``: it must also pull from these nodes, but serves while they are absent.
      After a loss or a restore, both can name former owners. After a restore, it may refuse reads for ``awaits``, too.
    """

    node_id: Id
    status: str
    availability: str = Field(alias="node")
    serves: bool
    source: Id | None = Field(validation_alias=AliasPath("record", "source"))
    attempt: int = Field(validation_alias=AliasPath("record", "attempt"))
    since: Time | None = Field(validation_alias=AliasPath("record", "since"))
    reason: str = Field(validation_alias=AliasPath("record", "reason"))
    progress: ProgressItem | None
    catching_up: bool = False
    database_problem: OptionalText = None
    damage: OptionalText = Field(default=None, validation_alias=AliasPath("record", "damage"))
    storage_problem: str | None = Field(default=None, validation_alias=AliasPath("storage_problem", "kind"))
    size_bytes: int | None = None
    impairment: str | None = None
    misplaced: bool = False
    pulls_from: tuple[Id, ...] = ()
    awaits: tuple[Id, ...] = ()
    pull_problem: OptionalText = None


class ShardStatusItem(Item, kind="ShardStatusList", plural="shards"):
    """One shard with its health.

    - ``ready``: number of owners that serve the shard.
    - ``wanted``: number of owners that the policy wants; 0 if the group is deleted.
    - ``expires``: null if the policy keeps data forever.
    - ``revision``: etcd revision of the last change of the shard's group.
    - ``sizeBytes``: the size of one copy: the largest among the active and leaving owners; null if it is unknown.
    - ``minCopies``: how many serving owners a write needs by default. ``unwritable``: the shard can be read, but too
      few of its owners can store a write.
    """

    shard_id: Id
    database: str
    policy: str
    group_id: Id
    start: Time
    end: Time
    expires: Time | None
    truncated_at: Time | None
    deleted_at: Time | None
    heat: str
    ready: int
    wanted: int
    health: str
    reason: str
    owners: list[ShardOwnerItem]
    last_attempt: int
    revision: int
    size_bytes: int | None = None
    min_copies: int = 1
    unwritable: bool = Field(default=False, validation_alias="is_unwritable")


class ShardStatusChangeItem(Item, kind="ShardStatusChangeList"):
    """One shard after a change, from ``shard status --watch``.

    - ``action``: present (one of the shards at the start), appeared, changed, or disappeared.
    - ``verdict``: that of `shard status`.
    - ``shard``: the shard after the change; if it disappeared, its last known state.
    """

    action: str
    generation: int
    revision: int
    verdict: str
    shard: ShardStatusItem


def make_status_item(snapshot: Snapshot, status: ShardStatus) -> ShardStatusItem:
    """Return a shard of this snapshot, with its sizes."""
    item = ShardStatusItem.model_validate(status)
    if not snapshot.tables.sizes:
        return item
    owners = [
        owner.model_copy(update={"size_bytes": snapshot.copy_size(status.shard_id, owner.node_id)})
        for owner in item.owners
    ]
    return item.model_copy(update={"owners": owners, "size_bytes": snapshot.shard_size(status.shard_id)})


def make_status_listing(view: StatusView, statuses: Sequence[ShardStatus] | None = None) -> Listing[ShardStatusItem]:
    """Return the listing for all formats except tables, which `etcdmeta.cli.display.shard_screen` draws.

    With ``statuses``, it contains only these, and its summary has no sizes and no overview of problems and moves.
    """
    shown = view.statuses if statuses is None else statuses
    owners = cache(lambda: {s.shard_id: s.owners for s in (view.statuses.outlines() if statuses is None else statuses)})
    hold = summarise_hold(view.snapshot) if view.snapshot.is_held or view.snapshot.tables.file_reports else {}
    alarms = {"etcdAlarms": list(view.alarms)} if view.alarms else {}
    problems = [item.to_dict() for item in make_all_problem_items(view.snapshot)]
    of_nodes = {"nodeProblems": problems} if problems else {}
    troubles = {"troubles": troubles_json(view.findings)}
    of_all = size_json(view.statuses.total_size()) | overview_json(view) if statuses is None else {}
    return Listing(
        ShardStatusItem,
        LazyItems(partial(make_status_item, view.snapshot), shown),
        name=lambda item: str(item.shard_id),
        csv_cells={"owners": lambda item: ",".join(map(format_owner_words, owners()[item.shard_id]))},
        summary=summary_json(view.summary) | troubles | of_all | hold | alarms | of_nodes,
        warnings=view.warnings,
        make_dicts=partial(_make_status_dicts, view) if statuses is None else None,
    )


def _make_status_dicts(view: StatusView) -> Iterator[JsonObject]:
    """Yield each `ShardStatusItem` as a dict. Models would take ten times as long.

    Only the first shard of a cohort becomes an item. The others fill in what shards that are alike do not share.
    """
    to_time = lru_cache(256)(lambda time: None if time is None else format_time(time))
    templates: dict[tuple[int, int], JsonObject] = {}
    sizes, copy_size = view.statuses.sizes(), view.snapshot.copy_size
    for group_id, (first, *others) in groupby(view.statuses.outlines(), lambda status: status.group_id):
        stored = {shard.id: shard for shard in parse_group(view.snapshot.tables.groups[group_id][0]).shards[:]}
        of_group = {
            "database": first.database,
            "policy": first.policy,
            "groupId": str(group_id),
            "start": to_time(first.start),
            "end": to_time(first.end),
            "expires": to_time(first.expires),
            "truncatedAt": to_time(first.truncated_at),
            "deletedAt": to_time(first.deleted_at),
            "heat": str(first.heat),
            "revision": first.revision,
        }
        for status in (first, *others):
            cohort = id(status.owners), status.wanted  # its outlines share one tuple; all share the empty one
            if (template := templates.get(cohort)) is None:
                template = templates[cohort] = ShardStatusItem.model_validate(status).to_dict()
            shard = stored[status.shard_id]
            owners = [
                {
                    **common,
                    "source": str(owner.source) if owner.source else None,
                    "attempt": owner.attempt,
                    "since": to_time(owner.since) if owner.HasField("since") else None,
                    "sizeBytes": copy_size(status.shard_id, owner.node_id),
                }
                for common, owner in zip(template["owners"], shard.owners[:], strict=True)
            ]
            yield {
                **template,
                **of_group,
                "shardId": str(shard.id),
                "owners": owners,
                "lastAttempt": shard.last_attempt,
                "sizeBytes": sizes.get(status.shard_id),
            }


def summary_json(summary: HealthSummary) -> dict[str, Any]:
    """Return the counts of shards, copies and nodes, which `shard status` shows in its first two lines."""
    return {
        "verdict": str(summary.verdict),
        "shards": summary.shards,
        "byHealth": {str(health): summary.by_health.get(health, 0) for health in reversed(Health)},
        "deleted": summary.deleted,
        "copying": summary.copying,
        "misplaced": summary.misplaced,
        "copyFraction": _round(summary.copies.fraction),
        "copyBytesPerSecond": summary.copies.bytes_per_second,
        "copySecondsLeft": _round(summary.copies.seconds_left),
        "nodes": summary.nodes,
        "nodesDown": [str(node) for node in summary.down],
        "livenessNotReported": [str(node) for node in summary.unreported],
        "databasesDown": [str(node) for node in summary.databases_down],
    }


def size_json(size: DataSize) -> dict[str, Any]:
    """Return the sums for a summary. The keys mean the same as in `DatabaseItem`."""
    return {
        "sizeBytes": size.one_copy.bytes,
        "minSizeBytes": size.one_copy.min_bytes,
        "allCopiesBytes": size.all_copies.bytes,
        "minAllCopiesBytes": size.all_copies.min_bytes,
    }


def _round(number: float | None) -> float | None:
    return None if number is None else round(number, 3)
