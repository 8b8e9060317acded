"""The notices and warnings about node selectors, for commands, plans and `health`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Final

from etcdmeta.commands.shard_size_notices import find_older_nodes
from etcdmeta.model.entities import ZONE_LABEL, Node, RetentionPolicy
from etcdmeta.model.labels import find_label_warnings, show_label, show_node_selector
from etcdmeta.model.names import format_policy, format_size, list_some, name_nodes, pluralize
from etcdmeta.model.node_preferences import NodePreferences, Unmatched, make_unmatched_lookup
from etcdmeta.model.owner_counts import PolicyKey
from etcdmeta.model.plans import Move
from etcdmeta.model.size_totals import SizeTotal
from etcdmeta.model.snapshot import PolicyView, Snapshot

_MAX_NAMED_POLICIES: Final = 3
_REBALANCE: Final = "`etcdmeta plan rebalance`"


# --- When a selector is set


def describe_node_selector(
    snapshot: Snapshot, database: str, settings: RetentionPolicy, existing: PolicyView | None
) -> list[str]:
    """Returns the notices of a command that leaves a policy with these settings. ``existing``: None for a new one."""
    if not settings.node_selector:
        return []
    name = format_policy(database, settings.name)
    unmatched = NodePreferences(snapshot.nodes()).find_unmatched(settings)
    matching = _list_matching_nodes(snapshot, unmatched)
    notices = []
    if existing is None or existing.node_selector != settings.node_selector:
        notices += find_label_warnings(settings.node_selector)
        notices.append(_describe_matches(snapshot, settings, matching))
        if existing is not None:
            notices.append(_describe_misplaced(existing, name, unmatched, can_move=bool(matching)))
        if older := find_older_nodes(snapshot):
            notices.append(_describe_older_nodes(older))
    notices += _describe_too_few(name, settings, matching)
    notices += _describe_single_zone(snapshot, name, settings, matching)
    if not any(snapshot.policies_with_node_selector()):
        notices.append(
            "this is the first node selector in the cluster; policies without one use all nodes, also these, "
            "so give them --nodes as well to keep them apart"
        )
    return notices


def _list_matching_nodes(snapshot: Snapshot, unmatched: Unmatched) -> list[Node]:
    """Returns the joined nodes that match. Those that are down count, because they can be started."""
    return [node for node in snapshot.nodes() if node.takes_shards and node.id not in unmatched]


def _describe_matches(snapshot: Snapshot, settings: RetentionPolicy, matching: Sequence[Node]) -> str:
    joined = sum(node.takes_shards for node in snapshot.nodes())
    verb = "matches" if len(matching) == 1 else "match"
    detail = f": {name_nodes(node.id for node in matching)}" if matching else _describe_values(snapshot, settings)
    selector = show_node_selector(settings.node_selector)
    return f"{len(matching):,} of {pluralize(joined, 'joined node')} {verb} {selector}{detail}"


def _describe_values(snapshot: Snapshot, settings: RetentionPolicy) -> str:
    """Returns the values that the nodes have for the selector's labels, which show a typing error. It may be empty."""
    labels = {label for node in snapshot.nodes() for label in node.labels.items()}
    present = [show_label(name, value) for name, value in sorted(labels) if name in settings.node_selector]
    return f"; the nodes have {list_some(present)}" if present else ""


def _describe_misplaced(policy: PolicyView, name: str, unmatched: Unmatched, *, can_move: bool) -> str:
    owners = _count_owners(policy)
    misplaced = sum(owners.get(node, 0) for node in unmatched)
    if not misplaced:
        return f"no copy of {name} is misplaced"
    copies = f"{misplaced:,} of {pluralize(sum(owners.values()), 'copy', 'copies')} of {name}"
    total = _measure_copies(policy, unmatched)
    size = f"{'at least ' if total.unknown else ''}{format_size(total.min_bytes)}"
    if total.unknown == misplaced:
        size = "size unknown"
    text = f"{copies} {'is' if misplaced == 1 else 'are'} misplaced ({size})"
    return f"{text}; no shard moves until you run {_REBALANCE}" if can_move else text


