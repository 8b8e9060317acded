"""Puts a proxy in front of a node of the test's process, which cuts its connections again and again."""

from contextlib import contextmanager
from unittest.mock import patch

from etcdmeta.dataplane.wire.port import NodePort
from etcdmeta.embedded.ports import PortLease
from etcdmeta.testing.proxy import Proxy


class CuttingProxy(Proxy):
    """After `cut_after_each`, it resets a connection whenever the node has sent so many further bytes."""

    _period = None

    def cut_after_each(self, count):
        self._period = count
        self.cut_after(count)

    def _send(self, half):
        super()._send(half)
        if self._period and self._faults.cut_after is None and not self._faults.refuse:
            self._faults = type(self._faults)(cut_after=self._period)


@contextmanager
def proxied_port():
    """Yields a proxy. A node that starts with the proxy's address as its host listens behind it."""
    lease, start = PortLease("127.0.0.1", 1), NodePort.start
    (hidden_port,) = lease.ports

    async def start_behind_proxy(self, host, port):
        await start(self, host, hidden_port if f"{host}:{port}" == proxy.address else port)

    try:
        with CuttingProxy(f"127.0.0.1:{hidden_port}") as proxy, patch.object(NodePort, "start", start_behind_proxy):
            yield proxy
    finally:
        lease.release()
