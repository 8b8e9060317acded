"""`EtcdStrategy`: reads, watches and transactions on an etcd cluster."""

from __future__ import annotations

import math
import re
import secrets
import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from etcdmeta.consensus.base import MemberStatus, Strategy, check_request_size
from etcdmeta.consensus.channels import ClientTls, parse_endpoints
from etcdmeta.consensus.etcd.members import MemberSync, MemberTracker, decode_member_list
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.consensus.etcd.password import Password, PasswordSource
from etcdmeta.consensus.etcd.transport import EtcdTransport
from etcdmeta.consensus.etcd.watch import EtcdWatchStream
from etcdmeta.errors import ConfigurationInvalid, Fenced, PermissionDenied, Unavailable
from etcdmeta.records.transaction import CompareTarget, Delete, Put, ReadResult, Transaction, TxnResult

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from etcdmeta.records.keys import Keyspace


# --- Converting transactions and results to and from etcd's messages

_EQUAL, _LESS = rpc.Compare.EQUAL, rpc.Compare.LESS
_COMPARE_TARGETS = {
    CompareTarget.CREATE: (rpc.Compare.CREATE, "create_revision"),
    CompareTarget.MOD: (rpc.Compare.MOD, "mod_revision"),
    CompareTarget.VERSION: (rpc.Compare.VERSION, "version"),
}


def encode_transaction(txn: Transaction) -> bytes:
    """Returns the serialized request. Raises `RecordTooLarge` if it exceeds `MAX_REQUEST_BYTES`."""
    # Filling the nested messages in place takes half the time of creating each one first.
    request = rpc.TxnRequest()
    add = request.compare.add
    for compare in txn.compares:
        target, field = _COMPARE_TARGETS[compare.target]
        message = add(target=target, key=compare.key)
        setattr(message, field, compare.number)
        message.result = _LESS if compare.less else _EQUAL
        if compare.range_end is not None:
            message.range_end = compare.range_end
    add = request.success.add
    for write in txn.writes:
        if isinstance(write, Put):
            put = add().request_put
            put.key, put.value = write.key, write.value
            if write.lease:
                put.lease = write.lease
            if write.return_previous:
                put.prev_kv = True
        else:
            delete = add().request_delete_range
            if isinstance(write, Delete):
                delete.key = write.key
            else:
                delete.key, delete.range_end = write.start, write.end
    add = request.failure.add
    for read in txn.reads:
        wanted = add().request_range
        wanted.key = read.key
        if read.range_end is not None:
            wanted.range_end = read.range_end
        if read.keys_only:
            wanted.keys_only = True
    encoded: bytes = request.SerializeToString()
    check_request_size(len(encoded))
    return encoded


def decode_transaction(txn: Transaction, response: Any) -> TxnResult:
    """Converts etcd's response to ``txn``. The key-values in it remain etcd's messages."""
    if not response.succeeded:
        reads = tuple(answer.response_range.kvs for answer in response.responses)
        return TxnResult(False, response.header, {}, reads)
    previous = {}
    for position, write in enumerate(txn.writes):
        if isinstance(write, Put) and write.return_previous:
            answer = response.responses[position].response_put
            if answer.HasField("prev_kv"):
                previous[write.key] = answer.prev_kv
    return TxnResult(True, response.header, previous)


def decode_range(response: Any) -> ReadResult:
    """Converts etcd's response to a read. The key-values in it remain etcd's messages."""
    return ReadResult(response.header, response.kvs, response.more, range_size=response.count)


# --- Members

_ALARM_NAMES = {1: "NOSPACE", 2: "CORRUPT"}
"""The values of etcd's ``AlarmType``."""
_ALARM = re.compile(r"alarm:(\w+)")


def decode_status(endpoint: str, response: Any) -> MemberStatus:
    """Converts a member's status. What its version of etcd does not report is None."""
    return MemberStatus(
        endpoint,
        response.version,
        response.header.revision,
        member_id=response.header.member_id,
        leader=response.leader,
        is_leader=response.leader != 0 and response.leader == response.header.member_id,
        db_size=response.dbSize,
        # Not from the separate request for alarms, because that needs a quorum. An alarm looks like "memberID:123
        # alarm:NOSPACE". Other errors, such as "etcdserver: no leader", are ignored.
        alarms=tuple(sorted({found for error in response.errors for found in _ALARM.findall(error)})),
        db_size_in_use=response.dbSizeInUse or None,
        quota=response.dbSizeQuota if response.dbSizeQuota > 0 else None,  # negative if the quota is disabled
        is_learner=response.isLearner,
        downgrade_to=response.downgradeInfo.targetVersion if response.downgradeInfo.enabled else None,
    )


