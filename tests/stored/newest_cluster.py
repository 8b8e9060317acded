"""A cluster that uses every kind of record, and nearly every field.

``scripts/record-release`` lets a release store it, back it up and export it. When a kind or a field is added,
``test_newest_cluster.py`` fails until `fill_newest_cluster` uses it.
"""

from unittest.mock import patch

from etcdmeta.backup.import_source import read_source
from etcdmeta.commands.damage import (
    AcceptDamage,
    CountStart,
    CountWithoutPush,
    RaiseStartCount,
    ReportDamage,
    ReportHealingProblem,
)
from etcdmeta.commands.deletion import BeginDeletion
from etcdmeta.commands.doubts import RecordStart, ReportDoubts
from etcdmeta.commands.drops import ConfirmDrops
from etcdmeta.commands.file_check import AnswerFileCheck, RequestFileCheck
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.commands.holders import ReportDamagedLeftovers
from etcdmeta.commands.job import PauseJob, ResumeJob
from etcdmeta.commands.leftovers import DeleteLeftovers, DiscardShardFiles, ReportLeftovers
from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.commands.node import SetNodeKind
from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.commands.problem import RecordProblem
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.commands.restore_doubts import DoubtShard
from etcdmeta.commands.shard import FailOwner
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.commands.verification import AnswerVerification, ReportFinding, ReportVerified, RequestVerification
from etcdmeta.model.custom_records import CLUSTER_SCOPE, CustomRecord
from etcdmeta.model.entities import (
    ClockReport,
    DiskUsage,
    JobReport,
    Liveness,
    NodeLoad,
    NodeProblem,
    OtherEtcdReport,
    ProbeReport,
    StorageProblem,
)
from etcdmeta.placement import plan_decommission
from etcdmeta.records import codec, keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store.importer import ImportRequest, run_import
from etcdmeta.store.ledger import encode_generation
from tests.backup.sample_cluster import DAY, NOW, fill_cluster
from tests.importing.sample_sources import make_metadata, make_request
from tests.influxdb.fixture_files import FIXTURES
from tests.store.worlds import new_deadline

LATER_KEY = b"state/later/0000000000000001"
"""A record of a kind that no release knows yet."""


def fill_newest_cluster(store):
    fill_cluster(store)
    store.join_node("member:8088", bytes(32), {"zone": "c"}, weight=2)
    store.set_node_weight("member:8088", 2.5)
    store.create_database("sharded", shards_per_group=7, shard_size="1GiB", max_size="1TiB", node_selector="zone=c")
    store.alter_policy("sharded", "autogen", move_after="7d", move_to="disk=hdd")
    source = read_source(str(FIXTURES / "v0.9.6" / "small.bin"), None, now=NOW, timeout=1)
    source.select_databases({source.metadata.snapshot.databases()[0].name: "imported"})
    run_import(store, ImportRequest("small.bin", source.digest, source.metadata, {}))
    custom = CustomRecord(database_id=CLUSTER_SCOPE, name="imported", text="1", version=1)
    run_import(store, make_request(make_metadata(databases=0, users=0, nodes=(), more=(custom,))))
    _damage_shards(store)
    _expire_by_size(store)
    store.query(f"DROP SHARD {store.create_shard_group('sharded', 'autogen', NOW).shards[0].id}")
    store.propose(plan_decommission(store.snapshot(), [3]))
    store.execute(SetGateUse(node_id=1, uses_gate=True))
    _drop_unseen(store)
    store.execute(SetNodeKind(node_id=1, runs_no_queries=True, has_rows=True))
    store.execute(StartMaintenance(node_id=1, duration="1h", reason="new kernel"))
    store.execute(ResumeJob(name="means"))
    store.execute(PauseJob(name="means", reason="it needs too much memory"))
    store.execute(BeginDeletion(database="sharded", policy="", series=1, values=40, shards=6))
    store.execute(RecordProblem(kind="unreachable", since=NOW, node_ids=(1,), other_node_ids=(2,), cause="refused"))
    _restore(store)
    _verify_shards(store)
    _list_leftovers(store)
    epoch = store.snapshot().position.epoch
    store.execute(*ReportSizes.split(1, epoch, [0], {1: 9}, settled={1: 5}, found_bytes=10, most_bytes=20))
    _write_directly(store)


