"""Hypothesis strategies for every record that can be stored."""

from __future__ import annotations

from hypothesis import strategies as st

from etcdmeta.model.custom_records import CustomRecord
from etcdmeta.model.drop_records import Drop, SeenDrops
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import (
    ClockReport,
    ClusterRecord,
    ContinuousQuery,
    CopyProgress,
    Database,
    DiskUsage,
    EpochStart,
    Grant,
    Import,
    ImportState,
    JobReport,
    Liveness,
    Node,
    NodeLoad,
    OtherEtcdReport,
    Record,
    RestoreDoubt,
    RestoreNotice,
    RetentionPolicy,
    Shard,
    ShardGroup,
    ShardOwner,
    StorageProblem,
    StorageProblemKind,
    Subscription,
    User,
)
from etcdmeta.model.files_after_restore_record import FileReport, MergeState, UnlistedRange
from etcdmeta.model.jobs import JobRecord
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.names import text_from_bytes
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanLimits, PlanState
from etcdmeta.model.size_record import SizeReport
from etcdmeta.model.starts_record import DoubtReport, NodeStarts, Pulls
from etcdmeta.model.states import NodeState, OwnerStatus, Privilege, SubscriptionMode
from etcdmeta.model.verification_record import FileCheck, Finding, Verification, VerificationAnswer, VerifiedSpan

ids = st.integers(0, 2**64 - 1)
times = st.integers(-(2**63), 2**63 - 1)
u32 = st.integers(0, 2**32 - 1)
durations = st.integers(0, 2**63 - 1).map(Duration)
names = st.one_of(
    st.binary(max_size=40).map(text_from_bytes),  # old InfluxDB files may contain any bytes
    st.text(st.characters(exclude_categories=("Cs",)), max_size=20),
    st.sampled_from(["", ".", "..", "/", "a/b", "%2F", "=", "\0", "\udcff", "עברית", "🦀", "x" * 256]),
)
words = st.text(st.characters(exclude_categories=("Cs",)), min_size=1, max_size=12)


def _optional(of: st.SearchStrategy[int]) -> st.SearchStrategy[int | None]:
    return st.none() | of


owners = st.builds(
    ShardOwner,
    node_id=ids,
    # Not the empty string: it is the stored form of "active".
    status=st.sampled_from(OwnerStatus) | words,
    source=st.none() | st.integers(1, 2**64 - 1),  # not 0: it is the stored form of None
    attempt=ids,
    since=_optional(times),
    reason=words | st.just(""),
    damage=words | st.just(""),
    damage_accepted=st.booleans(),
    faulty_source=ids,
    healing_problem=words | st.just(""),
    holders=st.lists(ids, max_size=2).map(tuple),
    lacks_points=st.booleans(),
)
findings = st.lists(
    st.builds(
        Finding, shard_id=ids, time=times, node_id=ids, sent_rows=ids, withheld_rows=ids, problem=words | st.just("")
    ),
    max_size=3,
).map(tuple)
shards = st.builds(
    Shard,
    id=ids,
    owners=st.lists(owners, max_size=4, unique_by=lambda owner: owner.node_id).map(tuple),
    last_attempt=ids,
    drop_attempt=ids,
    named_loss=times,
    damaged_holders=st.lists(ids, max_size=2).map(tuple),
    salvaged_holders=st.lists(ids, max_size=2).map(tuple),
    former_owners=st.lists(ids, max_size=2).map(tuple),
    restore_doubt=_optional(st.builds(RestoreDoubt, epoch=ids, complete=st.tuples(ids), freed=st.tuples(ids))),
)
groups = st.builds(
    ShardGroup,
    id=ids,
    database_id=ids,
    policy_id=ids,
    start=times,
    end=times,
    deleted_at=_optional(times),
    truncated_at=_optional(times),
    exceeded_max_size=st.integers(0, 2**64 - 1),
    shards=st.lists(shards, max_size=3, unique_by=lambda shard: shard.id).map(tuple),
)

positive = st.integers(1, 2**32 - 1)
counts = st.dictionaries(ids, u32, max_size=4)
moves = st.builds(Move, shard_id=ids, from_node=ids, to_node=ids, source=ids, size=_optional(ids))

