"""`VersionPeers`: the part of `Peers` that asks for the greatest version of a shard."""

from __future__ import annotations

from etcdmeta.dataplane.wire.client import as_remote_errors
from etcdmeta.node.data.stamps import RULE_UNKNOWN, GreatestVersion, Stamp
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.owner.versions import GuardedVersions
from etcdmeta.node.wire import encoding
from etcdmeta.node.wire.client import NodeClient, PathUnknown
from etcdmeta.replication import Destination


class VersionPeers:
    """Belongs to the node's event loop."""

    def __init__(self, node_id: int, own: GuardedVersions, client: NodeClient) -> None:
        self._node_id = node_id
        self._own = own
        self._client = client

    async def ask(self, owner: Destination, use: TicketUse, stamp: Stamp | None = None) -> GreatestVersion:
        """See `GuardedVersions.answer_question`. Raises what `remote_error` returns."""
        if owner.node_id == self._node_id:
            with as_remote_errors():
                return await self._own.answer_question(owner.ticket, use, stamp)
        path, headers = encoding.GREATEST_PATH, encoding.encode_stamp(stamp)
        try:
            async with self._client.request("GET", owner, path, query=f"&use={use}", headers=headers) as response:
                return encoding.decode_greatest(owner.host, response.headers)
        except PathUnknown:
            return RULE_UNKNOWN