def _count_owners(policy: PolicyView) -> Mapping[int, int]:
    return policy.snapshot.owner_counts_by_policy().get((policy.database.id, policy.id), {})


def _measure_copies(policy: PolicyView, node_ids: Unmatched) -> SizeTotal:
    """Adds up the copies that these nodes have of the policy's shards. This builds no models of groups."""
    snapshot = policy.snapshot
    sizes_on = cache(snapshot.copy_sizes)
    sizes = [
        sizes_on(node_id).get(shard_id)
        for group_id in policy.group_ids()
        for shard_id, owners in snapshot.decoder.group_placements(snapshot.tables.groups[group_id][0])
        for node_id in node_ids.intersection(owners)
    ]
    return SizeTotal(sum(filter(None, sizes)), unknown=sizes.count(None))


# --- Why it is not kept, or is risky


def warn_of_node_selectors(snapshot: Snapshot) -> list[str]:
    """Returns a warning for each policy whose matching nodes are too few or in one zone, and one about older nodes."""
    policies = list(snapshot.policies_with_node_selector())
    if not policies:
        return []
    preferences, list_matching = NodePreferences(snapshot.nodes()), cache(partial(_list_matching_nodes, snapshot))
    warnings: list[str] = []
    for policy in policies:
        matching = list_matching(preferences.find_unmatched(policy.record))
        warnings += _describe_too_few(_name(policy), policy.record, matching)
    warnings = _shorten(warnings, "too few nodes match {} as well; see `etcdmeta rp list -o wide`")
    warnings += _warn_of_single_zones(snapshot, policies)
    if older := find_older_nodes(snapshot):
        warnings.append(_describe_older_nodes(older))
    return warnings


def _warn_of_single_zones(
    snapshot: Snapshot, policies: Iterable[PolicyView], leaving: Collection[int] = ()
) -> list[str]:
    """Returns a warning for each policy whose matching nodes are in one zone, apart from the ``leaving`` ones.

    There is none if an operator has chosen that: the selector names a zone, or the whole cluster is in one.
    """
    nodes = [node for node in snapshot.nodes() if node.takes_shards and node.id not in leaving]
    if len({node.zone() for node in nodes}) <= 1:
        return []
    preferences = NodePreferences(nodes)
    warnings: list[str] = []
    for policy in policies:
        if ZONE_LABEL not in policy.node_selector:
            unmatched = preferences.find_unmatched(policy.record)
            matching = [node for node in nodes if node.id not in unmatched]
            warnings += _describe_single_zone(snapshot, _name(policy), policy.record, matching)
    return _shorten(warnings, "the matching nodes of {} are in one zone, too")


def _shorten(sentences: list[str], about_others: str) -> list[str]:
    """Keeps the sentences about the first policies, and adds ``about_others``. Its {} stands for the rest."""
    more = len(sentences) - _MAX_NAMED_POLICIES
    if more <= 0:
        return sentences
    return [*sentences[:_MAX_NAMED_POLICIES], about_others.format(pluralize(more, "other policy", "other policies"))]


def _describe_too_few(name: str, settings: RetentionPolicy, matching: Sequence[Node]) -> Iterator[str]:
    if len(matching) >= settings.replicas:
        return
    selector = show_node_selector(settings.node_selector)
    if matching:
        nodes = f"only {pluralize(len(matching), 'joined node')} {'matches' if len(matching) == 1 else 'match'}"
        problem = f"{name} wants {settings.replicas} copies, but {nodes} {selector}, so other nodes get the rest"
    else:
        problem = f"no joined node matches {selector}, so other nodes get all copies of {name}"
    yield f"{problem}; label more nodes or change --nodes; `etcdmeta node list -o wide` shows the labels"


def _describe_single_zone(
    snapshot: Snapshot, name: str, settings: RetentionPolicy, matching: Sequence[Node]
) -> Iterator[str]:
    """Yields a warning if new copies of a shard would all go to one zone. Nodes that are down get none."""
    up = [node for node in matching if snapshot.capabilities(node.id).is_up]
    zones = {node.zone() for node in up}
    if len(zones) == 1 and min(len(up), settings.replicas) > 1:
        which = "nodes that match" if len(up) == len(matching) else "live nodes that match"
        yield (
            f"all {which} {show_node_selector(settings.node_selector)} are in zone {zones.pop()}, so the "
            f"copies of a shard of {name} can fail together; label a node in another zone"
        )


