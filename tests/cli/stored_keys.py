"""For tests that a command writes nothing. The revision of a shared etcd also grows when another test's lease ends."""

import time

from etcdmeta.records import keys
from tests.rigs.waiting import TIMEOUT


def read_keys(store):
    """Returns the revision at which each key of the store's cluster was last written."""
    prefix = store.keyspace.prefix
    pages = store.strategy.list(prefix, keys.prefix_end(prefix), deadline=time.monotonic() + TIMEOUT)
    revisions = {stored.key: stored.mod_revision for page in pages for stored in page.kvs}
    assert revisions
    return revisions
