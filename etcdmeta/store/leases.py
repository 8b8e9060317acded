"""Named leases, with which one node at a time does a job such as running continuous queries.

A named lease is the key ``lease/<name>`` under a lease of etcd. The key names its holder, who remembers nothing
else. So a holder can renew through any agent, and after its own restart.

Each election in etcd starts its leases again. So a caller that is refused also leaves a *claim*, which each renewal
deletes. A claim that has stood for the whole ttl proves that the holder's time is over, and the caller deletes the
lease. No clocks of two machines are compared. The rules are in "Leases and clocks" in schemas/README.md.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from google.protobuf.message import DecodeError

from etcdmeta.consensus.base import Ambiguous, DelegatingStrategy, Strategy
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import EtcdMetaError, Fenced, InvalidDuration, LeaseHeld, RecordUnreadable, Unavailable
from etcdmeta.model.names import check_printable_name
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2
from etcdmeta.records.transaction import Compare, Delete, Put, RawKeyValue, Transaction, Write

DEFAULT_LEASE_SECONDS = 60
"""As in InfluxDB."""
MAX_NAMED_LEASE_SECONDS = 24 * 3600
_EXPIRY_POLL_SECONDS = 0.05
_TTL_SUFFIX = b"/ttl"
_CLAIM_SUFFIX = b"/claim"
_CLAIMABLE_MARK = "\N{ZERO WIDTH SPACE}"
"""Follows the holder's name in a lease that may be claimed. 0.7.0 looks for it, and ignores the claims on a lease
without it. No name has this character, and it does not show when printed."""
_CLOCK_RATE_MARGIN = 1.01
"""The holder's clock may run 1 % slower than the clock that measures the age of a claim."""
_CLAIM_TIMEOUT_SECONDS = 1.0
"""A full etcd grants no lease for a claim, and the client would keep trying until the caller's deadline."""
_MAX_REMEMBERED_CLAIMS = 10_000
_claim_clock = time.monotonic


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
    strategy: Strategy,
    keyspace: Keyspace,
    name: str,
    holder: str,
    ttl: int,
    deadline: float,
    *,
    claim_ages: ClaimAges,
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
        granted, token = _Request(strategy, key, name, holder, deadline).acquire(int(ttl), claim_ages)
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


