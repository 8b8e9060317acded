"""Opens the gate of a node that restarts within the test's process."""

from contextlib import suppress

from etcdmeta.errors import NodeAlreadyRunning
from etcdmeta.replication import Gate
from tests.rigs.waiting import wait_until


def open_gate_when_free(store, node_id, path, **options):
    """Waits for the requests in the node's closed gate, such as a peer's. They would end with a real node's process."""
    opened = []

    def try_to_open():
        with suppress(NodeAlreadyRunning):
            opened.append(Gate(store, node_id, path, **options))
        return opened

    wait_until(try_to_open, lambda: f"a request stays in the last gate of node {node_id}")
    return opened[0]
