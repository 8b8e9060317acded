"""`AgentFence`: the liveness of a node, for a database beside an agent. Import it from `etcdmeta.copies.copying`."""

from __future__ import annotations

import logging
from functools import partial

from etcdmeta.errors import AccessRefused, ConfigurationInvalid, EtcdMetaError
from etcdmeta.records import keys
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.agent_status import read_agent_statuses

log = logging.getLogger("etcdmeta.copies.copying")

_CALL_TIMEOUT_SECONDS = 3.0


class AgentFence:
    """The ``fence`` for `Copying` if the node's agent runs in another process on the same machine.

    Each call asks the agent for the liveness record that it holds. The database must not take it from the metadata: if
    another instance of the node is running, for example with a copied data directory, the record there may belong to
    it.

    Returns None while the agent does not answer, is not certain to be live, or belongs to another node or cluster.
    It sends the token of the store. If the agent refuses it, it returns None too, and logs one warning.

    - ``address``: ``host:port`` of the agent. Use an address that always means this machine, such as 127.0.0.1. A host
      name could lead to a machine that replaced this one.
    - ``ca``, ``cert``, ``key``: PEM files. With any of them, the connection uses TLS.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        address: str,
        *,
        ca: str | None = None,
        cert: str | None = None,
        key: str | None = None,
    ) -> None:
        self._store = store
        self._node_id = node_id
        self._address = address
        self._read_statuses = partial(read_agent_statuses, timeout=_CALL_TIMEOUT_SECONDS, ca=ca, cert=cert, key=key)
        self._refusal = ""

    def __call__(self) -> Fence | None:
        status = self._read_statuses([self._address], tokens=self._store.internal.tokens)[self._address]
        if isinstance(status, AccessRefused | ConfigurationInvalid):  # Waiting does not help.
            if status.message != self._refusal:
                log.warning(
                    "node %d runs no copies: cannot ask its agent at %s: %s", self._node_id, self._address, status
                )
            self._refusal = status.message
            return None
        if isinstance(status, EtcdMetaError):
            log.info("the agent at %s did not answer whether node %d is live: %s", self._address, self._node_id, status)
            return None
        self._refusal = ""
        cluster = self._store.latest().cluster
        if status.node_id != self._node_id or cluster is None or status.cluster_id != cluster.cluster_id:
            log.warning("the agent at %s does not belong to node %d of this cluster", self._address, self._node_id)
            return None
        if not status.live_revision:
            return None
        return Fence(keys.liveness(self._node_id), status.live_revision, f"the liveness of node {self._node_id}")
