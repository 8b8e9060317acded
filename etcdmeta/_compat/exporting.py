"""The first release's functions that write InfluxDB's metadata. They convert a `Data` message into a dialect."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from etcdmeta.cache.metadata import ClusterMetadata, select_databases
from etcdmeta.errors import Refused
from etcdmeta.influxdb import Data, Dialect, Loss, export_data
from etcdmeta.influxdb.exporting import HTTP_HOST_LABEL
from etcdmeta.influxdb.importing import find_unknown_fields
from etcdmeta.influxdb.pb.meta_pb2 import NodeInfo
from etcdmeta.model.snapshot import Snapshot

is_after_0_9_4 = property(lambda dialect: dialect is not Dialect.V0_9_4)
has_truncation = property(lambda dialect: dialect is Dialect.V1)


def unpack_loss(loss: Loss) -> Iterator[str | int]:
    return iter((loss.kind, loss.number, loss.first_location))


class Counters(NamedTuple):
    """`ClusterMetadata.max_ids`."""

    node: int = 0
    group: int = 0
    shard: int = 0


class Departure(NamedTuple):
    """``lost``: what no dialect can store."""

    data: Data
    lost: tuple[Loss, ...]


def keep_databases(metadata: ClusterMetadata, names: Collection[str] | None) -> ClusterMetadata:
    """None keeps all. Names that do not exist are ignored."""
    if names is None:
        return metadata
    return select_databases(metadata, {v.name: v.name for v in metadata.snapshot.databases() if v.name in names})


def depart(
    snapshot: Snapshot,
    *,
    hashes: Mapping[int, bytes],
    counters: Counters,
    all_owners: bool = False,
    only: Collection[str] | None = None,
) -> Departure:
    if snapshot.unreadable:
        raise Refused(
            f"{len(snapshot.unreadable)} records cannot be decoded",
            value=tuple(snapshot.unreadable),
            rule="an export must be complete",
            remedy="`etcdmeta health` names them",
        )
    metadata = keep_databases(ClusterMetadata(snapshot, hashes, counters._asdict()), only)
    # 1.x stores everything but the nodes.
    data, losses = export_data(metadata, Dialect.V1, all_owners=all_owners)
    has_two_addresses = any(HTTP_HOST_LABEL in node.labels for node in snapshot.nodes())
    nodes, _ = export_data(keep_databases(metadata, ()), Dialect.V0_10 if has_two_addresses else Dialect.V0_9_6)
    data.Nodes.extend(nodes.Nodes)
    data.DataNodes.extend(nodes.DataNodes)
    return Departure(data, tuple(loss for loss in losses if loss.kind != "node"))


def _policies(data: Data) -> Iterator[tuple[str, Any]]:
    for d, database in enumerate(data.Databases):
        for p, policy in enumerate(database.RetentionPolicies):
            yield f"Databases[{d}].RetentionPolicies[{p}]", policy


def what_is_lost(data: Data, dialect: Dialect) -> tuple[Loss, ...]:
    found: list[tuple[str, list[str]]] = []
    if dialect is Dialect.V1:
        lists = {"Nodes": data.Nodes, "DataNodes": data.DataNodes, "MetaNodes": data.MetaNodes}
        found += [("node", [f"{name}[{i}]" for i in range(len(nodes))]) for name, nodes in lists.items()]
    elif dialect is not Dialect.V0_10:
        kept = {node.ID for node in data.Nodes or data.DataNodes}
        only_meta = [f"MetaNodes[{i}]" for i, node in enumerate(data.MetaNodes) if node.ID not in kept]
        second = [f"DataNodes[{i}].Host" for i, node in enumerate(data.DataNodes) if node.TCPHost and not data.Nodes]
        found += [("node that is only a meta node", only_meta), ("node's HTTP address", second)]
    subscriptions, truncations = [], []
    for path, policy in _policies(data):
        if dialect is Dialect.V0_9_4:
            subscriptions += [f"{path}.Subscriptions[{i}]" for i in range(len(policy.Subscriptions))]
        if dialect is not Dialect.V1:
            truncations += [
                f"{path}.ShardGroups[{i}].TruncatedAt" for i, g in enumerate(policy.ShardGroups) if g.TruncatedAt
            ]
    found += [("subscription", subscriptions), ("truncation of a shard group", truncations)]
    return tuple(Loss(kind, paths[0], len(paths)) for kind, paths in found if paths)


def for_dialect(data: Data, dialect: Dialect) -> Data:
    result = Data.FromString(encode_as_is(data))
    del result.Nodes[:]
    if dialect is not Dialect.V0_10:
        del result.DataNodes[:], result.MetaNodes[:]
        if dialect is not Dialect.V1:
            result.Nodes.extend(NodeInfo(ID=n.ID, Host=n.TCPHost or n.Host) for n in data.Nodes or data.DataNodes)
    elif data.Nodes:
        del result.DataNodes[:]
        result.DataNodes.extend(NodeInfo(ID=n.ID, Host=n.Host, TCPHost=n.TCPHost or n.Host) for n in data.Nodes)
    for _, policy in _policies(result):
        policy.ShardGroups.sort(key=lambda group: group.ID if dialect is Dialect.V0_9_4 else group.StartTime)
        if dialect is Dialect.V0_9_4:
            del policy.Subscriptions[:]
        for group in policy.ShardGroups:
            if dialect is not Dialect.V1:
                group.ClearField("TruncatedAt")
            for shard in (shard for shard in group.Shards if shard.OwnerIDs):
                del shard.Owners[:]
                for node_id in shard.OwnerIDs:
                    shard.Owners.add(NodeID=node_id)
                del shard.OwnerIDs[:]
    return result


def encode(data: Data, dialect: Dialect, *, lossy: bool = False) -> bytes:
    if not lossy and (losses := what_is_lost(data, dialect)):
        listed = ", ".join(f"{loss.number} × {loss.kind} (first: {loss.first_location})" for loss in losses)
        raise Refused(
            f"InfluxDB {dialect} cannot store: {listed}",
            value=losses,
            rule="an export loses nothing without consent",
            remedy="choose another dialect, or pass lossy=True",
        )
    return encode_as_is(for_dialect(data, dialect))


def encode_as_is(data: Data) -> bytes:
    known = Data()
    known.CopyFrom(data)
    known.DiscardUnknownFields()
    return known.SerializeToString(deterministic=True)


def likely_dialects(data: Data) -> str:
    if data.DataNodes or data.MetaNodes:
        return "0.10"
    if any(shard.OwnerIDs for _, policy in _policies(data) for group in policy.ShardGroups for shard in group.Shards):
        return "0.9.0 – 0.9.3"
    return "0.9.4 – 0.9.6" if data.Nodes else "1.x, or any version without nodes"


class Note(NamedTuple):
    """``offset`` is where the whole message starts."""

    offset: int
    path: str
    what: str


class Walk(NamedTuple):
    base: int
    notes: list[Note]
    unlisted: int = 0


def encoding_notes(data: bytes, *, base: int = 0) -> Walk:
    message = Data.FromString(data)
    paths = [] if encode_as_is(message) == data else find_unknown_fields(message) or ["Data"]
    return Walk(base, [Note(base, path, "InfluxDB 0.9 – 1.6 does not write this") for path in paths])
