"""The evaluation by patterns of owners gives what evaluating every single shard gives, also after commits."""

from collections import Counter
from itertools import permutations

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from etcdmeta.cache.builder import apply_revision
from etcdmeta.model.entities import Liveness, Node, ShardOwner, StorageProblem, StorageProblemKind
from etcdmeta.model.health import (
    NodeAvailability,
    OwnerDetails,
    ShardStatusBuilder,
    health_of,
    summarise_health,
    worst_first,
)
from etcdmeta.model.shard_statuses import evaluate_node_shards, evaluate_statuses
from etcdmeta.records import codec, keys
from etcdmeta.records.transaction import DELETE_EVENT, PUT_EVENT, Event, KeyValue
from etcdmeta.report.shard_json import make_status_item, make_status_listing
from etcdmeta.report.shard_overview import find_problems
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.shard_troubles import count_shard_troubles
from etcdmeta.report.status_advice import advise_on_shards
from tests.report.snapshots import DAY, NOW, SNAPSHOT_INFO, WEEK, ClusterBuilder, owner
from tests.sizes import examples

POLICIES = [("a", "one"), ("a", "two"), ("b", "one")]
SELECTORS = ({}, {"disk": "ssd"}, {"disk": "ssd"}, {"disk": "hdd"}, {"disk": "ssd", "rack": "1"})
"""They also serve as the labels of nodes."""
VARIANTS = {
    "status": ["active", "failed", "failed", "copying", "leaving", "newer"],
    "reason": ["", "disk full"],
    "source": [None, 1, 2],
    "attempt": [0, 1],
    "catch_up_attempt": [None, 0, 1],
    "has_served": [False, True],
    "retries": [0, 1, 50, 51],
    "since": [None, NOW, NOW - DAY],
    "damage": ["", "", "a bad row"],
    "damage_accepted": [False, True],
    "faulty_source": [0, 1],
    "healing_problem": ["", "no room"],
    "holders": [(), (), (2,)],
    "lacks_points": [False, False, True],
}
"""Values for each field of an owner. The last one differs from the first."""
PAST = {"attempt", "since"}
"""The fields that no summary of shards may read, because shards that differ in them share a pattern."""


@pytest.mark.parametrize("field", sorted(ShardOwner.model_fields.keys() - {"node_id"}))
def test_each_field_of_an_owner_tells_shards_apart(field):
    """If this fails for a new field, follow "A new field of an owner" in etcdmeta/README.md."""
    troubled = {"status": "failed", "attempt": 1}
    first, *_, last = VARIANTS[field]
    owners = {1: owner(1, **troubled | {field: first}), 2: owner(1, **troubled | {field: last})}
    cluster = ClusterBuilder()
    cluster.node(1)
    cluster.policy("a", "one", replicas=1)
    cluster.group(1, ("a", "one"), NOW, {shard_id: [record] for shard_id, record in owners.items()})
    snapshot = cluster.snapshot()
    statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, NOW))
    assert {status.shard_id: status.owners[0].record for status in statuses} == owners
    assert len(statuses.counted()) == (1 if field in PAST else 2)


