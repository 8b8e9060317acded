"""Named leases, with which one node at a time does a job such as running continuous queries.

A named lease is the key ``lease/<name>`` under a lease of etcd. The key names its holder, and no process remembers
anything else. So a holder can renew through any agent, and after its own restart.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from etcdmeta.consensus.base import Ambiguous, DelegatingStrategy, Strategy
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import EtcdMetaError, Fenced, InvalidDuration, LeaseHeld, RecordUnreadable, Unavailable
from etcdmeta.model.names import check_printable_name
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2
from etcdmeta.records.transaction import Compare, Put, RawKeyValue, Transaction

DEFAULT_LEASE_SECONDS = 60
"""As in InfluxDB."""
MAX_NAMED_LEASE_SECONDS = 24 * 3600
_EXPIRY_POLL_SECONDS = 0.05


@dataclass(frozen=True, slots=True)
class NamedLease:
    """A lease that ``holder`` has for ``ttl`` seconds: at least until ``valid_until``, by ``time.monotonic()``.

    ``token`` stays the same while the lease is renewed, and is higher after each interruption.
    """

    name: str
    holder: str
    ttl: int
    token: int
    valid_until: float

    @property
    def fence(self) -> Fence:
        """For `MetaStore.execute`: commit only if the lease was held without interruption."""
        return Fence(keys.named_lease(self.name), self.token, f"the lease {self.name!r}")


def acquire_lease(
    strategy: Strategy, keyspace: Keyspace, name: str, holder: str, ttl: int, deadline: float
) -> NamedLease:
    """See `MetaStore.acquire_lease`."""
    key = _key(keyspace, name)
    check_printable_name(holder, "lease holder")
    is_number = isinstance(ttl, int | float)
    if not (is_number and 1 <= ttl <= MAX_NAMED_LEASE_SECONDS and ttl == int(ttl)):
        raise InvalidDuration(
            f"invalid ttl of a lease: {ttl!r}",
            value=ttl,
            rule=f"a lease lasts 1 to {MAX_NAMED_LEASE_SECONDS} whole seconds",
            remedy="renew it to hold it for longer",
        )
    asked_at = time.monotonic()
    if isinstance(strategy, DelegatingStrategy):
        from etcdmeta.rpc.pb import agent_pb2 as pb  # noqa: PLC0415 - most processes use no agents

        request = pb.AcquireLeaseRequest(cluster=keyspace.cluster, name=name, holder=holder, ttl=int(ttl))
        response = strategy.call("AcquireLease", request, deadline=deadline)
        granted, token = response.ttl, response.token
    else:
        granted, token = _acquire_in_etcd(strategy, key, name, holder, int(ttl), deadline)
    return NamedLease(name, holder, granted, token, asked_at + granted)


def release_lease(strategy: Strategy, keyspace: Keyspace, name: str, token: int, deadline: float) -> None:
    """See `MetaStore.release_lease`."""
    key = _key(keyspace, name)
    if isinstance(strategy, DelegatingStrategy):
        from etcdmeta.rpc.pb import agent_pb2 as pb  # noqa: PLC0415 - as above

        request = pb.ReleaseLeaseRequest(cluster=keyspace.cluster, name=name, token=token)
        strategy.call("ReleaseLease", request, deadline=deadline)
    elif (kvs := strategy.read(key, deadline=deadline).kvs) and kvs[0].create_revision == token:
        strategy.revoke_lease(kvs[0].lease, deadline=deadline)


def _key(keyspace: Keyspace, name: str) -> bytes:
    return keyspace.absolute(keys.named_lease(check_printable_name(name, "lease")))


def _acquire_in_etcd(
    strategy: Strategy, key: bytes, name: str, holder: str, ttl: int, deadline: float
) -> tuple[int, int]:
    """Returns the granted seconds and the token. Only a read and a renewal decide, so a lost answer does no harm."""
    while time.monotonic() < deadline:
        kvs = strategy.read(key, deadline=deadline).kvs
        if not kvs:
            _try_to_create(strategy, key, holder, ttl, deadline)
        elif (current := _read_holder(kvs[0], name)) != holder:
            raise LeaseHeld(
                f"{current!r} has the lease {name!r}",
                value=current,
                rule="a lease has one holder until it expires or is released",
                remedy="skip the job, and ask again before its next run",
            )
        elif (granted := strategy.keep_alive(kvs[0].lease, deadline=deadline)) > 0:
            return granted, kvs[0].create_revision
        else:
            time.sleep(_EXPIRY_POLL_SECONDS)  # etcd is about to delete the key
    raise Unavailable(f"etcd did not confirm the lease {name!r} in time", value=name, remedy="try again")


def _try_to_create(strategy: Strategy, key: bytes, holder: str, ttl: int, deadline: float) -> None:
    lease_id = strategy.grant_lease(ttl, deadline=deadline)
    put = Put(key, records_pb2.Leader(who=holder, since=time.time_ns()).SerializeToString(), lease_id)
    try:
        result = strategy.transact(Transaction((Compare.absent(key),), (put,)), deadline=deadline)
    except (Ambiguous, Fenced):
        return
    if not result.succeeded:
        with suppress(EtcdMetaError):  # then it expires
            strategy.revoke_lease(lease_id, deadline=deadline)


def _read_holder(kv: RawKeyValue, name: str) -> str:
    with suppress(DecodeError):
        if kv.lease:
            return records_pb2.Leader.FromString(kv.value).who
    raise RecordUnreadable(
        f"another program has written the key of the lease {name!r}",
        value=kv.key.decode(),
        remedy="delete that key with etcdctl",
    )
