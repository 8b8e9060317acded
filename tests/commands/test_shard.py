"""Commands for the owners of a shard: all transitions of the table in `etcdmeta.model.states`, and no others."""

from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.commands.node import BeginNodeRemoval, UpdateNode
from etcdmeta.commands.shard import BeginCopy, CancelCopy, FailOwner, FinishCopy, RemoveOwner, SetOwnerStatus
from etcdmeta.errors import (
    InvalidInput,
    NodeNotFound,
    NodeUnavailable,
    OwnerExists,
    OwnerNotFound,
    Refused,
    ServiceWouldEnd,
    ShardNotFound,
    StaleAttempt,
    TransitionRefused,
)
from etcdmeta.model.entities import ShardGroup, ShardOwner
from etcdmeta.model.states import OWNER_STATUSES, SERVING_STATUSES, NodeState, OwnerStatus
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import Compare, Delete, Put

MONDAY = 1_795_392_000 * 10**9
SHARD = 50
ACTIVE, COPYING, LEAVING, FAILED = map(OwnerStatus, ("active", "copying", "leaving", "failed"))
GROUP_KEY = keys.group(1, 1, MONDAY, 40)


def put_owners(cluster, *owners: ShardOwner | tuple[int, str], replicas: int = 2, last_attempt: int = 5) -> None:
    """Adds four nodes, and shard 50 in group 40 with these owners. A copying owner also has a progress record."""
    if not cluster.snapshot.nodes():
        cluster.add_nodes(4)
        cluster.add_database(replicas=replicas)
    made = [
        o
        if isinstance(o, ShardOwner)
        else ShardOwner(node_id=o[0], status=o[1], source=9 if o[1] == COPYING else None, attempt=5)
        for o in owners
    ]
    cluster.put_group(
        ShardGroup(
            id=40,
            database_id=1,
            policy_id=1,
            start=MONDAY,
            end=MONDAY + 10**15,
            shards=({"id": SHARD, "owners": tuple(made), "last_attempt": last_attempt},),
        )
    )
    for owner in made:
        if owner.status == COPYING:
            cluster.write([Put(progress(owner.node_id), b"")])


def progress(node_id: int) -> bytes:
    return keys.progress(1, 1, SHARD, node_id)


def owner(cluster, node_id: int) -> ShardOwner | None:
    return cluster.snapshot.shard(SHARD).owner(node_id)


def compare_group(cluster) -> Compare:
    return Compare.mod_revision(GROUP_KEY, cluster.snapshot.group(40).mod_revision)


def compare_policy(cluster) -> Compare:
    return Compare.mod_revision(keys.policy_info(1, 1), cluster.snapshot.policy("metrics").mod_revision)


def compare_node(cluster, node_id: int) -> Compare:
    return Compare.mod_revision(keys.node(node_id), cluster.snapshot.node(node_id).mod_revision)


# --- Set the status. All other conditions are fulfilled, so only the table decides.

ALLOWED = {(before, after) for before, info in OWNER_STATUSES.items() for after in info.next if after is not None}


def set_status(status: OwnerStatus) -> SetOwnerStatus:
    return SetOwnerStatus(shard_id=SHARD, node_id=3, status=status, source=1 if status == COPYING else None)


@pytest.mark.parametrize(("before", "after"), sorted(ALLOWED - {(FAILED, ACTIVE)}))
def test_set_status_allows_each_transition(cluster, before, after) -> None:
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE), (3, before))
    cluster.run(set_status(after))
    changed = owner(cluster, 3)
    assert (changed.status, changed.since) == (after, cluster.now)
    assert bool(cluster.snapshot.shard(SHARD).data_losses) == ((before, after) == (COPYING, ACTIVE))


FORCE_ACTIVE = SetOwnerStatus(shard_id=SHARD, node_id=3, status=ACTIVE, force=True, reason="best copy")


@pytest.mark.parametrize(("other", "force"), [(ACTIVE, True), (LEAVING, True), ("resting", True), (FAILED, False)])
def test_failed_owner_becomes_active_only_by_force_and_as_the_last_resort(cluster, other, force) -> None:
    put_owners(cluster, (1, other), (3, FAILED))
    with pytest.raises(TransitionRefused):
        cluster.prepare(FORCE_ACTIVE.model_copy(update={"force": force}))


