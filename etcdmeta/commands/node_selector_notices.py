"""The notices and warnings about node selectors, for commands, plans and `health`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Final, NamedTuple

from etcdmeta.model.entities import ZONE_LABEL, Node, RetentionPolicy
from etcdmeta.model.labels import find_label_warnings, show_label, show_node_selector
from etcdmeta.model.names import format_policy, format_size, list_some, name_nodes, pluralize
from etcdmeta.model.node_preferences import (
    NodePreferences,
    TierLookup,
    Unmatched,
    count_owners_by_age,
    find_young_groups,
    list_ages,
)
from etcdmeta.model.plans import Move
from etcdmeta.model.snapshot import PolicyView, Snapshot

_MAX_NAMED_POLICIES: Final = 3
_REBALANCE: Final = "`etcdmeta plan rebalance`"
_BY_TIERING: Final = "the service tiering moves them if a matching node is free"


class _Subject(NamedTuple):
    """What a sentence is about: one tier of a policy, whose ``settings`` may not be stored yet."""

    database: str
    settings: RetentionPolicy
    is_old: bool

    @classmethod
    def list_for(cls, policies: Iterable[PolicyView]) -> list[_Subject]:
        """Returns the tiers of these policies that have a selector."""
        tiers = (cls(each.database.name, each.record, old) for each in policies for old in list_ages(each.record))
        return [tier for tier in tiers if tier.selector]

    @property
    def name(self) -> str:
        policy = format_policy(self.database, self.settings.name)
        if not self.settings.has_tiering:
            return policy
        return f"the {'old' if self.is_old else 'recent'} part of {policy}"

    @property
    def selector(self) -> Mapping[str, str]:
        return self.settings.selector_of(is_old=self.is_old)

    def find_unmatched(self, preferences: NodePreferences) -> Unmatched:
        return preferences.find_unmatched(self.settings, is_old=self.is_old)


# --- When a selector is set


def describe_node_selector(
    snapshot: Snapshot, database: str, settings: RetentionPolicy, existing: PolicyView | None, now: int
) -> list[str]:
    """Returns the notices of a command that leaves a policy with these settings. ``existing``: None for a new one.

    `etcdmeta.commands.tiering_notices` has those about the copies that will move by themselves.
    """
    tiers = [_Subject(database, settings, is_old) for is_old in list_ages(settings)]
    tiers = [tier for tier in tiers if tier.selector]
    notices = [notice for tier in tiers for notice in _describe_tier(snapshot, tier, existing, now)]
    if tiers and not any(snapshot.policies_with_node_selector()):
        notices.append(
            "this is the first node selector in the cluster; policies without one use all nodes, also these, "
            "so give them --nodes as well to keep them apart"
        )
    return notices


def _describe_tier(snapshot: Snapshot, tier: _Subject, existing: PolicyView | None, now: int) -> Iterator[str]:
    unmatched = tier.find_unmatched(NodePreferences(snapshot.nodes()))
    matching = _list_matching_nodes(snapshot, unmatched)
    is_new = existing is None or existing.record.selector_of(is_old=tier.is_old) != tier.selector
    if is_new:
        yield from find_label_warnings(tier.selector)
        yield _describe_matches(snapshot, tier.selector, matching)
    if not tier.is_old and existing is not None and (is_new or _has_more_groups(tier, existing)):
        yield from _describe_misplaced(existing, tier, unmatched, now, can_move=bool(matching))
    yield from _describe_too_few(tier, matching)
    yield from _describe_single_zone(snapshot, tier, matching)


def _has_more_groups(recent: _Subject, existing: PolicyView) -> bool:
    """Whether groups that were old belong to this tier again, because they move later, or no longer."""
    if not existing.record.has_tiering:
        return False
    return not recent.settings.has_tiering or recent.settings.move_after > existing.move_after


def _list_matching_nodes(snapshot: Snapshot, unmatched: Unmatched) -> list[Node]:
    """Returns the joined nodes that match. Those that are down count, because they can be started."""
    return [node for node in snapshot.nodes() if node.takes_shards and node.id not in unmatched]


def _describe_matches(snapshot: Snapshot, selector: Mapping[str, str], matching: Sequence[Node]) -> str:
    joined = sum(node.takes_shards for node in snapshot.nodes())
    verb = "matches" if len(matching) == 1 else "match"
    detail = f": {name_nodes(node.id for node in matching)}" if matching else _describe_values(snapshot, selector)
    return f"{len(matching):,} of {pluralize(joined, 'joined node')} {verb} {show_node_selector(selector)}{detail}"


def _describe_values(snapshot: Snapshot, selector: Mapping[str, str]) -> str:
    """Returns the values that the nodes have for the selector's labels, which show a typing error. It may be empty."""
    labels = {label for node in snapshot.nodes() for label in node.labels.items()}
    present = [show_label(name, value) for name, value in sorted(labels) if name in selector]
    return f"; the nodes have {list_some(present)}" if present else ""


