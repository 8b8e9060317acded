"""A cluster that uses every kind of record, and every field that was added after the release 88be9b4.

Older releases back it up, export it and write to it in `tests.compat.releases`. When a kind or a field is added,
``test_newest_cluster.py`` fails until `fill_newest_cluster` uses it.
"""

from etcdmeta.backup.import_source import read_source
from etcdmeta.commands.hold import ReportFiles, ReportMerge
from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.placement import plan_decommission
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store.importer import ImportRequest, run_import
from etcdmeta.store.ledger import encode_generation
from tests.backup.sample_cluster import DAY, NOW, fill_cluster
from tests.influxdb.fixture_files import FIXTURES
from tests.store.worlds import new_deadline

LATER_KEY = b"state/later/0000000000000001"
"""A record of a kind that no release knows yet."""


def fill_newest_cluster(store):
    fill_cluster(store)
    store.join_node("member:8088", bytes(32), {"zone": "c"})
    source = read_source(str(FIXTURES / "v0.9.6" / "small.bin"), None, now=NOW, timeout=1)
    source.select_databases({source.metadata.snapshot.databases()[0].name: "imported"})
    run_import(store, ImportRequest(source.name, source.digest, source.metadata, {}))
    _damage_shards(store)
    store.propose(plan_decommission(store.snapshot(), [3]))
    store.execute(SetGateUse(node_id=1, uses_gate=True))
    store.execute(StartMaintenance(node_id=1, duration="1h", reason="new kernel"))
    _restore(store)
    _write_directly(store)


def _damage_shards(store):
    store.create_database("damaged", replicas=2, group_duration="1d")
    marked, retried, lost = (store.create_shard_group("damaged", "autogen", NOW + n * DAY).shards[0] for n in range(3))
    silent, other = (owner.node_id for owner in marked.owners)
    store.execute(MarkMissedWrites(node_id=silent, marks=((marked.id, 0, other),), reason="silent"))
    target = next(node.id for node in store.snapshot().nodes() if node.takes_shards and not retried.owner(node.id))
    store.begin_copy(retried.id, retried.owners[0].node_id, target)
    store.fail_owner(retried.id, target, "disk full", attempt=1)
    store.begin_copy(retried.id, retried.owners[0].node_id, target)
    for owner in lost.owners:
        store.fail_owner(lost.id, owner.node_id, "disk lost", force=True)
    store.set_owner_status(lost.id, lost.owners[0].node_id, "active", reason="nothing else is left", force=True)


def _restore(store):
    store.accept_restore()
    epoch = store.snapshot().position.epoch
    store.execute(ReportFiles(node_id=1, epoch=epoch, shards=(1, 900, 901), kept=(900, 901)))
    store.release_files(1, [901])
    store.execute(ReportMerge(node_id=1, epoch=epoch, merged=((1, 2),), failed=((1, 3),), failure="no answer"))
    store.execute(ReportFiles(node_id=2, epoch=epoch, is_final=True))


def _write_directly(store):
    """Writes what only a recovery, a plan with five failed copies, or a later release would leave."""
    snapshot = store.snapshot()
    records = {
        keys.CLUSTER: encode_record(snapshot.cluster.model_copy(update={"ledger_lost_at": 1})),
        keys.node(2): encode_record(snapshot.node(2).model_copy(update={"copies_failed_at": NOW})),
        keys.GENERATION: encode_generation(1, []),
        LATER_KEY: b"from a later release",
    }
    puts = tuple(Put(store.keyspace.absolute(key), value) for key, value in records.items())
    store.strategy.transact(Transaction((), puts), deadline=new_deadline())
    store.read_consistent()