def _find_other_node(store, shard):
    return next(node.id for node in store.snapshot().nodes() if node.takes_shards and not shard.owner(node.id))


def _damage_shards(store):
    store.create_database("damaged", replicas=2, group_duration="1d")
    marked, retried, lost = (store.create_shard_group("damaged", "autogen", NOW + n * DAY).shards[0] for n in range(3))
    silent, other = (owner.node_id for owner in marked.owners)
    store.execute(MarkMissedWrites(node_id=silent, marks=((marked.id, 0, other),), reason="silent"))
    target = _find_other_node(store, retried)
    store.begin_copy(retried.id, retried.owners[0].node_id, target)
    store.execute(FailOwner(shard_id=retried.id, node_id=target, reason="disk full", attempt=1, by_source=True))
    store.begin_copy(retried.id, retried.owners[0].node_id, target)
    store.begin_copy(lost.id, lost.owners[0].node_id, former := _find_other_node(store, lost))
    store.cancel_copy(lost.id, former)
    for owner in lost.owners:
        store.fail_owner(lost.id, owner.node_id, "disk lost", force=True)
    store.set_owner_status(lost.id, lost.owners[0].node_id, "active", reason="nothing else is left", force=True)
    store.execute(ReportDamage(shard_id=lost.id, node_id=lost.owners[0].node_id, reason="a row was changed"))
    store.execute(AcceptDamage(shard_id=lost.id, node_id=lost.owners[0].node_id))
    store.execute(ReportHealingProblem(shard_id=lost.id, node_id=lost.owners[0].node_id, problem="no room"))
    for will_salvage in (True, False):
        store.execute(ReportDamagedLeftovers(shard_id=lost.id, node_id=former, will_salvage=will_salvage))


def _expire_by_size(store):
    store.create_database("limited", group_duration="1d", shards_per_group=1, max_size="2B")
    shards = [store.create_shard_group("limited", "autogen", NOW - n * DAY).shards[0] for n in range(3)]
    for node_id in {shard.owners[0].node_id for shard in shards}:
        sizes = {shard.id: 1 for shard in shards if shard.owner(node_id)}
        store.execute_all(list(ReportSizes.split(node_id, store.snapshot().position.epoch, [0], sizes)))
    store.execute(ExpireBySize(now=NOW, database="limited", policy="autogen"))


def _drop_unseen(store):
    store.execute(SetGateUse(node_id=2, uses_gate=True))
    policy = store.create_database("dropped", replicas=1, shards_per_group=20).default_policy
    store.create_shard_group("dropped", "autogen", NOW)
    store.drop_policy("dropped", "autogen")
    store.execute(ConfirmDrops(node_id=1, drop_ids=(policy.id,)))


def _restore(store):
    store.accept_restore()
    epoch = store.snapshot().position.epoch
    shard = store.snapshot().shard(1)
    known = {"known_epoch": 7, "known_generation": 9, "known_serving": (_find_other_node(store, shard),)}
    store.execute(DoubtShard(shard_id=1, node_id=shard.owners[0].node_id, epoch=epoch, is_freed=True, **known))
    store.execute(DoubtShard(shard_id=1, node_id=known["known_serving"][0], epoch=epoch, is_empty=True))
    checked = {
        "is_checked": True,
        "unnoted": (901,),
        "unlisted": ((2, "metrics", "autogen", NOW, NOW + DAY, (900, 901)),),
    }
    store.execute(ReportFiles(node_id=1, epoch=epoch, shards=(1, 900, 901), kept=(900, 901), **checked))
    store.release_files(1, [901])
    # Only a report of about 100,000 shards is packed, so the limit is lowered.
    with patch.object(codec, "_MAX_PLAIN_REPORT_BYTES", 0):
        store.execute(ReportFiles(node_id=2, epoch=epoch, shards=(902,), kept=(902,), is_final=True))


