"""Writes and reads points so that every owner that serves a shard has every acknowledged point of it.

A `Router` or `AsyncRouter` sends points to their owners, each batch with a `Ticket`. On the owner, a `Gate` checks the
ticket. `etcdmeta.copies.copying.Copying` takes the same gate, moves shards and catches up after missed writes. The
database supplies storage and network. ``etcdmeta help replication`` shows how. `etcdmeta.node` does all of it for a
database that supplies only storage.
"""

from etcdmeta.replication.admission import Admission
from etcdmeta.replication.async_router import AsyncRouter
from etcdmeta.replication.gate import Gate
from etcdmeta.replication.reads import ShardRead
from etcdmeta.replication.router import Router
from etcdmeta.replication.tickets import Destination, Ticket, remote_error

__all__ = ["Admission", "AsyncRouter", "Destination", "Gate", "Router", "ShardRead", "Ticket", "remote_error"]
