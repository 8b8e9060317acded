"""`Logins`: checks passwords for a server, from memory where that is safe."""

from __future__ import annotations

import hmac
import logging
import math
import secrets
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import NamedTuple

from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.user import SetPassword
from etcdmeta.errors import EtcdMetaError, InvalidInput, LimitReached, Unavailable, WaitTimedOut
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.entities import User
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.store.listeners import Publication
from etcdmeta.store.metastore import MetaStore

log = logging.getLogger("etcdmeta.store")

_GRACE_ALONE_SECONDS = 300.0
_GRACE_IN_OUTAGE_SECONDS = 3600.0
_MAX_UNREAD_OPERATIONS = 1000
_LEDGER_TIMEOUT_SECONDS = 60.0
_LEDGER_RETRY_SECONDS = 1.0
_NO_ANSWER = (Unavailable, LimitReached, WaitTimedOut)
_NOT_RECORDS = (keys.RecordKind.GENERATION, keys.RecordKind.LIVENESS, keys.RecordKind.PROGRESS)
_NODE_REPORTS = frozenset(
    {keys.RecordKind.VERIFICATION, keys.RecordKind.STARTS, keys.RecordKind.SIZES, keys.RecordKind.LEFTOVERS}
)


class _Login(NamedTuple):
    """A password that was correct at this generation."""

    digest: bytes
    epoch: int
    generation: int


class _Unread(NamedTuple):
    """An operation that may have set a password, or None for all after the revision. They led to this generation."""

    operation_id: str | None
    after_revision: int
    generation: int
    after_time: float
    """By ``time.monotonic()``."""