def random_cluster(random):
    """Many shards have the same owners, or owners that differ in one field."""
    cluster = ClusterBuilder()
    for node in range(1, 5):
        state = random.choice(["joined"] * 4 + ["draining", "removed"])
        cluster.node(node, live=random.choice([True, True, False, None]), state=state)
    for path in POLICIES:
        cluster.policy(*path, replicas=random.choice([1, 2, 2, 5]), duration=random.choice(["INF", "14d"]))

    def some_fields(count):
        return {name: random.choice(VARIANTS[name]) for name in random.sample(list(VARIANTS), count)}

    patterns = [
        {node: some_fields(random.choice([0, len(VARIANTS)])) for node in random.sample(range(1, 6), size)}
        for size in (2, 3, random.randrange(3))
    ]
    for group in random.sample(range(1, 13), random.randrange(13)):
        path, start = POLICIES[group % 3], NOW + (1 - group // 3) * WEEK
        shards = {
            shard: [
                owner(n, **fields | some_fields(random.randrange(2))) for n, fields in random.choice(patterns).items()
            ]
            for shard in random.sample(range(10 * group, 10 * group + 5), 4)
        }
        ending = random.choice([{}, {}, {}, {"deleted_at": NOW}, {"truncated_at": start + DAY}])
        cluster.group(group, path, start, shards, **ending)
        cluster.progress(path, 10 * group, random.randint(1, 4), attempt=1, done=group, total=16, rate=1, updated=NOW)
    for node in random.sample(range(1, 6), random.randrange(6)):
        cluster.sizes(node, {shard: random.randrange(9) for shard in random.sample(range(10, 130), 100)})
    return cluster.snapshot()


def commit_groups(snapshot, source, group_ids):
    """Makes these groups what they are in ``source``."""
    events, revision = [], snapshot.revision + 1
    for group_id in group_ids:
        new = source.find_group(group_id)
        if group := new or snapshot.find_group(group_id):
            key = keys.group(group.database_id, group.policy_id, group.start, group.id)
            events.append(Event(PUT_EVENT if new else DELETE_EVENT, KeyValue(key, group.stored, 1, revision)))
    return apply_revision(snapshot, events, revision, 0)[0]


def evaluate_each(snapshot, builder, deleted):
    return worst_first(
        status
        for database in snapshot.databases()
        for policy in database.policies()
        for group in policy.groups(include_deleted=deleted)
        for status in builder.build(database.name, policy.record, group)
    )


def without_past(status):
    owners = [
        (o.node_id, o.condition, o.record.reason, o.record.damage, o.catch_up_failure, *o[1:]) for o in status.owners
    ]
    return status._replace(owners=owners, last_attempt=0)


@settings(max_examples=examples(25), phases=[Phase.generate], deadline=None, suppress_health_check=list(HealthCheck))
@given(st.randoms(use_true_random=True), st.booleans(), st.slices(50))
def test_patterns_give_the_plain_result(random, deleted, part):
    first = random_cluster(random)
    second = commit_groups(first, random_cluster(random), random.sample(range(1, 13), 4))
    third = commit_groups(second, first, random.sample(range(1, 13), 6))
    dropped, _ = apply_revision(third, [Event(DELETE_EVENT, KeyValue(keys.policy_info(1, 2), b"", 0, 9000))], 9000, 0)
    for snapshot in (first, second, dropped, first):
        builder = ShardStatusBuilder.of(snapshot, NOW, stale=random.random() < 0.1)
        plain = evaluate_each(snapshot, builder, deleted)
        fast = evaluate_statuses(snapshot, builder, include_deleted=deleted)
        assert (len(fast), list(fast), fast[part]) == (len(plain), plain, plain[part])
        assert list(map(without_past, fast.outlines())) == list(map(without_past, plain))
        assert list(fast.count_by_policy().items()) == list(Counter((s.database, s.policy) for s in plain).items())
        assert summarise_health(fast, builder.availability) == summarise_health(plain, builder.availability)
        assert advise_on_shards(snapshot, fast, NOW) == advise_on_shards(snapshot, plain, NOW)
        assert snapshot.owner_counts() == Counter(o.node_id for s in plain if not s.is_deleted for o in s.owners)


def scattered_cluster(random, selectors=({},), move_after=0):
    """Nearly all owners are active, on any nodes. Each node may be special in one way.

    With a ``move_after`` of up to a week, most policies have both old and recent groups.
    """
    cluster, node_ids = ClusterBuilder(), range(1, random.choice([5, 9]))
    zones = random.choice([[""], ["a", "b"], ["a", "a", "b", "c", ""]])
    for node in node_ids:
        live = random.choice([True] * 4 + [False, None, None])
        record = Node(
            id=node,
            host=f"h{node}:1",
            labels=({"zone": zone} if (zone := random.choice(zones)) else {}) | random.choice(selectors),
            state=random.choice(["joined"] * 8 + ["draining", "removed"]),
            reports_liveness=live is not None,
            down_since=random.choice([0, NOW - node * DAY]),
            maintenance_until=random.choice([0, 0, NOW + DAY]),
        )
        cluster.put(keys.node(node), record)
        if live:
            kinds = random.choice([[]] * 8 + [["full"], ["hangs"]])
            problems = tuple(StorageProblem(kind=StorageProblemKind(kind), since=NOW - DAY) for kind in kinds)
            cluster.put(keys.liveness(node), Liveness(node_id=node, instance=1, since=1, storage_problems=problems))
    for path in POLICIES:
        rule = {"move_after": move_after, "move_to": random.choice(selectors)} if move_after else {}
        cluster.policy(*path, replicas=random.choice([2, 3, 3, 5]), node_selector=random.choice(selectors), **rule)

    def some_owners():
        nodes = random.sample(node_ids, random.choice([1, 2, 3, 3, 3, 4]))
        statuses = random.choices(["active", "failed", "leaving"], [60, 1, 1], k=len(nodes))
        return [owner(node, status, since=random.randrange(9)) for node, status in zip(nodes, statuses, strict=True)]

    for group in range(1, 10):
        shards = {shard: some_owners() for shard in range(10 * group, 10 * group + 10)}
        cluster.group(group, POLICIES[group % 3], NOW - group // 3 * WEEK, shards)
    return cluster.snapshot()


@pytest.mark.long
@pytest.mark.parametrize(
    ("selectors", "move_after"),
    [(({},), 0), (SELECTORS, 0), (SELECTORS, WEEK)],
    ids=["all nodes", "node selectors", "moves by age"],
)
@settings(max_examples=examples(20), phases=[Phase.generate], deadline=None, suppress_health_check=list(HealthCheck))
@given(st.randoms(use_true_random=True), st.slices(90))
def test_kinds_give_the_plain_result_for_scattered_owners(selectors, move_after, random, part):
    snapshot = scattered_cluster(random, selectors, move_after)
    builder = ShardStatusBuilder.of(snapshot, NOW)
    plain, fast = evaluate_each(snapshot, builder, False), evaluate_statuses(snapshot, builder)
    assert (list(fast), fast[part]) == (plain, plain[part])
    assert list(map(without_past, fast.outlines())) == list(map(without_past, plain))
    assert summarise_health(fast, builder.availability) == summarise_health(plain, builder.availability)
    assert advise_on_shards(snapshot, fast, NOW) == advise_on_shards(snapshot, plain, NOW)
    assert count_shard_troubles(snapshot, fast, NOW) == count_shard_troubles(snapshot, plain, NOW)
    assert repr(find_problems(fast)) == repr(find_problems(plain))
    listing = make_status_listing(evaluate_shards(snapshot, SNAPSHOT_INFO, ShardFilter(), now=NOW))
    assert list(listing.make_dicts()) == [make_status_item(snapshot, status).to_dict() for status in plain]

    def pattern(status):
        policy = snapshot.policy(status.database, status.policy).record
        is_old = policy.is_old(snapshot.group(status.group_id).effective_end, NOW)
        unmatched = builder.find_unmatched(policy, is_old=is_old)
        return status.wanted, is_old, unmatched, *((o.node_id, o.status) for o in status.owners)

    def is_on_node(status):
        return any(o.node_id == 2 for o in status.owners)

    assert [(pattern(first), size) for first, size in fast.counted()] == list(Counter(map(pattern, plain)).items())
    assert all(first in plain for first, _ in fast.counted())
    on_node = list(filter(is_on_node, plain))
    assert list(fast.where(is_on_node)) == on_node
    assert list(evaluate_node_shards(snapshot, 2, NOW).of_kind(is_on_node)) == on_node


def test_scattered_owners_on_ordinary_nodes_are_evaluated_once():
    cluster = ClusterBuilder()
    for node in range(1, 7):
        cluster.node(node, live=node != 6)
    cluster.policy(*POLICIES[0])
    pairs = permutations(range(1, 7), 2)
    cluster.group(1, POLICIES[0], NOW, {shard: [owner(a), owner(b)] for shard, (a, b) in enumerate(pairs, 1)})
    snapshot = cluster.snapshot()
    kinds = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, NOW)).kinds()
    assert [(first.health, size) for first, size in kinds] == [("degraded", 5), ("degraded", 5), ("ok", 20)]