def test_forced_owner_ends_running_copies_and_its_old_attempt(cluster) -> None:
    put_owners(cluster, (1, COPYING), (3, FAILED))
    cluster.run(FORCE_ACTIVE)
    assert (owner(cluster, 1).status, owner(cluster, 3).status) == (FAILED, ACTIVE)
    assert cluster.snapshot.progress(SHARD, 1) is None
    with pytest.raises(StaleAttempt):
        cluster.prepare(FailOwner(shard_id=SHARD, node_id=3, attempt=5, reason="late", force=True))


def test_shard_keeps_its_latest_data_losses(cluster) -> None:
    put_owners(cluster, (3, ACTIVE))
    for reason in "abcd":
        cluster.run(FailOwner(shard_id=SHARD, node_id=3, reason="r", force=True))
        cluster.run(FORCE_ACTIVE.model_copy(update={"reason": reason}))
    assert [loss.cause[-3:] for loss in cluster.snapshot.shard(SHARD).data_losses] == ["(b)", "(c)", "(d)"]


@pytest.mark.parametrize(
    ("before", "after"),
    [pair for pair in product(OwnerStatus, repeat=2) if pair not in ALLOWED and pair[0] != pair[1]],
)
def test_set_status_refuses_other_transitions_even_with_force(cluster, before, after) -> None:
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE), (3, before))
    for command in (set_status(after), set_status(after).model_copy(update={"force": True, "reason": "by hand"})):
        with pytest.raises((TransitionRefused, OwnerExists)):
            cluster.prepare(command)


@pytest.mark.parametrize("status", [ACTIVE, LEAVING, FAILED])
def test_setting_the_same_status_again_changes_nothing(cluster, status) -> None:
    put_owners(cluster, (1, ACTIVE), (3, status))
    transaction = cluster.run(set_status(status))
    assert (transaction.changed, transaction.result) == (False, {"shard_id": SHARD, "node_id": 3, "attempt": 5})


@pytest.mark.parametrize("after", [ACTIVE, LEAVING, FAILED])
def test_new_owner_must_begin_with_a_copy(cluster, after) -> None:
    put_owners(cluster, (1, ACTIVE))
    with pytest.raises(OwnerNotFound):
        cluster.prepare(set_status(after))
    assert cluster.run(set_status(COPYING)).result["attempt"] == 6


def test_status_of_a_newer_version_is_not_changed(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), (3, "pondering"))
    for command in (
        set_status(ACTIVE),
        set_status(FAILED),
        set_status(COPYING),
        FailOwner(shard_id=SHARD, node_id=3, reason="r"),
        CancelCopy(shard_id=SHARD, node_id=3),
        FinishCopy(shard_id=SHARD, node_id=3, attempt=5),
        RemoveOwner(shard_id=SHARD, node_id=3, force=True, reason="r", allow_last=True),
    ):
        with pytest.raises(TransitionRefused, match="newer version"):
            cluster.prepare(command)
    assert owner(cluster, 3).status == "pondering"


@pytest.mark.parametrize(
    ("fields", "rule"),
    [
        ({"status": "best"}, "'active', 'copying'"),
        ({"status": COPYING}, "--source NODE"),
        ({"status": ACTIVE, "source": 1}, "omit the source"),
        ({"status": FAILED, "force": True}, "needs a reason"),
        ({"status": FAILED, "reason": "x" * 1025}, "at most 1024 bytes"),
        ({"status": FAILED, "reason": "two\nlines"}, "one printable line"),
    ],
)
def test_set_status_refuses_invalid_input(cluster, fields, rule) -> None:
    put_owners(cluster, (1, ACTIVE), (3, ACTIVE))
    with pytest.raises(InvalidInput, match=rule):
        cluster.prepare(SetOwnerStatus(shard_id=SHARD, node_id=3, **fields))


def test_failure_always_has_a_reason(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE), (3, ACTIVE))
    cluster.run(set_status(FAILED))
    assert owner(cluster, 3).reason == "set by hand"
    cluster.run(SetOwnerStatus(shard_id=SHARD, node_id=2, status=FAILED, reason="disk full"))
    assert owner(cluster, 2).reason == "disk full"


