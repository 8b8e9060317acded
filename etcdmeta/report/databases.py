"""Databases with their retention policies, continuous queries and subscriptions, as items."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping

from etcdmeta.model.byte_sizes import format_size_setting
from etcdmeta.model.entities import ContinuousQuery, Subscription
from etcdmeta.model.labels import show_node_selector
from etcdmeta.model.max_size import find_oldest_time, measure_usage
from etcdmeta.model.names import format_policy, mask_destination, quote_name
from etcdmeta.model.persistentmap import EMPTY_MAP
from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
from etcdmeta.model.states import Privilege
from etcdmeta.model.tiering import format_move_after
from etcdmeta.report.items import GoDuration, Id, Item, Time
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.size_text import format_size_cell
from etcdmeta.report.text import format_period_start


class DatabaseItem(Item, kind="DatabaseList", plural="databases"):
    """``defaultPolicy`` is null if there is none; points written without a policy are then rejected.

    - ``sizeBytes``: its size with one copy of each shard. ``allCopiesBytes``: with the copies of all owners. Each is
      null if any of its parts is unknown.
    - ``minSizeBytes``, ``minAllCopiesBytes``: the sums of the parts that are known.
    """

    id: Id
    name: str
    default_policy: str | None
    policies: list[str]
    shard_groups: int
    continuous_queries: int
    granted_users: int
    size_bytes: int | None = None
    min_size_bytes: int = 0
    all_copies_bytes: int | None = None
    min_all_copies_bytes: int = 0
    custom_records: int = 0


def make_database_listing(views: Iterable[DatabaseView]) -> Listing[DatabaseItem]:
    views = list(views)
    lacks_sizes = not any(view.snapshot.tables.sizes for view in views)
    return Listing(
        DatabaseItem,
        [make_database_item(view) for view in views],
        columns=(
            Column("NAME", lambda item: item.name),
            Column("DEFAULT POLICY", lambda item: item.default_policy),
            Column("POLICIES", lambda item: len(item.policies), right=True),
            Column("GROUPS", lambda item: item.shard_groups, right=True),
            Column("QUERIES", lambda item: item.continuous_queries, right=True, drop_priority=0 if lacks_sizes else 1),
            Column("USERS", lambda item: item.granted_users, right=True, drop_priority=0 if lacks_sizes else 1),
            Column("SIZE", _format_one_copy, right=True, wide=lacks_sizes),
            Column("ALL COPIES", _format_all_copies, right=True, wide=lacks_sizes),
            Column("ID", lambda item: item.id, wide=True, right=True),
            Column("ALL POLICIES", lambda item: ",".join(map(quote_name, item.policies)), wide=True),
        ),
    )


def _format_one_copy(item: DatabaseItem) -> str:
    return format_size_cell(item.size_bytes, item.min_size_bytes)


def _format_all_copies(item: DatabaseItem) -> str:
    return format_size_cell(item.all_copies_bytes, item.min_all_copies_bytes)


def make_database_item(view: DatabaseView) -> DatabaseItem:
    default, policies = view.default_policy, view.policies()
    size = view.snapshot.database_size(view.name)
    return DatabaseItem.of(
        view,
        default_policy=default.name if default else None,
        policies=[policy.name for policy in policies],
        shard_groups=sum(policy.group_count() for policy in policies),
        continuous_queries=len(view.queries()),
        granted_users=sum(grant.privilege != Privilege.NONE for grant in view.grants()),
        size_bytes=size.one_copy.bytes,
        min_size_bytes=size.one_copy.min_bytes,
        all_copies_bytes=size.all_copies.bytes,
        min_all_copies_bytes=size.all_copies.min_bytes,
        custom_records=len(view.snapshot.tables.custom.get(view.id, EMPTY_MAP)),
    )


class PolicyItem(Item, kind="RetentionPolicyList", plural="retention policies"):
    """``duration`` 0s: data is kept forever. ``shardGroups`` does not count deleted ones.

    ``autoReplicas``: whether nobody has chosen ``replicas``, so that it follows the number of nodes, up to 3.
    ``shardsPerGroup``: the number of shards in new groups; null: as many as the nodes and their weights need.
    ``shardSizeBytes``: the size that its shards should not exceed; null if it has none.
    ``maxSizeBytes``: the size above which retention deletes its oldest groups; null if it has none.
    ``usedBytes``: what it uses of that max size; null without one, or if the size of any shard is unknown.
    ``minUsedBytes``: the sum of the shards that are known; null without a max size.
    ``oldestTime``: the start of its oldest shard group; null if it has none.
    ``nodeSelector``: the labels of the nodes that its copies prefer; empty if it uses all nodes.
    ``moveAfter``, ``moveAfterNs``: the age at which its groups move to other nodes; null if they do not.
    ``moveTo``: the labels of those nodes; empty if its groups do not move.
    """

    id: Id
    database: str
    name: str
    default: bool
    duration: GoDuration
    duration_ns: int
    shard_group_duration: GoDuration
    shard_group_duration_ns: int
    replicas: int
    shard_groups: int
    subscriptions: int
    shards_per_group: int | None = None
    shard_size_bytes: int | None = None
    max_size_bytes: int | None = None
    used_bytes: int | None = None
    min_used_bytes: int | None = None
    oldest_time: Time | None = None
    node_selector: Mapping[str, str] = {}
    move_after: GoDuration | None = None
    move_after_ns: int | None = None
    move_to: Mapping[str, str] = {}
    auto_replicas: bool = False


def make_policy_listing(views: Iterable[PolicyView]) -> Listing[PolicyItem]:
    items = [make_policy_item(view) for view in views]
    are_all_automatic = not any(item.shards_per_group for item in items)
    has_sizes = any(item.shard_size_bytes for item in items)
    has_max_sizes = any(item.max_size_bytes for item in items)
    has_selectors = any(item.node_selector for item in items)
    # The table must fit into 80 columns. So it has room for three columns of settings, and the second and the third
    # each replace another one.
    shows_moves = any(item.move_after for item in items) and not (has_sizes or has_max_sizes)
    settings_shown = sum([has_sizes, has_max_sizes, has_selectors, 2 * shows_moves])
    return Listing(
        PolicyItem,
        items,
        columns=(
            Column("POLICY", lambda item: format_policy(item.database, item.name)),
            Column("DEFAULT", lambda item: "yes" if item.default else ""),
            Column("DURATION", lambda item: item.duration.influxql(), right=True),
            Column(
                "SHARD DURATION",
                lambda item: item.shard_group_duration.influxql(),
                right=True,
                wide=settings_shown > 1,
            ),
            Column(
                "REPLICAS", lambda item: f"{item.replicas} (auto)" if item.auto_replicas else item.replicas, right=True
            ),
            Column("GROUPS", lambda item: item.shard_groups, right=True, wide=settings_shown > 2),
            Column("SHARDS/GROUP", lambda item: item.shards_per_group or "auto", right=True, wide=are_all_automatic),
            Column(
                "SHARD SIZE", lambda item: format_size_setting(item.shard_size_bytes), right=True, wide=not has_sizes
            ),
            Column("USED", _format_used, right=True, wide=True),
            Column(
                "MAX SIZE", lambda item: format_size_setting(item.max_size_bytes), right=True, wide=not has_max_sizes
            ),
            Column("OLDEST", _format_oldest, wide=True),
            Column(
                "NODES", lambda item: show_node_selector(item.node_selector), can_shorten=True, wide=not has_selectors
            ),
            Column("MOVE AFTER", lambda item: format_move_after(item.move_after), right=True, wide=not shows_moves),
            Column("MOVE TO", lambda item: show_node_selector(item.move_to), can_shorten=True, wide=not shows_moves),
            Column("SUBSCRIPTIONS", lambda item: item.subscriptions, right=True, wide=True),
            Column("ID", lambda item: item.id, right=True, wide=True),
        ),
    )


def _format_used(item: PolicyItem) -> str | None:
    return None if item.min_used_bytes is None else format_size_cell(item.used_bytes, item.min_used_bytes)


def _format_oldest(item: PolicyItem) -> str | None:
    return None if item.oldest_time is None else format_period_start(item.oldest_time)


def make_policy_item(view: PolicyView) -> PolicyItem:
    used = measure_usage(view, time.time_ns()).size if view.max_size else None
    return PolicyItem.of(
        view,
        database=view.database.name,
        default=view.is_default,
        duration_ns=int(view.duration),
        shard_group_duration=view.group_duration,
        shard_group_duration_ns=int(view.group_duration),
        shard_groups=view.group_count(),
        subscriptions=len(view.subscriptions()),
        shards_per_group=view.shards_per_group or None,
        shard_size_bytes=view.shard_size or None,
        max_size_bytes=view.max_size or None,
        used_bytes=None if used is None else used.bytes,
        min_used_bytes=None if used is None else used.min_bytes,
        oldest_time=find_oldest_time(view),
        node_selector=dict(view.node_selector),
        auto_replicas=view.record.has_auto_replicas,
        move_after=view.move_after or None,
        move_after_ns=int(view.move_after) or None,
        move_to=dict(view.move_to),
    )


class QueryItem(Item, kind="ContinuousQueryList", plural="continuous queries"):
    """A continuous query."""

    database: str
    name: str
    query: str


def make_query_listing(snapshot: Snapshot, queries: Iterable[ContinuousQuery]) -> Listing[QueryItem]:
    return Listing(
        QueryItem,
        [QueryItem.of(query, database=snapshot.database_by_id(query.database_id).name) for query in queries],
        columns=(
            Column("DATABASE", lambda item: item.database),
            Column("NAME", lambda item: item.name),
            Column("QUERY", lambda item: item.query),
        ),
        name=lambda item: item.name,
    )


class SubscriptionItem(Item, kind="SubscriptionList", plural="subscriptions"):
    """``mode``: ALL sends each point to every destination, ANY to one of them."""

    database: str
    policy: str
    name: str
    mode: str
    destinations: list[str]


def make_subscription_listing(snapshot: Snapshot, subscriptions: Iterable[Subscription]) -> Listing[SubscriptionItem]:
    return Listing(
        SubscriptionItem,
        [_make_subscription_item(snapshot, subscription) for subscription in subscriptions],
        columns=(
            Column("POLICY", lambda item: format_policy(item.database, item.policy)),
            Column("NAME", lambda item: item.name),
            Column("MODE", lambda item: item.mode),
            Column("DESTINATIONS", lambda item: ",".join(item.destinations)),
        ),
        name=lambda item: item.name,
    )


def _make_subscription_item(snapshot: Snapshot, subscription: Subscription) -> SubscriptionItem:
    database = snapshot.database_by_id(subscription.database_id)
    policy = database.policy_by_id(subscription.policy_id)
    shown = [mask_destination(url) for url in subscription.destinations]
    return SubscriptionItem.of(subscription, destinations=shown, database=database.name, policy=policy.name)
