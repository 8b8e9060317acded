"""A client that stops fetching its answer holds up no healing, uses few files, and still gets every point."""

import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from aiohttp import web

from etcdmeta.node.data.pages import PAGE_ROWS
from etcdmeta.reference.front import Front
from tests.damage import faults
from tests.damage.checked_shards import CheckedShard
from tests.damage.reference_node import ReferenceNode
from tests.rigs.nodes import NodeRig, make_points, times
from tests.rigs.waiting import TIMEOUT, wait_until

_ESTABLISHED = "01"


def make_routes(node):
    """The reference node's ``/read``, with so small a buffer that a few megabytes stall it."""

    async def read(request):
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**17)
        return await Front(node).read(request)

    return [web.get("/read", read)]


@pytest.mark.long
@pytest.mark.soak
def test_a_copy_heals_while_a_client_has_stopped_fetching_a_large_read(cluster):
    """In CI, test_stalled_readers.py stalls a read in the library and on the wire."""
    victim, intact = ReferenceNode(cluster, routes=make_routes), ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    for start in range(0, 3 * PAGE_ROWS, PAGE_ROWS):
        shard.write(victim, range(start, start + PAGE_ROWS), value_bytes=600)

    with closing(HTTPConnection(victim.database.config.host, timeout=TIMEOUT)) as client:
        client.connect()
        client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**17)
        client.request("GET", f"/read?db={shard.database}")
        stalled = client.getresponse()
        assert stalled.status == 200
        faults.cut_in_half(victim.file(shard))
        shard.check_reads()
        shard.wait_until_complete_on(victim, intact)
        lines = stalled.read().decode().splitlines()
    points = sorted(shard.acknowledged.items())
    assert lines == [f"{series} {field}={value} {time}" for (time, series, field), value in points]


def count_connections_to(host):
    port = int(host.rpartition(":")[2])
    sockets = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return sum(remote.endswith(f":{port:04X}") and state == _ESTABLISHED for _, _, remote, state, *_ in sockets)


def test_stalled_reads_keep_few_connections_to_the_only_owner(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.wire.peers.count_files", lambda _: 2)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig, ExitStack() as stack:
        rig.start_nodes(2)
        shard = rig.create_shard(replicas=1)
        (owner,), (reader,) = shard.owners, shard.others
        points = make_points(100, value="1" * 20_000)  # more than the reader receives in advance
        owner.write(shard.database, points, timeout=TIMEOUT)

        reads = [stack.enter_context(closing(reader.read(shard.database))) for _ in range(6)]
        first_rows = [next(read) for read in reads]
        wait_until(lambda: count_connections_to(owner.config.host) == 2)
        for first, read in zip(first_rows, reads, strict=True):
            assert times([first, *read]) == times(points)