class EtcdStrategy(Strategy):
    """Implements `etcdmeta.consensus.base.Strategy` on an etcd cluster. Thread-safe, but cannot be used in a forked
    process.

    ``endpoints``: see `parse_endpoints`. ``ca``, ``cert``, ``key``: PEM files for TLS. They are read again when they
    change. If one is given, endpoints without a scheme use TLS, as in etcdctl. ``user``, ``password``: an etcd user.
    ``password_file``: has the next password, when etcd refuses this one.

    Connects at the first call, and only to these endpoints unless `follow_members` is called.
    Raises `InvalidAddress`, `ConfigurationInvalid`.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        user: str | None = None,
        password: str | None = None,
        password_file: PasswordSource | None = None,
        ca: str | None = None,
        cert: str | None = None,
        key: str | None = None,
    ) -> None:
        if (user is None) != (password is None) or user == "":
            raise ConfigurationInvalid(
                "a user was given without a password" if user else "a password was given without a user",
                value=user,
                rule="an etcd user signs in with a password",
                remedy="give both, or neither if a client certificate identifies the user",
            )
        self._given = parse_endpoints(endpoints, secure=any((ca, cert, key)))
        self.tls = ClientTls(ca, cert, key)
        self._transport = EtcdTransport(self._given, self.tls, user, Password(user, password, password_file))
        self._sync: MemberSync | None = None
        self.supervisor = self._transport.supervisor

    def look_for(self, keyspace: Keyspace, cluster_id: int = 0) -> None:
        """Names the cluster whose etcd is used if the endpoints lead to several. Without it, they must all agree.

        ``cluster_id``: that of the cluster record, if the caller knows it. A call without it keeps the last one.
        """
        self._transport.guard.look_for(keyspace, cluster_id)

    def follow_members(
        self,
        saved: Sequence[str] = (),
        cluster_id: int = 0,
        on_change: Callable[[int, tuple[str, ...]], None] | None = None,
    ) -> None:
        """Updates `endpoints` from etcd's member list in the background, until `close`. May be called once.

        ``on_change``: gets etcd's cluster id and the URLs in use, which a later process can pass as ``cluster_id`` and
        ``saved``. Raises `InvalidAddress`.
        """
        tracker = MemberTracker(self._given, parse_endpoints(saved) if saved else (), cluster_id)
        self._sync = MemberSync(self._transport, tracker, on_change)
        self._sync.start()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The members' client addresses."""
        return self._transport.endpoints

    @property
    def signed_in_user(self) -> str | None:
        """The user whose password etcd has accepted, for the history. None if there is none."""
        return self._transport.signed_in_user

    def pace_sign_ins(self, count_competitors: Callable[[], int] | None) -> None:
        """Sets or removes the function that says how many other clients may need a token at the same moment.

        That number limits how long a sign-in waits for a busy member. The function is called in another thread.
        """
        self._transport.tokens.competitor_counter = count_competitors

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        """Sends the transaction once, to a member that has answered just now or in the last seconds.

        Raises definite errors (`RecordTooLarge`, `CommandTooLarge`, `PermissionDenied` …), `Unavailable` if no member
        answers and nothing was sent, and `Ambiguous` in all other cases.
        """
        self._transport.check_usable()
        request = encode_transaction(txn)
        endpoint = self._transport.ready_member(deadline)
        try:
            response = self._transport.call(endpoint, "txn", request, deadline, repeatable=False)
        except Unavailable:  # the member has gone since its last answer, and has not received the transaction
            endpoint = self._transport.ready_member(deadline)
            response = self._transport.call(endpoint, "txn", request, deadline, repeatable=False)
        return decode_transaction(txn, response)

    def read(
        self,
        key: bytes,
        *,
        deadline: float,
        range_end: bytes | None = None,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        endpoint: str | None = None,
    ) -> ReadResult:
        """A linearizable read, or one pinned to a revision. Without ``endpoint``, any member may answer.

        Raises `Compacted`, `FutureRevision`, `Unavailable`, `AccessRefused`.
        """
        request = rpc.RangeRequest(key=key, range_end=range_end, revision=revision, limit=limit, keys_only=keys_only)
        return decode_range(self._call("range", request, deadline, endpoint, small=range_end is None))

    def list(
        self,
        start: bytes,
        end: bytes,
        *,
        deadline: float,
        page_timeout: float = math.inf,
        revision: int = 0,
        page: int = 10_000,
        endpoint: str | None = None,
    ) -> Iterator[ReadResult]:
        """See `Strategy.list`. With ``endpoint``, etcd 3.7 streams what follows the first page, in pages of its choice.

        That is faster, because for each ordinary page etcd counts all keys that are left. The first and the last page
        are always ordinary ones: one chooses the revision, the other shows that nothing is missing.
        """
        pages = partial(super().list, deadline=deadline, page_timeout=page_timeout, page=page, endpoint=endpoint)
        first = next(pages(start, end, revision=revision))
        yield first
        if not first.more:
            return
        start, revision = first.kvs[-1].key + b"\0", revision or first.header.revision
        if endpoint is not None:
            request = rpc.RangeRequest(key=start, range_end=end, revision=revision)
            for kvs in self._transport.stream_range(endpoint, request, min(deadline, time.monotonic() + page_timeout)):
                yield ReadResult(first.header, kvs, more=True)
                start = kvs[-1].key + b"\0"
        yield from pages(start, end, revision=revision)

    def watch(self, start: bytes, end: bytes, *, from_revision: int, endpoint: str) -> EtcdWatchStream:
        """A watch that starts when it is iterated. Raises `InvalidAddress` for an unknown endpoint."""
        request = rpc.WatchCreateRequest(key=start, range_end=end, start_revision=from_revision, progress_notify=True)
        return EtcdWatchStream(self._transport, endpoint, request)

    def grant_lease(self, ttl: int, *, deadline: float) -> int:
        """Creates a lease of ``ttl`` seconds and returns its id."""
        # The id is chosen here. If the answer is lost, the next try finds the lease instead of creating another one.
        lease = secrets.randbits(62) + 1
        try:
            self._call("grant_lease", rpc.LeaseGrantRequest(TTL=ttl, ID=lease), deadline)
        except Unavailable as error:
            if "lease already exists" not in error.message:
                raise
        return lease

    def keep_alive(self, lease: int, *, deadline: float) -> int:
        """Renews the lease once. Returns the granted seconds, or 0 if the lease does not exist any more."""
        granted = self._call("keep_alive", rpc.LeaseKeepAliveRequest(ID=lease), deadline).TTL
        return max(0, int(granted))  # etcd's gRPC proxy answers -1 instead of 0

    def revoke_lease(self, lease: int, *, deadline: float) -> None:
        """Ends a lease and deletes its keys. Does nothing if the lease does not exist any more."""
        try:
            self._call("revoke_lease", rpc.LeaseRevokeRequest(ID=lease), deadline)
        except Fenced:  # the lease does not exist any more
            return

    def status(self, endpoint: str, *, deadline: float, is_brief: bool = False) -> MemberStatus:
        """The status that a member reports. Raises `Unavailable` if it does not answer.

        Some releases of etcd, such as 3.5.30, answer that call only for root. Other users then get the status from the
        member's HTTP pages, and `Unavailable` from a member that has no leader. ``is_brief``: the caller needs only
        the alarms, which spares the member those pages.
        """
        try:
            response = self._call("status", rpc.StatusRequest(), deadline, endpoint)
        except PermissionDenied:
            alarms = self._read_alarms(endpoint, deadline)
            found = None if is_brief else self._transport.read_http_status(endpoint, deadline)
            return replace(found or MemberStatus(endpoint, "", revision=0, member_id=0, leader=0), alarms=alarms)
        return decode_status(endpoint, response)

    def _read_alarms(self, endpoint: str, deadline: float) -> tuple[str, ...]:
        """Every signed-in user may ask for them. Unlike the status, this needs a majority."""
        request = rpc.AlarmRequest(action=rpc.AlarmRequest.GET)
        response = self._call("alarm", request, deadline, endpoint)
        return tuple(sorted({_ALARM_NAMES.get(found.alarm, str(found.alarm)) for found in response.alarms}))

    def peers(self, *, deadline: float) -> tuple[str, ...]:
        """The client URLs of all members, without duplicates.

        URLs that other machines cannot use are left out, such as Unix sockets and ``0.0.0.0``. Learners are included:
        they refuse requests, and the next member is tried. A connection with TLS names no URLs without it.
        """
        members = decode_member_list(self._call("member_list", rpc.MemberListRequest(), deadline))
        requires_tls = any(endpoint.tls for endpoint in self._given)
        advertised = (endpoint for endpoints in members.advertised.values() for endpoint in endpoints)
        return tuple(sorted({endpoint.url for endpoint in advertised if endpoint.tls or not requires_tls}))

    def close(self) -> None:
        """Ends all calls and watches, and their threads. May be called repeatedly."""
        self._transport.close()
        self._transport.guard.join()
        self._transport.watchdog.join()
        self._transport.tokens.join()
        if self._sync is not None:
            self._sync.join()

    def _call(
        self, method: str, request: Any, deadline: float, endpoint: str | None = None, *, small: bool = True
    ) -> Any:
        """Sends a request that may be repeated, to one member or to any."""
        return self._transport.call_any(method, request, deadline, small=small, endpoint=endpoint)
