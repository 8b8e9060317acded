"""``etcdmeta demo``: shows a typical day of a cluster, on a real etcd with three members.

`scenario` has the steps, and `processes` runs their commands. Tests use the other modules, too: `nodes` runs reference
nodes, `writer` writes points to them, and `census` counts the points in their `shard_files`.
"""
