"""The limits of an agent's gRPC service."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from etcdmeta.errors import ConfigurationInvalid


@dataclass(frozen=True, slots=True)
class Limits:
    """How much an agent's gRPC service accepts, and how long it waits. Times are in seconds.

    A call beyond a limit is refused at once, with an error that says so. Calls do not wait in a queue. The constructor
    raises `ConfigurationInvalid`.
    """

    max_request_bytes: int = 4 * 2**20
    """Larger requests get `MessageTooLarge`. gRPC itself rejects requests of more than twice this size."""
    receive: float = 20.0
    """Time for a request to arrive completely, from the start of its call."""
    max_streams: int = 2000
    """Open streams of all clients."""
    max_streams_per_client: int = 600
    """Open calls of one client, of all methods, including gRPC's health service and reflection. A client is a
    certificate name or, without certificates, an address."""
    max_requests: int = 128
    """Unary calls of all clients that work in a thread at the same time."""
    max_deadline: float = 3600.0
    """Longest deadline of a call. Watch and Status may have a longer one, or none."""
    piece_bytes: int = 2**20
    """Size of one message when the agent sends a snapshot or a backlog of changes."""
    log_bytes: int = 16 * 2**20
    """Memory for recent revisions. Watches that resume from an older revision get a complete snapshot."""
    log_entries: int = 8192
    """Number of recent revisions kept in memory."""
    combine: float = 0.01
    """How long changes are collected before they are sent, with more than ``max_unbatched_streams`` watches."""
    heartbeat: float = 1.0
    """An idle watch gets a heartbeat about this often."""
    patience: float = 2.0
    """Time for etcd to answer when the agent checks whether its snapshot is new enough for a caller. Without an answer
    the call is refused."""
    catch_up: float = 10.0
    """Time for the agent's snapshot to catch up after etcd has confirmed that it is older than its caller's."""
    max_requests_per_client: int = 64
    """Unary calls of one client that work in a thread at the same time."""
    max_encoded_snapshots: int = 8
    """Encoded snapshots in memory. Clients share them. One with 100,000 shard groups takes about 30 MB."""
    stall_timeout: float = 60.0
    """A client must read one chunk of a snapshot within this time, because the snapshot occupies memory."""
    max_entry_bytes: int = 3 * 2**20
    """A larger change clears the log, because the complete snapshot is as good for clients. A single transaction cannot
    be so large; a difference between two listings can."""
    max_unbatched_streams: int = 16
    """With at most this many watches, each change is sent at once. With more, changes are collected for ``combine``,
    because the number of messages is what costs CPU."""
    watch_delay: float = 0.1
    """How long the agent waits for its own watch before it asks etcd. Changes usually arrive within this time."""

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            is_positive = name in {"max_requests", "heartbeat"}
            if not (value > 0 if is_positive else value >= 0):
                raise ConfigurationInvalid(
                    f"invalid limit {name}: {value}",
                    value=value,
                    rule=f"it must be {'greater than' if is_positive else 'at least'} 0",
                    remedy="leave it out for the default",
                )