RECORDS: dict[type[Record], st.SearchStrategy[Record]] = {
    ClusterRecord: st.builds(
        ClusterRecord,
        cluster_id=ids,
        epoch=ids,
        oldest_reader=u32,
        oldest_writer=u32,
        generation_base=ids,
        ledger_floor=times,
        read_only=st.booleans(),
        epochs=st.lists(st.builds(EpochStart, epoch=ids, parent=ids, supersedes=st.tuples(ids)), max_size=2).map(tuple),
        restore_notice=_optional(st.builds(RestoreNotice, epoch=ids, lost_epochs=st.tuples(ids), noticed_at=times)),
        held=st.booleans(),
        ids_before_restore=st.dictionaries(words, ids, max_size=2),
    ),
    MovePlan: st.builds(
        MovePlan,
        id=ids,
        kind=st.sampled_from(PlanKind) | words,
        state=st.sampled_from(PlanState) | words,
        reason=words,
        author=words,
        created_at=times,
        changed_at=times,
        moves=ids,
        pages=u32,
        limits=st.builds(PlanLimits, per_target=positive, per_source=positive, at_once=positive),
        subjects=st.lists(ids, max_size=3).map(tuple),
        replacement=ids,
        remove_subjects=st.booleans(),
        prior_states=st.dictionaries(ids, words, max_size=3),
        before=counts,
        after=counts,
        undoes=ids,
        undone_by=ids,
        note=words,
        relieved=st.dictionaries(ids, ids, max_size=2),
    ),
    Import: st.builds(
        Import,
        id=ids,
        state=st.sampled_from(ImportState) | words,
        digest=st.binary(max_size=32),
        source=words,
        author=words,
        started_at=times,
        changed_at=times,
        planned_at=times,
        first_database=ids,
        databases=u32,
        first_policy=ids,
        policies=u32,
        first_user=ids,
        users=u32,
        first_group=ids,
        first_shard=ids,
        groups=ids,
        records=ids,
        nodes=st.dictionaries(ids, ids, max_size=3),
        new_nodes=st.lists(ids, max_size=3).map(tuple),
        raised=st.dictionaries(words, ids, max_size=3),
        shown=st.booleans(),
    ),
    Node: st.builds(
        Node,
        id=ids,
        host=words,
        labels=st.dictionaries(words, words, max_size=3),
        state=st.sampled_from(NodeState) | words,
        identity_hash=st.binary(max_size=32),
        reports_liveness=st.booleans(),
        joined_at=times,
        down_since=times,
        runs_no_queries=st.booleans(),
        has_rows=st.booleans(),
        weight=st.just(1.0) | st.floats(allow_nan=False),
        agent_weight=_optional(st.just(1.0) | st.floats(allow_nan=False)),
    ),
    User: st.builds(User, id=ids, name=names, admin=st.booleans()),
    Database: st.builds(Database, id=ids, name=names, default_policy_id=ids),
    RetentionPolicy: st.builds(
        RetentionPolicy,
        id=ids,
        database_id=ids,
        name=names,
        replicas=u32,
        auto_replicas=u32,
        duration=durations,
        group_duration=durations,
        shards_per_group=u32,
        shard_size=st.integers(0, 2**64 - 1),
        max_size=st.integers(0, 2**64 - 1),
        node_selector=st.dictionaries(words, words, max_size=3),
        move_after=durations,
        move_to=st.dictionaries(words, words, max_size=3),
    ),
    ShardGroup: groups,
    ContinuousQuery: st.builds(ContinuousQuery, database_id=ids, name=names, query=names, place=u32),
    CustomRecord: st.builds(CustomRecord, database_id=ids, name=names, text=names, version=ids),
    Subscription: st.builds(
        Subscription,
        database_id=ids,
        policy_id=ids,
        name=names,
        mode=st.sampled_from(SubscriptionMode) | words,
        destinations=st.lists(words, max_size=3).map(tuple),
        place=u32,
    ),
    Grant: st.builds(Grant, database_id=ids, user_id=ids, privilege=st.sampled_from(Privilege) | words),
    FileReport: st.builds(
        FileReport,
        node_id=ids,
        epoch=ids,
        is_final=st.booleans(),
        is_checked=st.booleans(),
        unlisted=st.lists(st.builds(UnlistedRange, policy_id=ids, policy=names, start=times), max_size=2).map(tuple),
        merge=st.sampled_from(MergeState) | words,
        failure=words,
        **dict.fromkeys(
            ("shards", "kept", "released", "merged_shards", "merged_sources", "failed_shards", "failed_sources"),
            st.lists(ids, max_size=3).map(tuple),
        ),
    ),
    Verification: st.builds(
        Verification,
        **dict.fromkeys(("node_id", "starts", "running_count", "epoch", "repaired_rows", "request"), ids),
        revision=times,
        reported_at=times,
        verified=st.lists(st.builds(VerifiedSpan, first_shard=ids, last_shard=ids, time=times), max_size=3).map(tuple),
        findings=findings,
        requested_shards=st.lists(ids, max_size=3).map(tuple),
        answer=st.none()
        | st.builds(VerificationAnswer, request=ids, done=ids, is_finished=st.booleans(), findings=findings),
        file_check=st.none() | st.builds(FileCheck, starts=ids, request=ids, answered=ids, problem=words),
        deletion_offer=ids,
    ),
    Leftovers: st.builds(
        Leftovers,
        node_id=ids,
        epoch=ids,
        batches=st.lists(
            st.builds(
                LeftoverBatch,
                delete_at=_optional(times),
                shards=st.lists(ids, max_size=3).map(tuple),
                problem=words | st.just(""),
            ),
            max_size=3,
        ).map(tuple),
        due=st.lists(ids, max_size=3).map(tuple),
        discarded=st.lists(ids, max_size=3).map(tuple),
        grace=_optional(times),
    ),
    SizeReport: st.builds(
        SizeReport,
        node_id=ids,
        page=ids,
        shards=st.lists(ids, max_size=3).map(tuple),
        sizes=st.lists(ids, max_size=3).map(tuple),
        settled=st.dictionaries(ids, ids, max_size=3),
        found_bytes=_optional(ids),
        most_bytes=_optional(ids),
        has_settled=st.booleans(),
    ),
    NodeStarts: st.builds(
        NodeStarts,
        node_id=ids,
        count=ids,
        start_id=ids,
        doubts=_optional(
            st.builds(
                DoubtReport,
                has_all_shards=st.booleans(),
                shards=st.lists(ids, max_size=3).map(tuple),
                pulls=st.lists(st.builds(Pulls, node_id=ids, shards=st.tuples(ids)), max_size=1).map(tuple),
                asked_since=times,
                written_shards=st.lists(ids, max_size=3).map(tuple),
            )
        ),
    ),
    Drop: st.builds(
        Drop,
        id=ids,
        database=words,
        policy=words,
        was_default=st.booleans(),
        owners=st.lists(ids, max_size=3).map(tuple),
    ),
    SeenDrops: st.builds(SeenDrops, node_id=ids, drop_ids=st.lists(ids, max_size=3).map(tuple)),
    JobRecord: st.builds(JobRecord, name=words, paused_at=times, reason=words, resumed_at=times),
    Liveness: st.builds(
        Liveness,
        node_id=ids,
        instance=ids,
        since=times,
        version=words,
        host=words,
        generation=ids,
        cache_age=times,
        agent_address=words,
        metrics_address=_optional(words),
        database_unchecked=st.booleans(),
        insecure=st.booleans(),
        certificate_end=times,
        certificate_setting=words,
        reports_jobs=st.booleans(),
        jobs=st.lists(st.builds(JobReport, name=words, can_run=st.booleans(), gave_up_at=times), max_size=3).map(tuple),
        load=_optional(
            st.builds(
                NodeLoad,
                points_written_per_second=st.floats(0, 1e9),
                refused_fraction=st.floats(0, 1),
                refused_database_ids=st.lists(ids, max_size=4).map(tuple),
            )
        ),
        clock_report=_optional(
            st.builds(ClockReport, question=ids, answered_revision=times, offset=times, is_corrected=st.booleans())
        ),
        other_etcd=_optional(
            st.builds(OtherEtcdReport, node_ids=st.lists(ids, max_size=3).map(tuple), is_successor=st.booleans())
        ),
        interruptions=st.lists(times, max_size=4).map(tuple),
        lease_seconds=u32,
        clock=times,
        schema_version=st.integers(1, 2**32 - 1),
        storage_problems=st.lists(
            st.builds(StorageProblem, kind=st.sampled_from([*StorageProblemKind, "later"]), detail=words, since=times),
            unique_by=lambda problem: problem.kind,
        ).map(tuple),
        disk=_optional(
            st.builds(DiskUsage, used_bytes=ids, free_bytes=ids, database_bytes=_optional(ids), revision=times)
        ),
    ),
    CopyProgress: st.builds(
        CopyProgress,
        database_id=ids,
        policy_id=ids,
        shard_id=ids,
        node_id=ids,
        attempt=ids,
        bytes_done=_optional(ids),
        bytes_total=_optional(ids),
        bytes_per_second=_optional(ids),
        missing_bytes=ids,
        updated=times,
    ),
}
"""A strategy for each record class. The records are new: their revisions are 0 and ``stored`` is empty."""
