"""`EtcdGuard`: lets a connection use only one etcd (failure mode F21, schemas/README.md).

A *survey* asks the endpoints for their etcd's id, and applies the rules of `etcdmeta.consensus.etcd.choice`. The first
call waits for one, and so does each call whose response has an unexpected id. While an endpoint is silent or refused,
surveys are repeated in the background.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Protocol

from etcdmeta.consensus.etcd.choice import Choice, Content, Finding, choose_etcd
from etcdmeta.consensus.etcd.watchdog import GRACE_SECONDS
from etcdmeta.consensus.grpc_threads import make_thread_error
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.transport import SMALL_CALL_TIMEOUT
from etcdmeta.errors import EtcdMetaError, Unavailable
from etcdmeta.green_threads import make_queue
from etcdmeta.model.outages import timed_out
from etcdmeta.records import keys
from etcdmeta.records.codec import parse_message
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.supervision import Supervisor
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.members")

SURVEY_INTERVAL_SECONDS = 2.0
_NAME = "comparing the endpoints of etcd"


class Members(Protocol):
    """What the guard needs of a transport. Its methods raise an `EtcdMetaError`."""

    endpoints: tuple[str, ...]
    supervisor: Supervisor

    def check_usable(self) -> None: ...

    def read_etcd_id(self, endpoint: str, deadline: float) -> int: ...

    def read_locally(self, endpoint: str, key: bytes, deadline: float) -> Any:
        """etcd's response to a serializable read."""


