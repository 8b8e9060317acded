"""A program that lets gevent patch Python, in one of several ways."""

import sys

ENDPOINT, CLUSTER, WAY = sys.argv[1:]
TIMEOUT = 60

if WAY == "after-import":  # gunicorn does this with --preload.
    import etcdmeta.consensus.etcd
    import etcdmeta.store  # noqa: F401

import gevent.monkey  # noqa: E402

gevent.monkey.patch_all(thread=WAY != "real-threads")

if WAY == "own-init":
    from grpc.experimental.gevent import init_gevent

    init_gevent()

from etcdmeta import Agent, AgentConfig, MetaStore, errors  # noqa: E402

# With a second endpoint, the store also watches for frozen members.
endpoints = [ENDPOINT, ENDPOINT.replace("127.0.0.1", "localhost")]
with (
    MetaStore.open(endpoints, cluster=CLUSTER, timeout=TIMEOUT) as store,
    MetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT) as follower,
):
    store.init_cluster()
    gevent.joinall([gevent.spawn(store.create_database, f"db{number}") for number in range(20)], raise_error=True)
    follower.wait_for(lambda now: len(now.databases()) == 20)
    print("databases:", len(store.read_consistent().databases()))

try:
    with Agent(AgentConfig(endpoints=(ENDPOINT,), cluster=CLUSTER, listen="127.0.0.1:0", timeout=TIMEOUT)):
        print("agent: runs")
except errors.ConfigurationInvalid as error:
    print("agent:", error.value, "etcdmeta agent run" in error.remedy)
