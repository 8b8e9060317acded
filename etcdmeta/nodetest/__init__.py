"""``etcdmeta node test``: checks from outside that a database node, in any language, loses no acknowledged point.

Call `run_node_test` from your own tests. ``etcdmeta help node-test`` says what the node must offer.

`scenarios` has one story for each rule of the protocol. They play on a `stage` of three `machines`, each with a `shard`
whose points are counted. Those for optional parts of a node are in `checked_copies` and `selections`. The processes and
the client are those of the demo. The faults are signals, a `etcdmeta.testing.Proxy` in front of etcd, and damage
to a shard's `files`.
"""

from etcdmeta.nodetest.results import NodeTestResult, RuleResult
from etcdmeta.nodetest.run import run_node_test

__all__ = ["NodeTestResult", "RuleResult", "run_node_test"]
