"""Steps on the rig of parts that change a cluster after its backup, and the ways to restore it."""

from etcdmeta.model.entities import ClusterRecord
from etcdmeta.model.files_after_restore_rules import kept_files
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import DeleteRange
from tests.rigs.parts import PartsRig
from tests.store.worlds import HOUR, TIMEOUT


def restorable_rig(world, folder, cli=None):
    """Three nodes. Node 1 owns the shards 1 and 2. A node deletes files as soon as it may."""
    return PartsRig(world, folder, cli=cli, grace=0.0, look_every=0.02).populate(shards=2)


def running(site, node_id, store=None, **options):
    """For ``with``. By default the node uses the rig's store, which a restore replaces."""
    node = site.nodes[node_id]
    node.store = store or site.store
    return node.running(**options)


def create_group(site, hour, database="d"):
    """Create a group with a point in each shard. Returns the shard of each node."""
    shards = site.store.create_shard_group(database, "autogen", hour * HOUR).shards
    for shard in shards:
        site.nodes[shard.owners[0].node_id].points[shard.id] = {"first"}
    return {shard.owners[0].node_id: shard.id for shard in shards}


def replicate(site, shard_id, source, target):
    site.add_owner(shard_id, source, target)
    site.nodes[target].points[shard_id] = set(site.nodes[source].points[shard_id])


def move(site, shard_id, source, target):
    """Unlike `PartsRig.move`, it moves the points, too."""
    replicate(site, shard_id, source, target)
    site.store.remove_owner(shard_id, source)
    del site.nodes[source].points[shard_id]


def backup(site):
    site.run("backup", str(site.folder / "backup"))


def restore(site, *options):
    """Empty the cluster's part of etcd and restore the backup. ``store`` is a new one, which saw nothing."""
    site.store.close()
    prefix = site.world.keyspace.prefix
    site.world.commit(DeleteRange(prefix, keys.prefix_end(prefix)))
    site.run("restore", str(site.folder / "backup"), "--yes", *options)
    site.store = site.world.open()


def keep_only(site, *fields):
    """Remove from the cluster record what older releases do not write."""
    cluster = site.store.read_consistent().cluster
    record = ClusterRecord(**{name: getattr(cluster, name) for name in ("cluster_id", "epoch", *fields)})
    site.store.close()
    site.world.put_record(keys.CLUSTER, encode_record(record))
    site.store = site.world.open()


def wait_kept(site, node_id, *shard_ids):
    site.store.wait_for(lambda snapshot: kept_files(snapshot).get(node_id) == shard_ids, TIMEOUT)