# --- Begin a copy


def test_begin_copy(cluster) -> None:
    put_owners(cluster, (1, LEAVING))
    compares = {
        compare_group(cluster),
        compare_node(cluster, 1),
        compare_node(cluster, 3),
        Compare.absent(progress(3)),
    }
    transaction = cluster.run(BeginCopy(shard_id=SHARD, source=1, target=3))
    assert set(transaction.compares) == compares
    assert transaction.result == {"shard_id": SHARD, "node_id": 3, "attempt": 6}
    assert owner(cluster, 3) == ShardOwner(node_id=3, status=COPYING, source=1, attempt=6, since=cluster.now)
    assert cluster.snapshot.shard(SHARD).last_attempt == 6
    report = cluster.snapshot.progress(SHARD, 3)
    assert (report.attempt, report.bytes_done, report.updated) == (6, None, cluster.now)


def test_failed_owner_begins_a_new_attempt(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), ShardOwner(node_id=3, status=FAILED, source=2, attempt=4, reason="disk full"))
    cluster.run(BeginCopy(shard_id=SHARD, source=1, target=3))
    assert owner(cluster, 3) == ShardOwner(node_id=3, status=COPYING, source=1, attempt=6, since=cluster.now)


def test_beginning_the_same_copy_again_changes_nothing(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE))
    first = cluster.run(BeginCopy(shard_id=SHARD, source=1, target=3))
    again = cluster.run(BeginCopy(shard_id=SHARD, source=1, target=3))
    assert (again.changed, again.result) == (False, first.result)
    with pytest.raises(OwnerExists, match="cancel the copy first"):
        cluster.prepare(BeginCopy(shard_id=SHARD, source=2, target=3))


@pytest.mark.parametrize(
    ("shard", "source", "target", "error"),
    [
        (99, 1, 3, ShardNotFound),
        (SHARD, 3, 3, InvalidInput),
        (SHARD, 4, 3, OwnerNotFound),
        (SHARD, 1, 99, NodeNotFound),
        (SHARD, 1, 2, OwnerExists),
    ],
)
def test_begin_copy_refuses_invalid_input(cluster, shard, source, target, error) -> None:
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE))
    with pytest.raises(error):
        cluster.prepare(BeginCopy(shard_id=shard, source=source, target=target))


@pytest.mark.parametrize("status", [COPYING, FAILED])
def test_source_must_serve(cluster, status) -> None:
    put_owners(cluster, (1, ACTIVE), (2, status))
    with pytest.raises(TransitionRefused, match=status):
        cluster.prepare(BeginCopy(shard_id=SHARD, source=2, target=3))


@pytest.mark.parametrize("before", [None, FAILED])
@pytest.mark.parametrize("state", [NodeState.DRAINING, NodeState.REMOVING])
def test_target_must_accept_shards(cluster, before, state) -> None:
    put_owners(cluster, (1, ACTIVE), *([] if before is None else [(3, before)]))
    transaction = cluster.prepare(BeginCopy(shard_id=SHARD, source=1, target=3))
    cluster.run(BeginNodeRemoval(node_id=3) if state == NodeState.REMOVING else UpdateNode(node_id=3, state=state))
    with pytest.raises(NodeUnavailable, match=state):
        cluster.prepare(BeginCopy(shard_id=SHARD, source=1, target=3))
    assert not cluster.commit(transaction), "the transaction prepared before fails, too"


def test_source_may_be_draining(cluster) -> None:
    put_owners(cluster, (1, ACTIVE))
    cluster.run(UpdateNode(node_id=1, state=NodeState.DRAINING))
    assert cluster.run(BeginCopy(shard_id=SHARD, source=1, target=3)).changed


# --- Finish a copy


def test_finish_copy(cluster) -> None:
    put_owners(cluster, (1, ACTIVE))
    attempt = cluster.run(BeginCopy(shard_id=SHARD, source=1, target=3)).result["attempt"]
    cluster.now += 1
    compare = compare_group(cluster)
    transaction = cluster.run(FinishCopy(shard_id=SHARD, node_id=3, attempt=attempt))
    assert transaction.compares == (compare,)
    assert Delete(progress(3)) in transaction.writes
    assert owner(cluster, 3) == ShardOwner(node_id=3, status=ACTIVE, attempt=attempt, since=cluster.now)
    assert not cluster.run(FinishCopy(shard_id=SHARD, node_id=3, attempt=attempt)).changed