class ClaimAges:
    """Remembers when this process first saw the claim on each lease. Thread-safe."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._sightings: dict[bytes, _Sighting] = {}

    def measure(self, claim: RawKeyValue) -> float:
        """The seconds for which the claim has existed at least."""
        now = _claim_clock()
        with self._mutex:
            first = self._sightings.pop(claim.key, None)
            if first is None or (first.lease_id, first.create_revision) != (claim.lease, claim.create_revision):
                first = _Sighting(claim.lease, claim.create_revision, seen_at=now)
            self._sightings[claim.key] = first
            if len(self._sightings) > _MAX_REMEMBERED_CLAIMS:
                del self._sightings[next(iter(self._sightings))]
        return now - first.seen_at


class _Sighting(NamedTuple):
    lease_id: int
    create_revision: int
    seen_at: float


class _StoredLease(NamedTuple):
    """The keys of a lease that has a holder."""

    kv: RawKeyValue
    holder: str
    is_claimable: bool
    ttl: int | None
    """None unless the lease is claimable."""
    claim: RawKeyValue | None


class _Request:
    """One call of `acquire_lease` on etcd itself. Only reads and answers decide, so a lost answer does no harm."""

    def __init__(self, strategy: Strategy, key: bytes, name: str, holder: str, deadline: float) -> None:
        self._strategy = strategy
        self._key = key
        self._ttl_key = key + _TTL_SUFFIX
        self._claim_key = key + _CLAIM_SUFFIX
        self._name = name
        self._holder = holder
        self._deadline = deadline

    def acquire(self, ttl: int, claim_ages: ClaimAges) -> tuple[int, int]:
        """Returns the granted seconds and the token."""
        while time.monotonic() < self._deadline:
            stored = self._read()
            if stored is None:
                value = records_pb2.Leader(who=self._holder, since=time.time_ns())
                lease_id = self._strategy.grant_lease(ttl, deadline=self._deadline)
                self._try_to_create(self._key, value.SerializeToString(), lease_id)
            elif stored.holder != self._holder:
                self._end_or_refuse(stored, claim_ages)
            elif (granted := self._renew(stored)) > 0:
                if not stored.is_claimable:
                    self._try_to_make_claimable(stored, granted)
                return granted, stored.kv.create_revision
            else:
                time.sleep(_EXPIRY_POLL_SECONDS)  # the key is gone, or etcd is about to delete it
        raise Unavailable(
            f"etcd did not confirm the lease {self._name!r} in time", value=self._name, remedy="try again"
        )

    def _read(self) -> _StoredLease | None:
        # The claim is read first. A takeover deletes it together with the lease's key, so in the other order a holder
        # could find its key and no claim, although it has lost the lease between the two reads.
        others = self._strategy.read(self._key + b"/", range_end=self._key + b"0", deadline=self._deadline).kvs
        kvs = self._strategy.read(self._key, deadline=self._deadline).kvs
        if not kvs:
            return None
        who = _read_holder(kvs[0], self._name)
        if not who.endswith(_CLAIMABLE_MARK):
            return _StoredLease(kvs[0], who, is_claimable=False, ttl=None, claim=None)
        by_key = {kv.key: kv for kv in others if kv.lease}
        ttl = by_key.get(self._ttl_key)
        return _StoredLease(
            kvs[0],
            who.removesuffix(_CLAIMABLE_MARK),
            is_claimable=True,
            ttl=int(ttl.value) if ttl is not None and ttl.lease == kvs[0].lease and ttl.value.isdigit() else None,
            claim=by_key.get(self._claim_key),
        )

    def _try_to_create(self, key: bytes, value: bytes, lease_id: int, *compares: Compare) -> None:
        """Create a key under a new lease of etcd. If the key exists, the lease is revoked."""
        txn = Transaction((Compare.absent(key), *compares), (Put(key, value, lease_id),))
        try:
            result = self._strategy.transact(txn, deadline=self._deadline)
        except (Ambiguous, Fenced):
            return
        if not result.succeeded:
            with suppress(EtcdMetaError):  # then it expires
                self._strategy.revoke_lease(lease_id, deadline=self._deadline)

    def _renew(self, stored: _StoredLease) -> int:
        """Returns the granted seconds, or 0 if the lease is lost."""
        if stored.claim is not None:
            # A full etcd still revokes leases, while older releases of it refuse even a transaction that only deletes.
            self._strategy.revoke_lease(stored.claim.lease, deadline=self._deadline)
            kvs = self._strategy.read(self._key, deadline=self._deadline).kvs
            if not kvs or kvs[0].create_revision != stored.kv.create_revision:
                return 0
        return self._strategy.keep_alive(stored.kv.lease, deadline=self._deadline)

    def _try_to_make_claimable(self, stored: _StoredLease, granted: int) -> None:
        value = records_pb2.Leader.FromString(stored.kv.value)
        value.who += _CLAIMABLE_MARK
        writes = (
            Put(self._key, value.SerializeToString(), stored.kv.lease),
            Put(self._ttl_key, b"%d" % granted, stored.kv.lease),
            Delete(self._claim_key),
        )
        with suppress(EtcdMetaError):  # the renewal counts anyway, and the next one tries again
            self._commit(stored, (), writes)

    def _end_or_refuse(self, stored: _StoredLease, claim_ages: ClaimAges) -> None:
        """Try to end the lease of another holder if its time is over. Otherwise claim it, and raise `LeaseHeld`."""
        if stored.ttl is not None:
            if stored.claim is None:
                self._try_to_claim(stored, stored.ttl, claim_ages)
            elif claim_ages.measure(stored.claim) > stored.ttl * _CLOCK_RATE_MARGIN:
                same_claim = Compare.create_revision(self._claim_key, stored.claim.create_revision)
                self._commit(stored, (same_claim,), tuple(map(Delete, (self._key, self._ttl_key, self._claim_key))))
                return
        raise LeaseHeld(
            f"{stored.holder!r} has the lease {self._name!r}",
            value=stored.holder,
            rule="a lease has one holder until it expires or is released",
            remedy="skip the job, and ask again before its next run",
        )

    def _try_to_claim(self, stored: _StoredLease, ttl: int, claim_ages: ClaimAges) -> None:
        """The claim's lease begins later than the holder's, and elections prolong both. So it lasts long enough."""
        with suppress(EtcdMetaError):  # the answer is `LeaseHeld` in any case, also from a full etcd
            soon = min(self._deadline, time.monotonic() + _CLAIM_TIMEOUT_SECONDS)
            lease_id = self._strategy.grant_lease(ttl, deadline=soon)
            self._try_to_create(self._claim_key, b"", lease_id, Compare.mod_revision(self._key, stored.kv.mod_revision))
            for claim in self._strategy.read(self._claim_key, deadline=self._deadline).kvs:
                claim_ages.measure(claim)

    def _commit(self, stored: _StoredLease, compares: tuple[Compare, ...], writes: tuple[Write, ...]) -> bool:
        """Write if the lease's key is as it was read. Returns False also if etcd's answer is lost."""
        txn = Transaction((Compare.mod_revision(self._key, stored.kv.mod_revision), *compares), writes)
        try:
            return self._strategy.transact(txn, deadline=self._deadline).succeeded
        except Ambiguous:
            return False


def _read_holder(kv: RawKeyValue, name: str) -> str:
    with suppress(DecodeError):
        if kv.lease:
            return records_pb2.Leader.FromString(kv.value).who
    raise RecordUnreadable(
        f"another program has written the key of the lease {name!r}",
        value=kv.key.decode(),
        remedy="delete that key with etcdctl",
    )