class EtcdGuard:
    """Thread-safe."""

    def __init__(self, members: Members) -> None:
        self.choice = Choice()
        self.cluster_key = b""
        """The key of our cluster's record. Empty if the connection serves no cluster."""
        self._cluster_id = 0
        self._saved: Mapping[str, int] = {}
        self._members = members
        self._has_surveyed = len(members.endpoints) == 1
        self._next_survey_at = math.inf
        self._lock = threading.Lock()
        self._survey: Future[None] | None = None
        """The one that was requested last."""
        self._has_survey_begun = False
        self._unexpected: dict[str, int] = {}
        """The ids from responses that no survey has considered yet."""
        self._survey_thread = Threads("survey", 1)
        self._asking_threads = Threads("etcd-id")

    def look_for(self, keyspace: Keyspace, cluster_id: int) -> None:
        """See `EtcdStrategy.look_for`."""
        self.cluster_key = keyspace.absolute(keys.CLUSTER)
        self._cluster_id = cluster_id or self._cluster_id

    def recall(self, etcd_id: int, endpoints: Sequence[str]) -> None:
        """An earlier process has used this etcd at these endpoints. To be called before the first request."""
        self._saved, self._has_surveyed = dict.fromkeys(endpoints, etcd_id), False

    def check_endpoint(self, endpoint: str, deadline: float) -> None:
        """To be called before a request is sent. Raises `Unavailable` if it must not be."""
        if not self._has_surveyed:
            self._wait_for_survey(deadline, may_have_begun=True)
        elif time.monotonic() >= self._next_survey_at:
            with suppress(Unavailable):  # The call can do without the thread, and the next one tries again.
                self._request_survey(may_have_begun=True)
        if refusal := self.choice.find_refusal(endpoint):
            raise refusal

    def check_response(self, endpoint: str, etcd_id: int, deadline: float) -> None:
        """Raises `Unavailable` if the response must not be used. The id 0 passes: etcd's gRPC proxy sends it."""
        if etcd_id in (self.choice.etcd_id, 0) or endpoint not in self._members.endpoints:
            return  # `MemberTracker` judges the addresses that are not in use.
        if len(self._members.endpoints) == 1:
            self.choice = Choice(etcd_id, {endpoint: etcd_id})
            return
        with self._lock:
            self._unexpected[endpoint] = etcd_id
        self._wait_for_survey(deadline, may_have_begun=False)
        if refusal := self.choice.find_refusal(endpoint, etcd_id):
            raise refusal

    def look_for_cluster(self, endpoint: str) -> Finding:
        """Asks only this member, because an etcd without a majority must not lose its cluster to a stray."""
        if not self.cluster_key:
            return Unavailable("no cluster is named")
        try:
            kvs = self._members.read_locally(endpoint, self.cluster_key, time.monotonic() + SMALL_CALL_TIMEOUT).kvs
            if not kvs:
                return Content.NOTHING
            is_ours = self._cluster_id in (0, parse_message(pb.Cluster, kvs[0].value).cluster_id)
        except EtcdMetaError as error:
            return error.with_traceback(None)  # see `etcdmeta.consensus.channels.drop_traceback`
        except ValueError:  # The follower reports a record that cannot be decoded.
            return Content.OURS
        return Content.OURS if is_ours else Content.OTHER

    @uninterrupted
    def join(self) -> None:
        """Waits for the threads. To be called after the transport was closed."""
        for threads in (self._survey_thread, self._asking_threads):
            threads.close()
            threads.join()

    @uninterrupted
    def _wait_for_survey(self, deadline: float, *, may_have_begun: bool) -> None:
        survey = self._request_survey(may_have_begun=may_have_begun)
        wait([survey], max(0.0, min(deadline - time.monotonic(), threading.TIMEOUT_MAX)))
        self._members.check_usable()
        if not survey.done():
            endpoints = ", ".join(self._members.endpoints)
            raise timed_out(f"not all of {endpoints} have answered in time", endpoints)
        survey.result()

    @uninterrupted
    def _request_survey(self, *, may_have_begun: bool) -> Future[None]:
        self._members.check_usable()
        with self._lock:
            if self._survey is None or self._survey.done() or (self._has_survey_begun and not may_have_begun):
                try:
                    self._survey = self._survey_thread.submit(self._run_survey)
                except RuntimeError as error:
                    raise make_thread_error() from error
                self._has_survey_begun, self._next_survey_at = False, math.inf
            return self._survey

    # --- the thread of the surveys

    def _run_survey(self) -> None:
        with self._lock:
            self._has_survey_begun = True
            unexpected, self._unexpected = self._unexpected, {}
        try:
            self._adopt(self._choose(unexpected))
        except Exception as error:
            self._members.supervisor.note_failure(_NAME, error)
            raise
        else:
            self._members.supervisor.note_success(_NAME)
        finally:
            if self._find_doubtful_endpoints():
                self._next_survey_at = time.monotonic() + SURVEY_INTERVAL_SECONDS

    def _find_doubtful_endpoints(self) -> list[str]:
        choice = self.choice
        return [endpoint for endpoint in self._members.endpoints if choice.ids.get(endpoint) != choice.etcd_id]

    def _choose(self, unexpected: Mapping[str, int]) -> Choice:
        last, endpoints, doubtful = self.choice, self._members.endpoints, self._find_doubtful_endpoints()
        ids = self._read_ids(doubtful, unexpected)
        trusted = [endpoint for endpoint in endpoints if endpoint not in doubtful and endpoint not in ids]
        if set(ids.values()) <= {last.etcd_id}:  # The members are spared while another one is merely down.
            ids |= dict.fromkeys(trusted, last.etcd_id)
        else:
            ids = self._read_ids(trusted, ids)
        ids = {endpoint: ids[endpoint] for endpoint in endpoints if endpoint in ids}
        silent = [endpoint for endpoint in endpoints if endpoint not in ids]
        ids |= self._find_saved_etcd(ids)
        return choose_etcd(last, ids, silent, self.look_for_cluster, knows_cluster=bool(self._cluster_id))

    def _find_saved_etcd(self, ids: Mapping[str, int]) -> dict[str, int]:
        """Its members count only if the endpoints lead to another etcd, to which the cluster has not been moved."""
        is_missing = ids and self._saved and set(ids.values()).isdisjoint(self._saved.values())
        if not is_missing or Content.OURS in map(self.look_for_cluster, ids):
            return {}
        answers = self._read_ids(self._saved.keys() - set(self._members.endpoints), {})
        return {endpoint: etcd_id for endpoint, etcd_id in answers.items() if etcd_id == self._saved[endpoint]}

    def _read_ids(self, endpoints: Iterable[str], known: Mapping[str, int]) -> dict[str, int]:
        """Returns ``known`` with the answers. A frozen member delays them only briefly if most others answer."""
        ids, waiting = dict(known), {endpoint for endpoint in endpoints if endpoint not in known}
        answers: SimpleQueue[tuple[str, int]] = make_queue()
        deadline = time.monotonic() + SMALL_CALL_TIMEOUT

        def ask(endpoint: str, until: float) -> None:
            etcd_id = 0
            with suppress(EtcdMetaError):  # The next call to the endpoint reports the cause.
                etcd_id = self._members.read_etcd_id(endpoint, until)
            answers.put((endpoint, etcd_id))

        try:
            for endpoint in waiting:
                self._asking_threads.submit(ask, endpoint, deadline)
        except RuntimeError as error:
            raise make_thread_error() from error
        with suppress(Empty):
            while waiting:
                endpoint, etcd_id = answers.get(timeout=max(0.0, deadline - time.monotonic()))
                waiting.remove(endpoint)
                ids |= {endpoint: etcd_id} if etcd_id else {}
                if len(ids) > len(waiting):
                    deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
        return ids

    def _adopt(self, choice: Choice) -> None:
        last, self.choice, self._has_surveyed = self.choice, choice, True
        for endpoint in () if choice.problem else choice.ids:  # That needs no warning, because each call fails.
            if (refusal := choice.find_refusal(endpoint)) and str(refusal) != str(last.find_refusal(endpoint)):
                log.warning("%s, so it is not used; %s", refusal.message, refusal.remedy)