def test_outlines_show_a_node_as_misplaced_only_for_the_policies_that_it_does_not_match():
    cluster = ClusterBuilder()
    for node in (1, 2):
        cluster.node(node)
    for number, selector in enumerate(({"disk": "ssd"}, {})):
        cluster.policy(*POLICIES[number], replicas=1, node_selector=selector)
        cluster.group(number + 1, POLICIES[number], NOW, {10 * number + node: [owner(node)] for node in (1, 2)})
    snapshot = cluster.snapshot()
    outlines = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, NOW)).outlines()
    assert {status.shard_id: status.misplaced for status in outlines} == {1: 1, 2: 1, 11: 0, 12: 0}


@pytest.mark.parametrize(("now", "misplaced"), [(NOW - 1, {2, 12, 22}), (NOW, {2, 11, 21})])
def test_the_age_of_its_group_decides_which_copy_is_misplaced(now, misplaced):
    """The shards that end in 1 are on the fast node. The second and the third group end a week before `NOW`."""
    cluster = ClusterBuilder()
    cluster.node(1, labels={"disk": "ssd"})
    cluster.node(2, labels={"disk": "hdd"})
    cluster.policy(*POLICIES[0], replicas=1, node_selector={"disk": "ssd"}, move_after=WEEK, move_to={"disk": "hdd"})
    cluster.group(1, POLICIES[0], NOW, {1: [owner(1)], 2: [owner(2)]})
    cluster.group(2, POLICIES[0], NOW - 2 * WEEK, {11: [owner(1)], 12: [owner(2)]})
    cluster.group(3, POLICIES[0], NOW - WEEK, {21: [owner(1)], 22: [owner(2)]}, truncated_at=NOW - WEEK)
    snapshot = cluster.snapshot()
    statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now))
    assert {status.shard_id for status in statuses if status.misplaced} == misplaced
    assert {status.shard_id for status in statuses.outlines() if status.misplaced} == misplaced