@pytest.mark.parametrize("end", ["cancelled", "failed", "begun anew", "cancelled and begun anew"])
def test_stale_attempt_cannot_finish(cluster, end) -> None:
    put_owners(cluster, (1, ACTIVE))
    begin = BeginCopy(shard_id=SHARD, source=1, target=3)
    attempt = cluster.run(begin).result["attempt"]
    stale = cluster.prepare(FinishCopy(shard_id=SHARD, node_id=3, attempt=attempt))
    if "cancelled" in end:
        cluster.run(CancelCopy(shard_id=SHARD, node_id=3))
    else:
        cluster.run(FailOwner(shard_id=SHARD, node_id=3, reason="connection lost", attempt=attempt))
    if "begun" in end:
        assert cluster.run(begin).result["attempt"] == attempt + 1
    assert not cluster.commit(stale)
    with pytest.raises(StaleAttempt):
        cluster.prepare(FinishCopy(shard_id=SHARD, node_id=3, attempt=attempt))


def test_finishing_again_while_the_owner_is_leaving_changes_nothing(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), (3, LEAVING))
    assert not cluster.run(FinishCopy(shard_id=SHARD, node_id=3, attempt=5)).changed


@pytest.mark.parametrize(
    ("node", "attempt", "error"), [(3, 0, InvalidInput), (4, 99, OwnerNotFound), (3, 99, StaleAttempt)]
)
def test_finish_copy_refuses_invalid_input(cluster, node, attempt, error) -> None:
    put_owners(cluster, (1, ACTIVE), (3, COPYING))
    with pytest.raises(error):
        cluster.prepare(FinishCopy(shard_id=SHARD, node_id=node, attempt=attempt))


# --- Fail


@pytest.mark.parametrize("before", [COPYING, ACTIVE])
def test_fail_owner(cluster, before) -> None:
    put_owners(cluster, (1, ACTIVE), (3, before))
    compare = compare_group(cluster)
    transaction = cluster.run(FailOwner(shard_id=SHARD, node_id=3, reason="disk full"))
    failed = owner(cluster, 3)
    assert transaction.compares == (compare,)
    assert (failed.status, failed.reason, failed.attempt) == (FAILED, "disk full", 5)
    assert (Delete(progress(3)) in transaction.writes) == (before == COPYING)
    again = cluster.run(FailOwner(shard_id=SHARD, node_id=3, reason="other"))
    assert not again.changed
    assert owner(cluster, 3).reason == "disk full"


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"reason": " "}, InvalidInput),
        ({"reason": "r", "attempt": 4}, StaleAttempt),
        ({"reason": "r", "node_id": 4}, OwnerNotFound),
        ({"reason": "r", "shard_id": 99}, ShardNotFound),
    ],
)
def test_fail_owner_refuses_invalid_input(cluster, fields, error) -> None:
    put_owners(cluster, (1, ACTIVE), (3, COPYING))
    with pytest.raises(error):
        cluster.prepare(FailOwner(**{"shard_id": SHARD, "node_id": 3, **fields}))


def test_leaving_owner_can_fail_while_another_one_serves(cluster) -> None:
    put_owners(cluster, (1, LEAVING), (3, LEAVING))
    cluster.run(FailOwner(shard_id=SHARD, node_id=3, reason="r"))
    assert owner(cluster, 3).status == FAILED
    with pytest.raises(ServiceWouldEnd):
        cluster.prepare(FailOwner(shard_id=SHARD, node_id=1, reason="r"))


@pytest.mark.parametrize("other", [COPYING, FAILED])
def test_last_serving_owner_can_only_fail_by_force(cluster, other) -> None:
    put_owners(cluster, (1, other), (3, ACTIVE))
    by_hand = SetOwnerStatus(shard_id=SHARD, node_id=3, status=FAILED, reason="r")
    for command in (FailOwner(shard_id=SHARD, node_id=3, reason="r"), by_hand):
        with pytest.raises(ServiceWouldEnd):
            cluster.prepare(command)
        assert cluster.prepare(command.model_copy(update={"force": True})).changed


