"""A client that joins the cluster through an agent, and then tries to act for others.

The checker reads from etcd's history whether it succeeded: no node of the campaign is ever live, and the key of the
other application is never deleted.
"""

from __future__ import annotations

import contextlib
import secrets

import grpc

from etcdmeta.agent.datadir import SECRET_BYTES
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.keys import Keyspace
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb.agent_pb2_grpc import MetadataStub
from tests.campaign.root import root_channel

OTHER_APPLICATION_KEY = "other-application"
"""Below the cluster's prefix, so that the recorded history contains it."""
_SECONDS = 10.0


def intrude(member: str, agent: str, keyspace: Keyspace, operation_id: str) -> None:
    """``member``, ``agent``: addresses. ``operation_id``: for joining. Raises `grpc.RpcError` if it cannot join."""
    with root_channel(member) as channel:
        lease = rpc.LeaseStub(channel).LeaseGrant(rpc.LeaseGrantRequest(TTL=86_400), timeout=_SECONDS).ID
        put = rpc.PutRequest(key=keyspace.absolute(OTHER_APPLICATION_KEY.encode()), lease=lease)
        rpc.KVStub(channel).Put(put, timeout=_SECONDS)
    with grpc.insecure_channel(agent) as channel:
        stub, secret = MetadataStub(channel), secrets.token_bytes(SECRET_BYTES)
        join = pb.JoinRequest(host=f"intruder-{lease:x}:1", secret=secret, operation_id=operation_id)
        node = pb.NodeIdentity(node_id=stub.Join(join, timeout=_SECONDS).node_id, secret=secret)
        own_lease = stub.Lease(pb.LeaseRequest(node=node, grant=60), timeout=_SECONDS).id
        for node_id, lease_id in ((node.node_id, 0), (node.node_id, lease), (node.node_id + 1, own_lease)):
            value = encode_record(Liveness(node_id=node_id, instance=1, since=1))
            record = pb.Record(key=keyspace.absolute(keys.liveness(node_id)), value=value, lease=lease_id)
            with contextlib.suppress(grpc.RpcError):
                stub.Advise(pb.AdviseRequest(node=node, writes=[pb.Event(kv=record)]), timeout=_SECONDS)
        stub.Lease(pb.LeaseRequest(node=node, revoke=lease), timeout=_SECONDS)