@pytest.mark.parametrize(
    ("owners", "reason"),
    [
        ([1, 2], ""),
        ([1, 3], "several owners are in zone a"),
        ([3, 4], "several owners are in zone a"),
        ([1, 5], "1 copy misplaced"),
        ([4, 5], "2 copies misplaced"),
    ],
)
def test_a_shared_zone_counts_only_if_a_rebalance_would_move_a_copy_out_of_it(owners, reason):
    """Only nodes 1 and 2 match, and only node 5 is in another zone. The other policy has no node selector."""
    cluster = ClusterBuilder()
    for node in range(1, 6):
        cluster.node(node, labels={"zone": "b" if node == 5 else "a", "disk": "ssd" if node <= 2 else "hdd"})
    for number, selector in enumerate(({"disk": "ssd"}, {})):
        cluster.policy(*POLICIES[number], node_selector=selector)
        cluster.group(number + 1, POLICIES[number], NOW, {number + 1: list(map(owner, owners))})
    snapshot = cluster.snapshot()
    statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, NOW))
    reasons = {status.shard_id: status.reason for status in statuses}
    assert reasons == {1: reason, 2: "" if 5 in owners else "several owners are in zone a"}


def test_after_a_commit_the_work_does_not_depend_on_the_number_of_groups(monkeypatch):
    def count_parsed(groups):
        cluster = ClusterBuilder()
        cluster.node(1)
        cluster.policy(*POLICIES[0], replicas=1)
        for group in range(1, groups + 1):
            cluster.group(group, POLICIES[0], group * WEEK, {group: [owner(1, since=group)]})
        before = cluster.snapshot()
        before.shard_index()
        cluster.group(7, POLICIES[0], 7 * WEEK, {7: [owner(1, "failed")]})
        after, parsed, parse = commit_groups(before, cluster.snapshot(), [7]), [], codec.parse_group
        with monkeypatch.context() as patch:
            patch.setattr(codec, "parse_group", lambda value: parsed.append(value) or parse(value))
            worst = evaluate_statuses(after, ShardStatusBuilder.of(after, NOW))[:2]
        assert [(status.shard_id, status.health) for status in worst] == [(7, "unavailable"), (groups, "ok")]
        return len(parsed)

    assert count_parsed(300) == count_parsed(10) > 0


@pytest.mark.long
def test_index_follows_a_commit_that_changes_most_groups():
    def on_node(node):
        cluster = ClusterBuilder()
        cluster.policy(*POLICIES[0])
        for group in range(1, 1201):
            cluster.group(group, POLICIES[0], group * WEEK, {group: [owner(node)]})
        return cluster.snapshot()

    def count_patterns(snapshot):
        (patterns,) = snapshot.shard_index().sections.values()
        return {pattern: len(refs) for pattern, refs in patterns.items()}

    before = on_node(1)
    assert count_patterns(before) == {(1,): 1200}
    assert count_patterns(commit_groups(before, on_node(2), range(1, 1101))) == {(1,): 100, (2,): 1100}


def test_an_owner_that_a_program_has_built_shows_its_storage_problem():
    problem = StorageProblem(kind=StorageProblemKind.FULL)
    details = OwnerDetails(owner(1), NodeAvailability.LIVE, serves=True, storage_problem=problem)
    assert (details.node_state, health_of((details,), ready=1, wanted=1)) == ("disk full", "degraded")
