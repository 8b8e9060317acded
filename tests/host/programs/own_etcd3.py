"""A program that uses etcd3's client beside a store. It imports etcd3 before, while or after it opens one."""

import sys
import threading

import etcdmeta

ENDPOINT, CLUSTER, MOMENT = sys.argv[1:]
TIMEOUT = 60
imported = threading.Event()

if MOMENT == "after":
    etcdmeta.MetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT).close()
    assert "etcd3" not in sys.modules

if MOMENT == "during":
    from google.protobuf import descriptor_pool

    make_pool, opening = descriptor_pool.DescriptorPool, threading.Event()

    def make_pool_slowly():
        """Gives the main thread the time to import etcd3, unless it must wait for this one."""
        if not opening.is_set():
            opening.set()
            imported.wait(0.5)
        return make_pool()

    descriptor_pool.DescriptorPool = make_pool_slowly
    threading.Thread(target=lambda: etcdmeta.MetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT).close()).start()
    assert opening.wait(TIMEOUT)

import etcd3  # noqa: E402

imported.set()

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