class Logins:
    """Remembers who has logged in. Create one for a store, and share it between threads.

    A known password costs nothing until the next commit, and then two reads from etcd, but no bcrypt. So a changed
    password or a dropped user takes effect as soon as the cache has that commit. Equal logins share one check. The
    nodes' own reports do not count as such commits, because a large cluster has several in each second.

    ``grace``: for how many seconds after the last contact to etcd known passwords stay valid. The default is five
    minutes, and up to an hour while the agents that this node's agent reaches have lost etcd too. For a store at
    ``agent://``, that is the agent that it follows.
    """

    def __init__(self, store: MetaStore, *, grace: float | None = None) -> None:
        self._grace = check_grace(grace)
        self._store = store
        self._key = secrets.token_bytes(32)
        self._lock = threading.Lock()
        self._known: dict[int, _Login] = {}
        self._running: dict[tuple[str, _Login], Future[User | None]] = {}
        self._unread: deque[_Unread] = deque()
        self._possible_changes = 0
        """The number of publications so far that may have set a password."""
        self._published_revision = self._published_generation = 0
        self._same_passwords = range(1)
        """The newest generations, between which there were only reports of nodes."""
        self._is_reading = False
        store.internal.tap(self._on_publication)

    def check(self, name: str, password: str) -> User | None:
        """The user, or None if name or password is wrong. Raises `Unavailable` if only etcd could say."""
        if (user := self.find(name, password)) is not None:
            return user
        login, mine = self._login_now(password), Future[User | None]()
        running = self._running.setdefault((name, login), mine)
        if running is mine:
            try:
                mine.set_result(self._verify(name, password, login))
            except BaseException as error:
                mine.set_exception(error if isinstance(error, Exception) else Unavailable("the check was interrupted"))
                raise
            finally:
                del self._running[name, login]
        return running.result()

    def find(self, name: str, password: str) -> User | None:
        """The user if memory alone can say that the password is correct. Never blocks: None means "call `check`"."""
        user, freshness = self.find_earlier(name, password), self._store.freshness()
        if user is None or (known := self._known.get(user.id)) is None:
            return None
        if freshness.state is FollowerState.LIVE:
            same = self._same_passwords
            is_unchanged = known.generation in same and freshness.generation in same
            if is_unchanged or known.generation == freshness.generation:
                return user
            if not self._store.internal.follows_peer:
                return None
        return user if self._is_within_grace(known) else None

    def find_earlier(self, name: str, password: str) -> User | None:
        """The user if this was the password of the last login. That admits nobody, but `check` is cheap then."""
        user, now = self._store.snapshot().find_user(name), self._login_now(password)
        known = None if user is None else self._known.get(user.id)
        return user if known and known.epoch == now.epoch and hmac.compare_digest(known.digest, now.digest) else None

    def _is_within_grace(self, known: _Login) -> bool:
        """Whether a login is still valid although etcd cannot confirm it.

        A current cache is not enough, because it has no passwords. So the time also runs while the ledger cannot be
        read for a commit that may have changed this one.
        """
        with self._lock:
            unread = next((each for each in self._unread if each.generation > known.generation), None)
        doubt_age = 0.0 if unread is None else time.monotonic() - unread.after_time
        return is_within_grace(self._store, self._grace, doubt_age)

    def _login_now(self, password: str) -> _Login:
        snapshot = self._store.snapshot()
        digest = hmac.digest(self._key, password.encode(errors="surrogatepass"), "sha256")
        return _Login(digest, snapshot.position.epoch, snapshot.generation)

    def _verify(self, name: str, password: str, login: _Login) -> User | None:
        user, possible_changes = self._store.snapshot().find_user(name), self._possible_changes
        try:
            is_correct = self._store.verify_password(name, password)
        except _NO_ANSWER:
            user = self.find_earlier(name, password)
            if user is None or (known := self._known.get(user.id)) is None or not self._is_within_grace(known):
                raise
            return user
        if user is None and is_correct:
            # The cache lacked this new user. Asking etcd earlier would make the refusal of an unknown name slower.
            is_known_now = self._store.read_consistent().find_user(name) is not None
            return self._verify(name, password, login) if is_known_now else None
        current = self._store.snapshot().find_user(name)
        if user is None or current is None or current.id != user.id:
            return None
        if is_correct:
            with self._lock:
                if possible_changes == self._possible_changes:  # Otherwise nothing would end this login.
                    self._known[user.id] = login
        elif self.find_earlier(name, password) is not None:
            self._known.pop(user.id, None)
        return current if is_correct else None

    # --- A password that was changed must not come back during a later outage. Only the ledger shows such a change.

    def _on_publication(self, publication: Publication) -> None:
        revision, generation = self._published_revision, publication.snapshot.generation
        commits = generation - self._published_generation
        has_gap = publication.joined and commits > 1
        self._published_revision, self._published_generation = publication.snapshot.revision, generation
        operations = self._list_operations(publication)
        kinds = {change.ref[0] for change in publication.changes}.difference(_NOT_RECORDS)
        if commits == 1 and _is_node_report(operations, kinds):
            self._same_passwords = range(self._same_passwords.start, generation + 1)
        elif commits or operations:
            self._same_passwords = range(generation, generation + 1)
        if not has_gap and len(operations) <= bool(kinds):  # A new password changes no record.
            return
        with self._lock:
            self._possible_changes += 1
        if not self._known:
            return
        # After a long outage, all nodes of a large cluster would otherwise read the whole ledger at once.
        is_costly = has_gap and ClusterSize.of(publication.snapshot).has_long_ledger
        if is_costly or len(self._unread) >= _MAX_UNREAD_OPERATIONS:
            self._known.clear()
        else:
            ids = [None] if has_gap else operations  # The events name only the operations of the last commit.
            after_time = self._store.internal.was_current_at
            self._read_later([_Unread(each, revision, generation, after_time) for each in ids])

    def _list_operations(self, publication: Publication) -> list[str]:
        generation_key = self._store.keyspace.absolute(keys.GENERATION)
        values = (event.kv.value for event in publication.events if event.kv.key == generation_key)
        return [found for value in values for found in pb.Generation.FromString(value).operation_ids]

    def _read_later(self, unread: list[_Unread]) -> None:
        with self._lock:
            self._unread.extend(unread)
            if not self._is_reading:
                with self._forgetting_all_on_error():
                    threading.Thread(target=self._run, name="etcdmeta-logins", daemon=True).start()
                self._is_reading = True

    @contextmanager
    def _forgetting_all_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self._known.clear()  # Nobody knows which password has changed.
            raise

    def _run(self) -> None:
        def work() -> None:
            with self._forgetting_all_on_error():
                self._forget_changed()

        self._store.internal.supervisor.run("forgetting changed passwords", work, time.sleep)

    def _forget_changed(self) -> None:
        while True:
            with self._lock:
                if not self._unread:
                    self._is_reading = False
                    return
                unread = self._unread[0]  # It limits the logins until it has been read.
            try:
                user_ids = self._read_changed_users(unread)
            except EtcdMetaError as error:
                log.debug("cannot read whether a password was set after revision %d: %s", unread.after_revision, error)
                if isinstance(error, _NO_ANSWER):
                    time.sleep(_LEDGER_RETRY_SECONDS)
                    continue
                user_ids = list(self._known)
            with self._lock:
                for user_id in user_ids:
                    if (known := self._known.get(user_id)) is not None and known.generation < unread.generation:
                        self._known.pop(user_id, None)
                self._unread.popleft()

    def _read_changed_users(self, unread: _Unread) -> list[int]:
        """The ids of the users whose passwords may have changed."""
        entries = self._store.internal.read_ledger(SetPassword.NAME, unread.operation_id, _LEDGER_TIMEOUT_SECONDS)
        cluster = self._store.latest().cluster
        if cluster is None or cluster.ledger_floor > unread.after_revision + 1:  # The entry may have been pruned.
            return list(self._known)
        return [entry.result.get("user_id", 0) for entry in entries if entry.revision > unread.after_revision]


def _is_node_report(operations: list[str], kinds: set[keys.RecordKind]) -> bool:
    """Whether a commit has one operation, which has changed only a node's own records. That sets no password."""
    return len(operations) == 1 and bool(kinds) and kinds <= _NODE_REPORTS


def is_within_grace(store: MetaStore, grace: float | None, doubt_age: float = 0.0) -> bool:
    """Whether a user of the store's snapshot keeps access although etcd cannot confirm that. See `Logins`.

    ``doubt_age``: the seconds since a change that may have ended the access, and that the snapshot does not show.
    """
    cache_age = store.freshness().age
    age = max(cache_age, doubt_age)
    if grace is not None:
        return age <= grace
    if age - cache_age > _GRACE_ALONE_SECONDS or age > _GRACE_IN_OUTAGE_SECONDS:
        return False  # An outage does not renew a login that had ended before it.
    return age <= _GRACE_ALONE_SECONDS or store.internal.find_outage_age() <= _GRACE_ALONE_SECONDS


def check_grace(seconds: float | None) -> float | None:
    """Raises `InvalidInput`."""
    if seconds is not None and not 0 <= seconds <= math.inf:
        raise InvalidInput(f"invalid grace period for logins: {seconds}", value=seconds, rule="0 or more seconds")
    return seconds