def test_leaving_owner_counts_as_serving(cluster) -> None:
    put_owners(cluster, (1, LEAVING), (3, ACTIVE))
    assert cluster.run(FailOwner(shard_id=SHARD, node_id=3, reason="r")).changed


# --- Cancel a copy


@pytest.mark.parametrize("command", [CancelCopy, RemoveOwner])
@pytest.mark.parametrize("before", [COPYING, FAILED])
def test_cancel_copy(cluster, before, command) -> None:
    put_owners(cluster, (1, ACTIVE), (3, before))
    compares = {compare_group(cluster), compare_policy(cluster)}
    transaction = cluster.run(command(shard_id=SHARD, node_id=3))
    assert set(transaction.compares) == compares
    assert owner(cluster, 3) is None
    assert (Delete(progress(3)) in transaction.writes) == (before == COPYING)
    assert cluster.snapshot.shard(SHARD).last_attempt == 5


@pytest.mark.parametrize("before", [ACTIVE, LEAVING])
def test_serving_owner_cannot_be_cancelled(cluster, before) -> None:
    put_owners(cluster, (1, ACTIVE), (3, before))
    with pytest.raises(TransitionRefused, match="no copy to cancel"):
        cluster.prepare(CancelCopy(shard_id=SHARD, node_id=3))


@pytest.mark.parametrize("before", [COPYING, FAILED])
def test_only_the_given_attempt_is_cancelled(cluster, before) -> None:
    put_owners(cluster, (1, ACTIVE), (3, before))
    attempt = owner(cluster, 3).attempt
    for other in (attempt - 1, attempt + 1):
        with pytest.raises(StaleAttempt):
            cluster.prepare(CancelCopy(shard_id=SHARD, node_id=3, attempt=other))
    assert cluster.run(CancelCopy(shard_id=SHARD, node_id=3, attempt=attempt)).result["attempt"] == attempt


# --- Remove

FORCE = {"force": True, "reason": "disk lost"}
FORCE_LAST = {**FORCE, "allow_last": True}


@pytest.mark.parametrize(
    ("replicas", "others", "before", "needs"),
    [
        # enough active owners remain
        (1, [ACTIVE], ACTIVE, {}),
        (2, [ACTIVE, ACTIVE], LEAVING, {}),
        # fewer owners remain: needs force
        (2, [ACTIVE], ACTIVE, FORCE),
        (2, [ACTIVE], LEAVING, FORCE),
        (2, [ACTIVE, LEAVING], LEAVING, FORCE),
        (1, [LEAVING], ACTIVE, FORCE),
        # no serving owner remains: also needs allow_last
        (1, [], ACTIVE, FORCE_LAST),
        (1, [], LEAVING, FORCE_LAST),
        (1, [COPYING], ACTIVE, FORCE_LAST),
        (1, [FAILED], LEAVING, FORCE_LAST),
    ],
)
def test_remove_owner(cluster, replicas, others, before, needs) -> None:
    nodes = [1, 2, 4]
    put_owners(cluster, *zip(nodes, others, strict=False), (3, before), replicas=replicas)
    command = RemoveOwner(shard_id=SHARD, node_id=3)
    for consent in ({}, {"allow_last": True}, FORCE, FORCE_LAST):
        if needs.items() <= consent.items():
            break
        with pytest.raises(ServiceWouldEnd):
            cluster.prepare(command.model_copy(update=consent))
    compares = {compare_group(cluster), compare_policy(cluster)}
    transaction = cluster.run(command.model_copy(update=needs))
    assert set(transaction.compares) == compares
    assert owner(cluster, 3) is None
    assert (not needs) or "disk lost" in transaction.summary


def test_force_needs_a_reason(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), (3, ACTIVE))
    with pytest.raises(InvalidInput, match="force needs a reason"):
        cluster.prepare(RemoveOwner(shard_id=SHARD, node_id=3, force=True))


def test_remove_owner_fails_if_the_policy_changed(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), (3, ACTIVE), replicas=1)
    transaction = cluster.prepare(RemoveOwner(shard_id=SHARD, node_id=3))
    cluster.alter_policy(replicas=2)
    assert not cluster.commit(transaction)