def _describe_misplaced(
    policy: PolicyView, recent: _Subject, unmatched: Unmatched, now: int, *, can_move: bool
) -> Iterator[str]:
    """Yields how many copies of the groups that are not old are misplaced. This builds no models of groups."""
    snapshot = policy.snapshot
    rows = [snapshot.tables.groups[group_id] for group_id in find_young_groups(policy, now, recent.settings)]
    shards = [shard for value, *_ in rows for shard in snapshot.decoder.group_placements(value)]
    sizes_on = cache(snapshot.copy_sizes)
    sizes = [sizes_on(node).get(shard_id) for shard_id, owners in shards for node in unmatched.intersection(owners)]
    if not sizes:
        if not recent.settings.has_tiering:  # Otherwise the notice about the old groups says more.
            yield f"no copy of {recent.name} is misplaced"
        return
    copies = pluralize(sum(len(owners) for _, owners in shards), "copy", "copies")
    verb = "is" if len(sizes) == 1 else "are"
    text = f"{len(sizes):,} of {copies} of {recent.name} {verb} misplaced ({describe_sizes(sizes)})"
    if can_move:
        text += f"; {'these stay' if recent.settings.has_tiering else 'no shard moves'} until you run {_REBALANCE}"
    yield text


def describe_sizes(sizes: Sequence[int | None]) -> str:
    """Returns the sum of the sizes of some copies, as in ``at least 3.0 GiB``. None stands for an unknown size."""
    if all(size is None for size in sizes):
        return "size unknown"
    return f"{'at least ' if None in sizes else ''}{format_size(sum(filter(None, sizes)))}"


# --- Why it is not kept, or is risky


def warn_of_node_selectors(snapshot: Snapshot) -> list[str]:
    """Returns a warning for each policy whose matching nodes are too few or in one zone."""
    tiers = _Subject.list_for(snapshot.policies_with_node_selector())
    if not tiers:
        return []
    preferences, list_matching = NodePreferences(snapshot.nodes()), cache(partial(_list_matching_nodes, snapshot))
    warnings: list[str] = []
    for tier in tiers:
        warnings += _describe_too_few(tier, list_matching(tier.find_unmatched(preferences)))
    warnings = _shorten(warnings, "too few nodes match {} as well; see `etcdmeta rp list -o wide`")
    return warnings + _warn_of_single_zones(snapshot, tiers)


def _warn_of_single_zones(snapshot: Snapshot, tiers: Iterable[_Subject], leaving: Collection[int] = ()) -> list[str]:
    """Returns a warning for each tier whose matching nodes are in one zone, apart from the ``leaving`` ones.

    There is none if an operator has chosen that: the selector names a zone, or the whole cluster is in one.
    """
    nodes = [node for node in snapshot.nodes() if node.takes_shards and node.id not in leaving]
    if len({node.zone() for node in nodes}) <= 1:
        return []
    preferences = NodePreferences(nodes)
    warnings: list[str] = []
    for tier in tiers:
        if ZONE_LABEL not in tier.selector:
            unmatched = tier.find_unmatched(preferences)
            matching = [node for node in nodes if node.id not in unmatched]
            warnings += _describe_single_zone(snapshot, tier, matching)
    return _shorten(warnings, "the matching nodes of {} are in one zone, too")


def _shorten(sentences: list[str], about_others: str) -> list[str]:
    """Keeps the sentences about the first policies, and adds ``about_others``. Its {} stands for the rest."""
    more = len(sentences) - _MAX_NAMED_POLICIES
    if more <= 0:
        return sentences
    return [*sentences[:_MAX_NAMED_POLICIES], about_others.format(pluralize(more, "other policy", "other policies"))]


def _describe_too_few(tier: _Subject, matching: Sequence[Node]) -> Iterator[str]:
    replicas, selector = tier.settings.replicas, show_node_selector(tier.selector)
    if len(matching) >= replicas:
        return
    get = "keep" if tier.is_old else "get"
    if matching:
        nodes = f"only {pluralize(len(matching), 'joined node')} {'matches' if len(matching) == 1 else 'match'}"
        problem = f"{tier.name} wants {replicas} copies, but {nodes} {selector}, so other nodes {get} the rest"
    else:
        problem = f"no joined node matches {selector}, so other nodes {get} all copies of {tier.name}"
    flag = "--move-to" if tier.is_old else "--nodes"
    yield f"{problem}; label more nodes or change {flag}; `etcdmeta node list -o wide` shows the labels"


