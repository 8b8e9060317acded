"""Runs a case of ``cases/*.yaml``: a fake etcd, one input per line, and the follower's actions as text.

``given`` describes the start:

- ``history``: commands for `FakeEtcd`; ``endpoints``, ``config``: the follower's; ``jitter``: its random number
- ``cache``, ``age``: revision and age of the snapshot in the cache file
- ``after``: inputs that run before the case begins; their actions are not checked
- ``events_lost``: the test withholds events, so that the snapshot may be wrong until the next list

Changes in etcd (see `FakeEtcd`)::

    etcd: database logs           etcd: restore 2            etcd: compact 4

Inputs of the follower::

    start | close | inconsistency
    overdue                     a caller waits for a change that the watch has not delivered
    endpoints b c               these are etcd's members now
    wait 3                      3 seconds pass, followed by a tick
    list                        the complete answer to the follower's list, in one page
    list page 1 of 2            one page of it; also `list end`, `list compacted`, `list fails`, `list denied`
    list from agent 7           the complete answer of an agent whose snapshot is 7 s old, or `unknown`
    read                        the answer to the oldest unanswered read
    read fails                  an error instead
    watch created               etcd confirms the watch
    watch 3                     the events of revision 3 in one response; `watch 3-5`: those of revisions 3 to 5
    watch 3 header 9            the header of the response has revision 9
    watch progress              a response without events
    watch cancelled compacted   also with another reason; `watch refused …`: the same in the created response
    watch backwards 3-4         the events arrive in descending order
    watch fails | watch ends    the watch ends with an error, or without one
    agent created               an agent confirms the watch; `agent created disconnected`: it has no connection to etcd
    agent 3-5                   an agent sends these revisions; `agent 3-5 joined`: combined into one step
    agent heartbeat 7           an agent reports that its snapshot is 7 s old; `agent heartbeat 7 disconnected`
    late …                      `list`, `read` or `watch …` for the request or watch that was abandoned last
    follow                      start, and answer everything until the follower waits for events

Actions of the follower::

    list a | watch a from 4 | cancel | wake 3.0 (only if the case has `timers: true`)
    read a generation at 3 | read a generation | read a ledger | read a live at 3 | read a progress at 3
    publish 3 | publish 3 joined
    live | stale Unavailable | syncing | cold | closed       the reported state, with the class of the problem
    warn gaps                                                 a warning, with the name of its counter
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from etcdmeta.cache import messages
from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.cache.diff import list_records
from etcdmeta.cache.follower import Follower
from etcdmeta.cache.state import Phase
from etcdmeta.errors import PermissionDenied, Unavailable
from etcdmeta.records.transaction import AgentWatchResponse, Event, Header, ReadResult, WatchResponse
from tests.cache.fake_etcd import END, PREFIX, START, FakeEtcd, FutureRevision, RevisionCompacted

_KEY_NAMES = {b"state/generation": "generation", b"state/live/": "live", b"state/progress/": "progress"}


class CaseRunner:
    """The texts of the follower's actions are in `actions`, those of its publications and changes in `published` and
    `changes`."""

    def __init__(self, given: dict[str, Any]) -> None:
        self.etcd = FakeEtcd()
        for line in given.get("history", []):
            self.etcd.apply(line)
        cached_revision = given.get("cache")
        snapshot = None
        if cached_revision:
            loader = SnapshotLoader(len(PREFIX))
            loader.add(self.etcd.read(START, END, cached_revision))
            snapshot = loader.finish(cached_revision)
        self.jitter = float(given.get("jitter", 0.01))
        self.follower = Follower(
            given.get("endpoints", ["a"]),
            PREFIX,
            random=lambda: self.jitter,
            config=FollowerConfig(**given.get("config", {})),
            snapshot=snapshot,
            snapshot_age=given.get("age"),
        )
        self.events_lost = given.get("events_lost", False)
        self.now = 0.0
        self.actions: list[str] = []
        self.published: list[str] = []
        self.changes: list[str] = []
        self.lists: list[messages.RequestList] = []
        self.reads: list[messages.RequestRead] = []
        self.watches: list[messages.OpenWatch] = []
        self.abandoned: dict[str, Any] = {}
        """The request of each kind that was abandoned or answered last."""
        for line in given.get("after", []):
            self.run(line)
        self.actions.clear()
        self.published.clear()
        self.changes.clear()

    # --- inputs

    def run(self, line: str) -> None:
        """Runs one line of a case."""
        if line.startswith("etcd: "):
            self.etcd.apply(line.removeprefix("etcd: "))
            return
        command, *arguments = line.split()
        late = command == "late"
        if late:
            command, *arguments = arguments
        getattr(self, f"_{command}")(arguments, late)

    def send(self, item: messages.Input) -> None:
        for action in self.follower.receive(item, self.now):
            self._record(action)

    def _start(self, _: list[str], _late: bool) -> None:
        self.send(messages.Start())

    def _close(self, _: list[str], _late: bool) -> None:
        self.send(messages.Close())

    def _inconsistency(self, _: list[str], _late: bool) -> None:
        self.send(messages.InconsistencyFound("a compare failed, but no record differs"))

    def _overdue(self, _: list[str], _late: bool) -> None:
        self.send(messages.WatchLate())

    def _endpoints(self, arguments: list[str], _late: bool) -> None:
        self.send(messages.EndpointsChanged(arguments))

    def _wait(self, arguments: list[str], _late: bool) -> None:
        self.now += float(arguments[0])
        self.send(messages.Tick())

    def _follow(self, _: list[str], _late: bool) -> None:
        self._start([], False)
        for _round in range(20):
            if self.lists:
                self._list([], False)
            elif self.reads:
                self._read([], False)
            elif self.watches and self.follower.phase is Phase.OPENING_WATCH:
                self._watch(["created"], False)
            else:
                return
        raise AssertionError("the follower keeps sending requests")

    def _list(self, arguments: list[str], late: bool) -> None:
        request = self.abandoned["list"] if late else self.lists[-1]
        request_id = request.request_id
        header = self.etcd.header
        kvs = self.etcd.read(request.start, request.end)
        if arguments[:1] == ["page"]:
            _, n, _, total = arguments
            self.send(messages.ListPage(request_id, ReadResult(header, _part(kvs, int(n), int(total)))))
            return
        answer: messages.Input = messages.ListEnded(request_id)
        match arguments:
            case []:
                self.send(messages.ListPage(request_id, ReadResult(header, kvs)))
            case ["from", "agent", "unknown"]:
                self.send(messages.ListPage(request_id, ReadResult(header, kvs, epoch=1)))
            case ["from", "agent", age]:
                self.send(messages.ListPage(request_id, ReadResult(header, kvs, age=float(age))))
            case ["end"]:
                pass
            case ["compacted"]:
                answer = messages.ListCompacted(request_id)
            case ["fails"]:
                answer = messages.ListFailed(request_id, Unavailable("no answer"))
            case ["denied"]:
                answer = messages.ListFailed(request_id, PermissionDenied("permission denied"))
            case _:
                raise AssertionError(arguments)
        self._remove(self.lists, request)
        self.send(answer)

    def _read(self, arguments: list[str], late: bool) -> None:
        request = self.abandoned["read"] if late else self.reads[0]
        self._remove(self.reads, request)
        request_id = request.request_id
        if arguments == ["fails"]:
            self.send(messages.ReadFailed(request_id, Unavailable("no answer")))
            return
        assert not arguments, arguments
        try:
            kvs = self.etcd.read(request.key, request.range_end, request.revision)
        except RevisionCompacted:
            self.send(messages.ReadCompacted(request_id))
        except FutureRevision:
            self.send(messages.ReadFutureRevision(request_id))
        else:
            self.send(messages.ReadAnswered(request_id, ReadResult(self.etcd.header, kvs)))

    def _watch(self, arguments: list[str], late: bool) -> None:
        watch = self.abandoned["watch"] if late else self.watches[-1]
        header = self.etcd.header
        if "header" in arguments:
            at = arguments.index("header")
            header = Header(int(arguments[at + 1]), header.cluster_id, 1, header.raft_term)
            arguments = arguments[:at]
        match arguments:
            case ["fails"]:
                self.send(messages.WatchEnded(watch.stream_id, Unavailable("connection reset")))
                return
            case ["ends"]:
                self.send(messages.WatchEnded(watch.stream_id, None))
                return
            case ["created"]:
                response = WatchResponse(header, created=True)
            case ["progress"]:
                response = WatchResponse(header)
            case ["cancelled" | "refused", *reason]:
                compacted = self.etcd.compacted if reason == ["compacted"] else 0
                response = WatchResponse(
                    header,
                    created=arguments[0] == "refused",
                    canceled=True,
                    compact_revision=compacted,
                    cancel_reason="" if compacted else " ".join(reason),
                )
            case [revisions]:
                response = WatchResponse(header, tuple(self._events(revisions)))
            case ["backwards", revisions]:
                response = WatchResponse(header, tuple(self._events(revisions))[::-1])
            case _:
                raise AssertionError(arguments)
        self.send(messages.WatchMessage(watch.stream_id, response))

    def _agent(self, arguments: list[str], late: bool) -> None:
        watch = self.abandoned["watch"] if late else self.watches[-1]
        live = arguments[-1] != "disconnected"
        arguments = arguments if live else arguments[:-1]
        header = self.etcd.header
        match arguments:
            case ["created"]:
                response = AgentWatchResponse(header, 0.0, live, created=True)
            case ["heartbeat", age]:
                response = AgentWatchResponse(header, float(age), live)
            case [revisions]:
                response = AgentWatchResponse(header, 0.0, live, tuple(self._events(revisions)))
            case [revisions, "joined"]:
                newest = {event.kv.key: event for event in self._events(revisions)}
                response = AgentWatchResponse(header, 0.0, live, tuple(newest.values()), joined=True)
            case _:
                raise AssertionError(arguments)
        self.send(messages.WatchMessage(watch.stream_id, response))

    def _events(self, revisions: str) -> Sequence[Event]:
        first, _, last = revisions.partition("-")
        return list(self.etcd.events_between(int(first), int(last or first)))

    # --- actions

    def _record(self, action: messages.Action) -> None:
        match action:
            case messages.RequestList():
                self._abandon(self.lists, "list")
                self.lists.append(action)
                assert (action.start, action.end) == (START, END)
                self.actions.append(f"list {action.endpoint}")
            case messages.RequestRead():
                self.reads.append(action)
                key = action.key.removeprefix(PREFIX)
                name = "ledger" if key.startswith(b"ledger/") else _KEY_NAMES[key]
                at = f" at {action.revision}" if action.revision else ""
                self.actions.append(f"read {action.endpoint} {name}{at}")
            case messages.OpenWatch():
                self.watches.append(action)
                assert (action.start, action.end) == (START, END)
                self.actions.append(f"watch {action.endpoint} from {action.from_revision}")
            case messages.CancelWatch():
                self.abandoned["watch"] = self.watches[-1]
                assert action.stream_id == self.watches[-1].stream_id
                self.actions.append("cancel")
            case messages.Publish():
                self._record_publication(action)
            case messages.ReportState():
                problem = f" {type(action.problem).__name__}" if action.problem else ""
                self.actions.append(f"{action.state}{problem}")
                assert (action.endpoint is None) == (action.state in ("cold", "closed")) or action.state == "stale"
            case messages.LogWarning():
                assert getattr(self.follower.counters, action.counter) == action.total
                self.actions.append(f"warn {action.counter}")
            case messages.WakeAt():
                self.actions.append(f"wake {action.time:g}")
        disconnected = self.follower.phase in (Phase.BACKING_OFF, Phase.HALTED, Phase.CLOSED)
        verifying_again = isinstance(action, messages.LogWarning) and action.counter == "alarms"
        if disconnected or verifying_again or isinstance(action, messages.CancelWatch | messages.RequestList):
            self._abandon(self.reads, "read")

    def _record_publication(self, action: messages.Publish) -> None:
        snapshot = action.snapshot
        if action.joined or not self.events_lost:
            expected = self.etcd.records_at(snapshot.revision)
            assert list_records(snapshot) == expected, "the snapshot differs from etcd at this revision"
        assert all(change.joined is action.joined for change in action.changes)
        joined = " joined" if action.joined else ""
        self.published.append(f"{snapshot.revision}{joined}")
        self.actions.append(f"publish {self.published[-1]}")
        changes = [f"{change.action} {change.where}" for change in action.changes if not change.is_index]
        self.changes.extend(sorted(changes) if action.joined else changes)

    def _abandon(self, requests: list[Any], name: str) -> None:
        if requests:
            self.abandoned[name] = requests[-1]
            requests.clear()

    def _remove(self, requests: list[Any], request: Any) -> None:
        self.abandoned[{messages.RequestList: "list", messages.RequestRead: "read"}[type(request)]] = request
        if request in requests:
            requests.remove(request)


def _part(items: Sequence[Any], n: int, total: int) -> Sequence[Any]:
    """The n-th of ``total`` parts, each with at least one item if there are enough."""
    return items[len(items) * (n - 1) // total : len(items) * n // total]
