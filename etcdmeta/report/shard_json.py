"""The JSON of `shard status`, `shard show` and `shard wait`. The items are made from the objects of `StatusView`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Annotated, Any

from pydantic import AliasPath, Field, PlainSerializer

from etcdmeta.model.health import Health, HealthSummary, ShardStatus
from etcdmeta.report.hold_notices import summarise_hold
from etcdmeta.report.items import Id, Item, OptionalText, OptionalTime, Time
from etcdmeta.report.listing import LazyItems, Listing
from etcdmeta.report.shard_overview import overview_json
from etcdmeta.report.shard_status import StatusView
from etcdmeta.report.text import format_owner_words

Rounded = Annotated[float, PlainSerializer(lambda number: round(number, 3), return_type=float)]


class ProgressItem(Item):
    """Progress of a copy. ``fraction`` is between 0 and 1. Values that the node did not report are null."""

    bytes_done: int | None
    bytes_total: int | None
    bytes_per_second: int | None
    fraction: Rounded | None
    seconds_left: Rounded | None
    updated: OptionalTime


class ShardOwnerItem(Item):
    """One owner of a shard.

    - ``node``: state of the owner's node: live, down, gone (removed), or unreported.
    - ``progress``: null unless the owner is copying and reported its progress.
    - ``catchingUp``: the owner is failed or copying only because it missed writes, and fetches them by itself.
    - ``databaseProblem``: null unless the node is down because the check of its database fails.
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


class ShardStatusItem(Item, kind="ShardStatusList", plural="shards"):
    """One shard with its health.

    - ``ready``: number of owners that serve the shard.
    - ``wanted``: number of owners that the policy wants; 0 if the group is deleted.
    - ``expires``: null if the policy keeps data forever.
    - ``revision``: etcd revision of the last change of the shard's group.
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


class ShardStatusChangeItem(Item, kind="ShardStatusChangeList"):
    """One shard after a change, from ``shard status --watch``.

    - ``action``: present (one of the shards at the start), appeared, changed, or disappeared.
    - ``verdict``: the worst health of all watched shards.
    - ``shard``: the shard after the change; if it disappeared, its last known state.
    """

    action: str
    generation: int
    revision: int
    verdict: str
    shard: ShardStatusItem


def make_status_listing(view: StatusView, statuses: Sequence[ShardStatus] | None = None) -> Listing[ShardStatusItem]:
    """Return the listing for all formats except tables, which `etcdmeta.cli.display.shard_screen` draws.

    With ``statuses``, it contains only these, and its summary has no overview of problems, plans and copies.
    """
    shown = view.statuses if statuses is None else statuses
    owners = cache(lambda: {s.shard_id: s.owners for s in (view.statuses.outlines() if statuses is None else statuses)})
    hold = summarise_hold(view.snapshot) if view.snapshot.is_held or view.snapshot.tables.file_reports else {}
    return Listing(
        ShardStatusItem,
        LazyItems(ShardStatusItem, shown),
        name=lambda item: str(item.shard_id),
        csv_cells={"owners": lambda item: ",".join(map(format_owner_words, owners()[item.shard_id]))},
        summary=summary_json(view.summary) | (overview_json(view) if statuses is None else {}) | hold,
        warnings=view.warnings,
    )


def summary_json(summary: HealthSummary) -> dict[str, Any]:
    """Return the counts of shards, copies and nodes, which `shard status` shows in its first two lines."""
    return {
        "verdict": str(summary.verdict),
        "shards": summary.shards,
        "byHealth": {str(health): summary.by_health.get(health, 0) for health in reversed(Health)},
        "deleted": summary.deleted,
        "copying": summary.copying,
        "copyFraction": _round(summary.copies.fraction),
        "copyBytesPerSecond": summary.copies.bytes_per_second,
        "copySecondsLeft": _round(summary.copies.seconds_left),
        "nodes": summary.nodes,
        "nodesDown": [str(node) for node in summary.down],
        "livenessNotReported": [str(node) for node in summary.unreported],
        "databasesDown": [str(node) for node in summary.databases_down],
    }


def _round(number: float | None) -> float | None:
    return None if number is None else round(number, 3)
