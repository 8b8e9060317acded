"""Tools for tests of applications that use etcdmeta: stores without etcd, stores on a real etcd, and faults on command.

::

    from etcdmeta.testing import LocalCluster, LocalStrategy, local_store

    def test_my_catalogue_survives_a_lost_answer():
        etcd = LocalCluster()                      # an etcd in memory, which two stores share
        connection = LocalStrategy(etcd)           # the connection of one store to it
        with local_store(connection) as store, local_store(LocalStrategy(etcd)) as other:
            connection.lose_answer()               # the next transaction is committed, but its answer is lost
            store.create_database("metrics")       # finds out from the ledger that it was committed
            other.wait_for(lambda snapshot: snapshot.find_database("metrics"), timeout=10)

- `local_store` is a store without etcd. It has the same revisions, conflicts, compaction and errors: both pass the same
  conformance tests.
- `LocalStrategy` loses or delays requests and answers: ``lose_answer``, ``lose_request``, ``hold_request``,
  ``disconnect``.
- `LocalCluster` can be compacted and restored, and can let leases expire.
- `Proxy` disturbs the connections to a real etcd.
- `EngineTests` has the tests that the engine of a `ShardServer` must pass.
- `etcdmeta.testing.plugin` provides all of these as pytest fixtures, and an etcd cluster of three members.
- `etcdmeta.testing.stores` also runs agents in the test's process, and creates certificates.
"""

from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.testing.engines.suite import EngineTests
from etcdmeta.testing.proxy import Proxy, Seen
from etcdmeta.testing.stores import local_store

__all__ = ["EngineTests", "LocalCluster", "LocalStrategy", "Proxy", "Seen", "local_store"]