def _describe_single_zone(snapshot: Snapshot, tier: _Subject, matching: Sequence[Node]) -> Iterator[str]:
    """Yields a warning if new copies of a shard would all go to one zone. Nodes that are down get none."""
    up = [node for node in matching if snapshot.capabilities(node.id).is_up]
    zones = {node.zone() for node in up}
    if len(zones) == 1 and min(len(up), tier.settings.replicas) > 1:
        which = "nodes that match" if len(up) == len(matching) else "live nodes that match"
        yield (
            f"all {which} {show_node_selector(tier.selector)} are in zone {zones.pop()}, so the "
            f"copies of a shard of {tier.name} can fail together; label a node in another zone"
        )


# --- When labels change


def describe_new_labels(snapshot: Snapshot, node: Node, labels: Mapping[str, str], now: int) -> list[str]:
    """Returns the notices of a command that gives a node these labels, if it then starts or stops matching policies."""
    relabelled = node.model_copy(update={"labels": labels})
    before, after = NodePreferences([node]), NodePreferences([relabelled])
    tiers = _Subject.list_for(snapshot.policies_with_node_selector())
    changed = [tier for tier in tiers if tier.find_unmatched(before) != tier.find_unmatched(after)]
    notices = []
    if gained := [tier for tier in changed if not tier.find_unmatched(after)]:
        notices.append(f"n{node.id} now matches {_name_tiers(gained)}; {_REBALANCE} gives it its share")
    for is_old in (False, True):
        if lost := [tier for tier in changed if tier.is_old == is_old and tier.find_unmatched(after)]:
            consequence = _BY_TIERING if is_old else f"no shard moves until you run {_REBALANCE}"
            notices.append(_describe_lost_matches(snapshot, node.id, lost, consequence, now))
    return notices


def _describe_lost_matches(
    snapshot: Snapshot, node_id: int, tiers: Sequence[_Subject], consequence: str, now: int
) -> str:
    """Returns the notice for a node that no longer matches these tiers. ``consequence``: for its copies, if any."""
    text, count = f"n{node_id} no longer matches {_name_tiers(tiers)}", 0
    for tier in tiers:
        policy = snapshot.policy(tier.database, tier.settings.name)
        count += count_owners_by_age(policy, now)[tier.is_old].get(node_id, 0)
    if not count:
        return text
    return f"{text}, so {count:,} of its copies {'is' if count == 1 else 'are'} misplaced; {consequence}"


def _name_tiers(tiers: Sequence[_Subject]) -> str:
    return list_some([tier.name for tier in tiers], _MAX_NAMED_POLICIES)


# --- When copies go to other nodes


class _Copies(NamedTuple):
    """The copies that some moves make of one tier. ``misplaced``: how many go to each node that does not match."""

    tier: _Subject
    misplaced: Counter[int]


def describe_misplacing_moves(snapshot: Snapshot, moves: Iterable[Move], now: int) -> list[str]:
    """Returns a notice for each tier of which these moves put copies on nodes that do not match."""
    return _describe_misplaced_copies(_sort_copies(snapshot, moves, now))


def describe_plan_selectors(
    snapshot: Snapshot, moves: Collection[Move], subjects: Collection[int], now: int
) -> list[str]:
    """Returns the warnings of a plan: of misplaced copies, and of matching nodes that are left in one zone.

    ``subjects``: the nodes that the plan drains.
    """
    copies = _sort_copies(snapshot, moves, now)
    of_zones = _warn_of_single_zones(snapshot, [each.tier for each in copies], subjects)
    return [*_describe_misplaced_copies(copies), *of_zones]


def _sort_copies(snapshot: Snapshot, moves: Iterable[Move], now: int) -> list[_Copies]:
    """Returns the copies of these moves by tier, in the order of the policies. It omits tiers that match all nodes."""
    lookup = TierLookup(snapshot, now)
    found: dict[tuple[int, int, bool], _Copies] = {}
    for move in moves if snapshot.tables.policies_with_selector else ():
        tier = lookup.of_shard(move.shard_id) if move.to_node else None
        if tier is None or not tier.unmatched:
            continue
        policy = tier.policy
        key = policy.database.id, policy.id, tier.is_old
        if key not in found:
            found[key] = _Copies(_Subject(policy.database.name, policy.record, tier.is_old), Counter())
        if move.to_node in tier.unmatched:
            found[key].misplaced[move.to_node] += 1
    return [found[key] for key in sorted(found)]


def _describe_misplaced_copies(copies: Iterable[_Copies]) -> list[str]:
    notices = [_describe_targets(each.tier, each.misplaced) for each in copies if each.misplaced]
    return _shorten(notices, "copies of {} will be misplaced, too")


def _describe_targets(tier: _Subject, copies: Counter[int]) -> str:
    verb = "does" if len(copies) == 1 else "do"
    return (
        f"{pluralize(copies.total(), 'copy', 'copies')} of {tier.name} will be misplaced, because "
        f"{name_nodes(copies)} {verb} not match {show_node_selector(tier.selector)}; "
        f"{'the service tiering' if tier.is_old else 'a later rebalance'} moves such copies if a matching node is free"
    )
