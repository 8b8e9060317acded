"""Who the holder of a client's certificate is, at the gRPC port and at the node's port. See docs/access.md."""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from etcdmeta.agent.rules import Right, Rules
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import Unavailable
from etcdmeta.model.entities import User
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.store import MetaStore
from etcdmeta.store.logins import is_within_grace

_MAX_NAME_LENGTH = 255
"""The maximum length of a DNS name. Longer names are truncated in messages."""


class ClientCertificate(NamedTuple):
    """A certificate that a handshake has accepted."""

    der: bytes
    common_name: str
    """Empty if it has none."""
    names: tuple[str, ...]
    """The common name first, and then the alternative names."""

    @property
    def shown_name(self) -> str:
        return show_name(self.names[0]) if self.names else "a certificate without a name"


def show_name(name: str) -> str:
    """Makes a name safe for logs: escapes characters that are not printable, and truncates long names."""
    shown = name if name.isprintable() else "".join(char if char.isprintable() else ascii(char)[1:-1] for char in name)
    return shown if len(shown) <= _MAX_NAME_LENGTH else f"{shown[:_MAX_NAME_LENGTH]}…"


class CertificateHolders:
    """Finds the nodes and users to which certificates belong. Use it only on the agent's event loop."""

    def __init__(
        self, certificates: ServerCertificates, rules: Rules, store: Callable[[], MetaStore], grace: float | None
    ) -> None:
        """``store`` returns the agent's store, or raises `Unavailable` while it starts. For ``grace`` see `Logins`."""
        self.rules = rules
        self._certificates = certificates
        self._store = store
        self._grace = grace
        self._member_names = MemberNames()

    def is_of_cluster(self, certificate: ClientCertificate) -> bool:
        """Whether it is of the cluster's authority. No rule applies to one of the users' authority."""
        return self._certificates.is_of_cluster(certificate.der)

    def is_node(self, certificate: ClientCertificate) -> bool:
        """The rules for joining say which certificates belong to nodes. Without them, the hosts of the members do."""
        if self._certificates.is_own(certificate.der):
            return True
        if not self.is_of_cluster(certificate):
            return False
        if self.rules.join:
            return self.rules.allows(Right.JOIN, certificate.names)
        return self._member_names.has_any(certificate.names, self._store().latest())

    def find_user(self, certificate: ClientCertificate) -> User | None:
        """The user whose name is the common name. Raises `Unavailable` if the agent cannot know that any more."""
        store = self._store()
        user = store.snapshot().find_user(certificate.common_name) if certificate.common_name else None
        if user is None or store.freshness().state is FollowerState.LIVE or is_within_grace(store, self._grace):
            return user
        raise Unavailable(
            "cannot check the certificate's user, because the agent gets no answer from etcd",
            rule="without etcd, users keep their access only for the time of --login-grace",
            remedy="try again, or use another node; see `etcdmeta health`",
        )


class MemberNames:
    """The names in certificates that stand for the hosts of the members. Follows only the nodes that have changed."""

    def __init__(self) -> None:
        self._snapshot: Snapshot | None = None
        self._names_of_node: dict[int, tuple[str, ...]] = {}
        self._node_counts: Counter[str] = Counter()

    def has_any(self, names: Sequence[str], snapshot: Snapshot) -> bool:
        self._follow(snapshot)
        return any(self._node_counts[name.lower()] > 0 for name in names)

    def _follow(self, snapshot: Snapshot) -> None:
        nodes = snapshot.tables.nodes
        changed = list(nodes) if self._snapshot is None else nodes.keys_that_differ(self._snapshot.tables.nodes)
        for node_id in changed:
            self._node_counts.subtract(self._names_of_node.pop(node_id, ()))
            node = snapshot.find_node(node_id)
            if node is not None and node.state != NodeState.REMOVED:
                self._names_of_node[node_id] = _names_for_host(node.host.rpartition(":")[0].strip("[]"))
                self._node_counts.update(self._names_of_node[node_id])
        self._snapshot = snapshot


def _names_for_host(host: str) -> tuple[str, ...]:
    """The names that stand for a host, in lower case. As in TLS, a wildcard is the whole first label of a name."""
    with suppress(ValueError):
        return (str(ipaddress.ip_address(host)),)
    name = host.lower()
    label, _, domain = name.partition(".")
    return (name, f"*.{domain}") if label and "." in domain else (name,)