def _verify_shards(store):
    sender = {"node_id": 1, "epoch": store.snapshot().position.epoch}
    store.execute(CountStart(node_id=1, starts=3, checks_files=True, deletes_points=True))
    store.execute(RequestFileCheck(node_id=1))
    store.execute(AnswerFileCheck(node_id=1, request=1, problem="the disk is not mounted"))
    store.execute(RaiseStartCount(node_id=1, count=4))
    store.execute(CountWithoutPush(node_id=2, count=5))
    question = {"asked_revision": 7, "asked_since": NOW, "asked_node_ids": (1,)}
    answer = {"answered_revision": 8, "written_since": NOW, "written_shards": (1,)}
    doubts = {"has_all_shards": True, "shards": (1,), "pulls": ((1, (1,)),), "problem": "no answer"}
    store.execute(ReportDoubts(node_id=2, epoch=1, **doubts, **question, **answer))
    store.execute(RecordStart(node_id=2, start_id=2**63 + 5))
    store.execute(RequestVerification(node_id=1, shard_ids=(1, 2)))
    difference, problem = (1, NOW, 2, 900, 0, ""), (2, NOW, 2, 0, 5, "rows without a checksum differ")
    counts = {"done": 2, "compared_rows": 5000, "sent_rows": 900}
    store.execute(AnswerVerification(**sender, **counts, request=1, failed_shards=(2,), findings=(difference, problem)))
    store.execute(ReportFinding(**sender, shard_id=1, at=NOW, lacking=2, sent_rows=900, sent_tombstones=1))
    store.execute(ReportVerified(**sender, revision=store.snapshot().revision, at=NOW, spans=((1, 1, NOW),)))


def _list_leftovers(store):
    sender = {"node_id": 1, "epoch": store.snapshot().position.epoch}
    batch = {"shards": ((903,),), "delete_at": (NOW,), "problems": ("it is damaged",), "gave_intact_rows": (0,)}
    store.execute(ReportLeftovers(**sender, **batch, grace=DAY))
    store.execute(DeleteLeftovers(**sender, shard_ids=(903,)))
    store.execute(DiscardShardFiles(**sender, shard_id=904))


def _describe_agent(node_id):
    return Liveness(
        node_id=node_id,
        instance=1,
        since=NOW,
        epoch=1,
        database_problem="connection refused",
        database_down_since=NOW,
        storage_problems=(StorageProblem(kind="full", detail="no space left", since=NOW),),
        disk=DiskUsage(used_bytes=9, free_bytes=1, database_bytes=8, revision=1),
        metrics_address="member:9188",
        database_unchecked=True,
        insecure=True,
        certificate_end=NOW + 365 * DAY,
        certificate_setting="tls-cert",
        clock_report=ClockReport(question=1, answered_revision=1, offset=DAY, is_corrected=True),
        other_etcd=OtherEtcdReport(node_ids=(9,), is_successor=True),
        load=NodeLoad(
            points_written_per_second=9,
            points_read_per_second=8,
            refused_fraction=0.5,
            waits_for=(2,),
            refused_database_ids=(1,),
        ),
        reports_jobs=True,
        jobs=(JobReport(name="means", can_run=True, gave_up_at=NOW, overdue_since=NOW),),
        problems=(
            NodeProblem(
                kind="writes-fail",
                detail="why",
                since=NOW,
                until=NOW,
                fails_clients=True,
                node_ids=(2,),
                database_ids=(1,),
                is_widespread=True,
            ),
        ),
        probes=ProbeReport(reached_node_ids=(2,), awaits_peer=True),
    )


def _write_directly(store):
    """Writes what only an agent, a recovery, a plan with five failed copies, a full disk, or a later release leaves."""
    snapshot = store.snapshot()
    plan, member = snapshot.plans()[-1], snapshot.node("member:8088")
    progress = snapshot.progress(*next(iter(snapshot.tables.progress)))
    progress_key = keys.progress(progress.database_id, progress.policy_id, progress.shard_id, progress.node_id)
    new_progress = {"missing_bytes": 10**6, "fraction_done": 0.5, "fraction_per_second": 0.01}
    records = {
        progress_key: encode_record(progress.model_copy(update=new_progress)),
        keys.CLUSTER: encode_record(snapshot.cluster.model_copy(update={"ledger_lost_at": 1, "had_admin": True})),
        keys.node(2): encode_record(snapshot.node(2).model_copy(update={"copies_failed_at": NOW})),
        keys.plan(plan.id): encode_record(plan.model_copy(update={"relieved": {2: 10**9}})),
        keys.liveness(member.id): encode_record(_describe_agent(member.id)),
        keys.GENERATION: encode_generation(1, []),
        LATER_KEY: b"from a later release",
    }
    puts = tuple(Put(store.keyspace.absolute(key), value) for key, value in records.items())
    store.strategy.transact(Transaction((), puts), deadline=new_deadline())
    store.read_consistent()
