"""A program that uses etcd3's client beside a store. It imports etcd3 before or after it has opened one."""

import sys

import etcdmeta

ENDPOINT, CLUSTER, MOMENT = sys.argv[1:]
TIMEOUT = 60

if MOMENT == "after":
    etcdmeta.MetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT).close()
    assert "etcd3" not in sys.modules

import etcd3  # noqa: E402

host, port = ENDPOINT.removeprefix("http://").split(":")
key = f"/{CLUSTER}/own"
with (
    etcd3.client(host, port, timeout=TIMEOUT, grpc_options=[("grpc.enable_http_proxy", 0)]) as client,
    etcdmeta.MetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT) as store,
):
    client.transaction([client.transactions.version(key) == 0], [client.transactions.put(key, "mine")], [])
    store.init_cluster()
    print("created:", store.create_database("metrics").name)
    print("read:", client.get(key)[0].decode())