def test_two_clients_cannot_remove_the_last_two_owners(cluster) -> None:
    put_owners(cluster, (1, ACTIVE), (3, ACTIVE), replicas=1)
    transactions = [cluster.prepare(RemoveOwner(shard_id=SHARD, node_id=node)) for node in (1, 3)]
    assert [cluster.commit(transaction) for transaction in transactions] == [True, False]


def test_removing_the_last_owner_of_a_group_deletes_the_group(cluster) -> None:
    put_owners(cluster, (3, ACTIVE))
    transaction = cluster.run(RemoveOwner(shard_id=SHARD, node_id=3, **FORCE_LAST))
    group = cluster.snapshot.group(40)
    assert group.deleted_at == cluster.now
    assert "marked as deleted" in transaction.notices[0]
    assert cluster.snapshot.policy("metrics").group_at(MONDAY) is None


def test_group_with_owners_in_another_shard_is_kept(cluster) -> None:
    put_owners(cluster, (3, ACTIVE))
    group = cluster.snapshot.group(40)
    more = cluster.put_group(
        group.model_copy(update={"shards": (*group.shards, group.shards[0].model_copy(update={"id": SHARD + 1}))})
    )
    assert len(more.shards) == 2
    transaction = cluster.run(RemoveOwner(shard_id=SHARD, node_id=3, **FORCE_LAST))
    assert not cluster.snapshot.group(40).is_deleted
    assert transaction.notices == (f"shard {SHARD} has no owners any more",)


def test_unknown_fields_of_a_newer_version_are_kept(cluster) -> None:
    """The group, the shard and the owner each have one."""
    put_owners(cluster, (1, ACTIVE), (3, ACTIVE))
    stored = pb.ShardGroup.FromString(cluster.snapshot.group(40).stored)
    unknown = b"\xfa\x3e\x05hello"  # field 1007
    stored.shards[0].owners[1].MergeFromString(unknown)
    stored.shards[0].MergeFromString(unknown)
    stored.MergeFromString(unknown)
    cluster.write([Put(GROUP_KEY, stored.SerializeToString())])
    cluster.run(set_status(LEAVING))
    assert cluster.snapshot.group(40).stored.count(unknown) == 3


# --- Any sequence of commands

NODE = st.integers(1, 4)
ATTEMPT = st.integers(1, 8)
COMMAND = st.one_of(
    st.builds(BeginCopy, shard_id=st.just(SHARD), source=NODE, target=NODE),
    st.builds(FinishCopy, shard_id=st.just(SHARD), node_id=NODE, attempt=ATTEMPT),
    st.builds(FailOwner, shard_id=st.just(SHARD), node_id=NODE, reason=st.just("r")),
    st.builds(CancelCopy, shard_id=st.just(SHARD), node_id=NODE),
    st.builds(RemoveOwner, shard_id=st.just(SHARD), node_id=NODE),
    st.builds(SetOwnerStatus, shard_id=st.just(SHARD), node_id=NODE, status=st.sampled_from(OwnerStatus)),
)


@settings(deadline=None)
@given(steps=st.lists(st.tuples(COMMAND, st.booleans()), max_size=30))
def test_shard_always_has_a_serving_owner_and_attempts_increase(make_cluster, steps) -> None:
    """Some transactions are committed after the next one."""
    cluster = make_cluster()
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE), replicas=1)
    held, last = None, 5
    for command, hold in steps:
        try:
            transaction = cluster.prepare(command)
        except (Refused, OwnerNotFound, InvalidInput):
            continue
        if hold:
            held = transaction
            continue
        assert cluster.commit(transaction)
        if held is not None:
            cluster.commit(held)
            held = None
        shard = cluster.snapshot.shard(SHARD)
        nodes = [o.node_id for o in shard.owners]
        assert any(o.status in SERVING_STATUSES for o in shard.owners)
        assert len(set(nodes)) == len(nodes)
        assert shard.last_attempt >= last
        assert all(o.attempt <= shard.last_attempt for o in shard.owners)
        copying = {o.node_id for o in shard.owners if o.status == COPYING}
        assert {node for node in range(1, 5) if progress(node) in cluster.kvs} == copying
        last = shard.last_attempt
