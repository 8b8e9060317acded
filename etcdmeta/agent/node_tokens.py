"""`NodeTokens`: how local programs prove who they are to an agent that has credentials. See docs/access.md.

A token is the secret of a node's identity. So the cluster needs no further secret, every agent can check a token by its
cache while etcd is unreachable, and the removal of a node revokes its token.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto

from etcdmeta.agent.datadir import hash_secret
from etcdmeta.errors import EtcdMetaError, Unauthenticated, Unavailable
from etcdmeta.model.node_token import TOKEN_FORMAT, TOKEN_PLACES
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

_FIRST_SCHEMA_WITH_TOKENS = 2
_MAX_TOKENS = 2
"""Of one request. An agent sends its own, and that with which it has joined."""
TOKEN_RULE = "an agent that has credentials serves only local programs with a node's token"


class TokenHolder(Enum):
    """Whose token a client has sent."""

    THIS_NODE = auto()
    MEMBER = auto()
    REMOVED_NODE = auto()
    STRANGER = auto()


def list_tokens(authorizations: Iterable[str]) -> list[str]:
    """The tokens in a request's values of ``Authorization``."""
    parts = (value.partition(" ") for value in authorizations)
    return [token.strip() for scheme, _, token in parts if scheme.lower() == "bearer"][:_MAX_TOKENS]


class CacheRefresh:
    """Brings the agent's cache up to date before it refuses a node, which may have joined just now.

    A refused write would mark this node. All who wait share one read, so that strangers cannot use up the threads.
    """

    def __init__(self, store: Callable[[], MetaStore]) -> None:
        self._store = store
        self._reading: asyncio.Task[bool] | None = None

    async def run(self) -> None:
        """Returns when the cache has all that was committed before this call. Raises `Unavailable`."""
        # Unlike awaiting the task, `asyncio.wait` does not cancel it for the others if this client leaves.
        if self._reading is not None and not self._reading.done():  # It may have begun too early.
            await asyncio.wait([self._reading])
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._try_to_read())
        reading = self._reading
        await asyncio.wait([reading])
        if not reading.result():
            raise Unavailable(
                "this agent does not know the caller as a node, and cannot ask etcd whether it has joined",
                remedy="check the token or certificate, try again, or see `etcdmeta health`",
            )

    async def _try_to_read(self) -> bool:
        try:
            await run_in_thread(self._store().read_consistent)
        except EtcdMetaError:  # It names etcd, and the client may be a stranger.
            return False
        return True


class NodeTokens:
    """Checks tokens for all ports of an agent. Use it only on the agent's event loop."""

    def __init__(self, store: Callable[[], MetaStore], own: Callable[[], str]) -> None:
        """``store`` returns the agent's store, or raises `Unavailable` while the agent starts.

        ``own`` returns the token of the agent's node, or "" if it has none.
        """
        self._store = store
        self._own = own
        self._refresh = CacheRefresh(store)

    def do_nodes_send_them(self) -> bool:
        """False until ``cluster upgrade``, because nodes of 0.7.0 send none, and mark an owner that refuses them."""
        cluster = self._store().latest().cluster
        return cluster is None or cluster.schema_version >= _FIRST_SCHEMA_WITH_TOKENS

    async def identify(self, tokens: Sequence[str]) -> TokenHolder:
        """Finds whose the tokens are. Raises `Unavailable` if only etcd could say."""
        holder = self._find_holder(tokens)
        if holder is TokenHolder.STRANGER and any(map(TOKEN_FORMAT.fullmatch, tokens)):
            await self._refresh.run()
            return self._find_holder(tokens)
        return holder

    async def require(self, tokens: Sequence[str]) -> Callable[[], object] | None:
        """Requires a member's token, and returns `Access.confirm`. Raises `Unauthenticated` and `Unavailable`."""
        holder = await self.identify(tokens)
        _require_member(holder, tokens)
        return None if holder is TokenHolder.THIS_NODE else lambda: _require_member(self._find_holder(tokens), tokens)

    def _find_holder(self, tokens: Sequence[str]) -> TokenHolder:
        tokens = [token for token in tokens if TOKEN_FORMAT.fullmatch(token)]
        if not tokens:
            return TokenHolder.STRANGER
        if any(hmac.compare_digest(token, self._own()) for token in tokens):
            return TokenHolder.THIS_NODE
        hashes, store = {hash_secret(bytes.fromhex(token)) for token in tokens}, self._store()
        # A restored etcd may have lost a node, which must join again, or whose token the operator uses.
        return (
            _find_in(store.latest(), hashes) or _find_in(store.internal.lost_snapshot(), hashes) or TokenHolder.STRANGER
        )


def _find_in(snapshot: Snapshot | None, hashes: set[bytes]) -> TokenHolder | None:
    nodes = () if snapshot is None else snapshot.nodes(include_removed=True)
    states = {node.state for node in nodes if node.identity_hash in hashes}
    if not states:
        return None
    return TokenHolder.REMOVED_NODE if states == {NodeState.REMOVED} else TokenHolder.MEMBER


def _require_member(holder: TokenHolder, tokens: Sequence[str]) -> None:
    if holder in (TokenHolder.THIS_NODE, TokenHolder.MEMBER):
        return
    if holder is TokenHolder.REMOVED_NODE:
        problem = "the token belongs to a node that was removed"
    else:
        problem = "this agent requires the token of a member of its cluster" + (", and got another" if tokens else "")
    raise Unauthenticated(
        problem,
        rule=TOKEN_RULE,
        remedy=f"name a member's {TOKEN_PLACES}, in --token-file, or in token_file in Python; "
        "see `etcdmeta help access`",
    )
