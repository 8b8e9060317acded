"""The first screen of ``etcdmeta help api``: the names that most programs need, by task."""

TITLE = "The Python API"

OVERVIEW = f"""\
{TITLE}: what most programs need

Read and change the metadata
  etcdmeta.MetaStore               Connects with open(), and makes all changes
  etcdmeta.AsyncMetaStore          The same for asyncio
  etcdmeta.Snapshot                All metadata in memory: store.snapshot()

Make a node from your storage
  etcdmeta.node.ShardStorage       Base class of a storage that takes rows
  etcdmeta.node.ColumnStorage      Base class of one that takes Arrow columns
  etcdmeta.node.DatabaseNode       Runs your storage as a node of the cluster
  etcdmeta.agent.AgentConfig       The node's folder, addresses and cluster
  etcdmeta.reference.main          Runs your storage as a server with HTTP

Write, read, query and delete points
  DatabaseNode.write               Writes points; write_columns takes a table
  DatabaseNode.read                Reads rows; read_columns gives Arrow columns
  DatabaseNode.query               Lets a storage of each shard answer a query
  DatabaseNode.delete              Deletes the selected points from all copies
  etcdmeta.node.DataPoint          A point: time, measurement, tags and fields
  etcdmeta.node.TableLayout        Which columns of a table are tags and fields
  etcdmeta.node.Selection          Which series to read, query or delete

Administer the cluster
  etcdmeta.admin.health            Checks etcd, the nodes and the shards
  etcdmeta.admin.drain             Moves all shards off a node
  etcdmeta.admin.backup            Backs up the metadata
  etcdmeta.node.save_points        Backs up the points

Handle errors
  etcdmeta.errors.EtcdMetaError    Base class of all errors
  etcdmeta.errors.Unavailable      etcd or a shard cannot be used at the moment
  etcdmeta.errors.NotAcknowledged  Some points of a write are not safely stored

Test your code
  etcdmeta.testing.local_store     A MetaStore that needs no etcd
  etcdmeta.nodetest.run_node_test  Checks whether your node loses points

Import a name from its package: from etcdmeta.node import DatabaseNode
A ready-made storage is etcdmeta.reference.parquet.ParquetStorage.
`etcdmeta help queries` has a whole program that uses it.

To see more:
  etcdmeta help api DatabaseNode.write  # one class, function or method
  etcdmeta help api node                # one package
  etcdmeta help api etcdmeta            # everything; a pipe gets that, too"""
