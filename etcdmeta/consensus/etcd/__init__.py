"""The strategy for an etcd cluster.

`client` has `EtcdStrategy`. It uses `transport` for single calls, `watch` for watches, `guard` to stay with one etcd,
`errors` to classify what went wrong, and `messages` for etcd's protobuf classes.
"""

from etcdmeta.consensus.etcd.client import EtcdStrategy

__all__ = ["EtcdStrategy"]