def _describe_older_nodes(node_ids: Sequence[int]) -> str:
    verb = "runs" if len(node_ids) == 1 else "run"
    return (
        f"{name_nodes(node_ids)} {verb} an earlier release, which ignores node selectors; the groups and plans that "
        "such a node makes can have misplaced copies, so upgrade all nodes"
    )


# --- When labels change


def describe_new_labels(snapshot: Snapshot, node: Node, labels: Mapping[str, str]) -> list[str]:
    """Returns the notices of a command that gives a node these labels, if it then starts or stops matching policies."""
    relabelled = node.model_copy(update={"labels": labels})
    before, after = NodePreferences([node]), NodePreferences([relabelled])
    policies = list(snapshot.policies_with_node_selector())
    changed = [each for each in policies if before.find_unmatched(each.record) != after.find_unmatched(each.record)]
    notices = []
    if gained := [policy for policy in changed if not after.find_unmatched(policy.record)]:
        notices.append(f"n{node.id} now matches {_name_policies(gained)}; {_REBALANCE} gives it its share")
    if lost := [policy for policy in changed if after.find_unmatched(policy.record)]:
        text = f"n{node.id} no longer matches {_name_policies(lost)}"
        if count := sum(_count_owners(policy).get(node.id, 0) for policy in lost):
            copies = f"{count:,} of its copies {'is' if count == 1 else 'are'} misplaced"
            text += f", so {copies}; no shard moves until you run {_REBALANCE}"
        notices.append(text)
    return notices


# --- When copies go to other nodes


def describe_misplacing_moves(snapshot: Snapshot, moves: Iterable[Move]) -> list[str]:
    """Returns a notice for each policy of which these moves put copies on nodes that do not match."""
    unmatched_of = make_unmatched_lookup(snapshot)
    targets = defaultdict[PolicyKey, Counter[int]](Counter)
    for move in moves:
        if move.to_node in unmatched_of(move.shard_id):
            targets[_find_policy_key(snapshot, move)][move.to_node] += 1
    notices = [_describe_targets(_policy_of(snapshot, key), copies) for key, copies in sorted(targets.items())]
    return _shorten(notices, "copies of {} will be misplaced, too")


def describe_plan_selectors(snapshot: Snapshot, moves: Collection[Move], subjects: Collection[int]) -> list[str]:
    """Returns the warnings of a plan: of misplaced copies, and of matching nodes that are left in one zone.

    ``subjects``: the nodes that the plan drains.
    """
    unmatched_of = make_unmatched_lookup(snapshot)
    copied = {_find_policy_key(snapshot, move) for move in moves if move.to_node and unmatched_of(move.shard_id)}
    policies = [_policy_of(snapshot, key) for key in sorted(copied)]
    return [*describe_misplacing_moves(snapshot, moves), *_warn_of_single_zones(snapshot, policies, subjects)]


def _find_policy_key(snapshot: Snapshot, move: Move) -> PolicyKey:
    _, _, _, database_id, policy_id = snapshot.row_of_shard(move.shard_id)
    return database_id, policy_id


def _policy_of(snapshot: Snapshot, key: PolicyKey) -> PolicyView:
    database_id, policy_id = key
    return snapshot.database_by_id(database_id).policy_by_id(policy_id)


def _describe_targets(policy: PolicyView, copies: Counter[int]) -> str:
    verb = "does" if len(copies) == 1 else "do"
    return (
        f"{pluralize(copies.total(), 'copy', 'copies')} of {_name(policy)} will be misplaced, because "
        f"{name_nodes(copies)} {verb} not match {show_node_selector(policy.node_selector)}; "
        "a later rebalance moves such copies if a matching node is free"
    )


def _name(policy: PolicyView) -> str:
    return format_policy(policy.database.name, policy.name)


def _name_policies(policies: Sequence[PolicyView]) -> str:
    return list_some([_name(policy) for policy in policies], _MAX_NAMED_POLICIES)
