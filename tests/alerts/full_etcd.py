"""Raises and clears etcd's alarm NOSPACE. Start etcd with `QUOTA_BYTES`."""

import pytest

from etcdmeta.embedded import EtcdctlFailed

QUOTA_BYTES = 2 << 20


def fill_etcd(etcd):
    def put_too_much():
        for _ in range(1000):
            etcd.etcdctl("put", "filler", stdin="x" * 500_000)

    with pytest.raises(EtcdctlFailed, match="space exceeded"):
        put_too_much()


def free_etcd(etcd):
    etcd.etcdctl("del", "filler")
    etcd.etcdctl("compact", "--physical", str(etcd.revision()))
    etcd.etcdctl("defrag")
    etcd.etcdctl("alarm", "disarm")
