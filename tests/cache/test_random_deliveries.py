"""The follower publishes only committed revisions, in order and without losing changes, however etcd's answers arrive.

Hypothesis generates random sequences of changes in etcd, answers and delays. Answers may be split, repeated, lost or
late, may belong to abandoned watches, and etcd may be compacted or restored. Hypothesis prints how to reproduce a
failure. All its choices depend on one seed: ``pytest --hypothesis-seed=N``.
"""

from __future__ import annotations

from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from etcdmeta.cache import messages
from etcdmeta.cache.diff import list_records, relative_key
from etcdmeta.cache.follower import Follower
from etcdmeta.cache.state import FollowerState, Phase
from etcdmeta.errors import Unavailable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import is_ephemeral
from etcdmeta.records.transaction import Header, ReadResult, WatchResponse
from tests.cache.fake_etcd import END, PREFIX, START, FakeEtcd, FutureRevision, RevisionCompacted
from tests.sizes import examples

Row = tuple[bytes, int, int]


class Stream:
    """What etcd still has to deliver for one watch. It does not know whether the follower has abandoned the watch."""

    def __init__(self, opened: messages.OpenWatch) -> None:
        self.id = opened.stream_id
        self.next = opened.from_revision
        self.created = False


class RandomDeliveries(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.etcd = FakeEtcd()
        self.now = 0.0
        self.follower = Follower(["a", "b"], PREFIX, random=lambda: 0.1)
        self.lists: list[messages.RequestList] = []
        self.reads: list[messages.RequestRead] = []
        self.stream: Stream | None = None
        self.abandoned: list[Stream] = []
        self.names = 0
        self.published: Snapshot | None = None
        self.restored = False
        """Whether etcd was restored since the last list. Until the next one, ephemeral keys may be wrong."""
        self.foreign_writes = False
        self.rows: dict[bytes, Row] = {}
        """The first snapshot with all published changes applied to it."""

    @initialize(lines=st.integers(0, 3))
    def begin(self, lines: int) -> None:
        self.etcd.apply("init")
        for _ in range(lines):
            self.commit()
        self.send(messages.Start())

    # --- etcd

    @rule()
    def commit(self) -> None:
        self.names += 1
        self.etcd.apply(f"database d{self.names}")

    @rule(choice=st.randoms(use_true_random=False))
    def drop(self, choice: Any) -> None:
        if self.etcd.databases:
            self.etcd.apply(f"drop {choice.choice(sorted(self.etcd.databases))}")

    @rule(word=st.sampled_from(["commit", "live 1", "live 2", "dead 1", "progress 5 10", "outside"]))
    def write(self, word: str) -> None:
        self.etcd.apply(word)

    @rule()
    def foreign(self) -> None:
        self.foreign_writes = True
        self.commit_if(self.restored)
        self.etcd.apply("put state/unknown")

    @rule(behind=st.integers(0, 4))
    def compact(self, behind: int) -> None:
        self.etcd.compacted = max(self.etcd.compacted, self.etcd.revision - behind)

    @precondition(lambda self: self.etcd.revision > max(self.etcd.compacted, 3))
    @rule(back=st.integers(1, 3), ahead=st.integers(0, 5))
    def restore(self, back: int, ahead: int) -> None:
        """Restores an earlier revision, which ends all members and fails all requests."""
        self.etcd.apply(f"restore {max(self.etcd.compacted, 2, self.etcd.revision - back)}")
        self.etcd.databases = {}
        self.restored = True
        self.commit_if(self.foreign_writes)
        for _ in range(ahead):
            self.commit()
        self.fail_everything()

    def commit_if(self, needed: bool) -> None:
        """After foreign writes, a restore can only be detected if a commit was lost or added."""
        if needed:
            self.commit()

    def fail_everything(self) -> None:
        error = Unavailable("connection refused")
        stream, reads, lists = self.stream, self.reads, self.lists
        self.reads, self.lists, self.stream, self.abandoned = [], [], None, []
        if stream:
            self.send(messages.WatchEnded(stream.id, error))
        for request in lists:
            self.send(messages.ListFailed(request.request_id, error))
        for read in reads:
            self.send(messages.ReadFailed(read.request_id, error))

    # --- the network

    @precondition(lambda self: self.lists)
    @rule(pages=st.integers(1, 3), end=st.sampled_from(["ended", "ended", "compacted", "failed"]))
    def answer_list(self, pages: int, end: str) -> None:
        request = self.lists.pop(0)
        number = request.request_id
        kvs = self.etcd.read(START, END)
        for n in range(pages):
            part = kvs[len(kvs) * n // pages : len(kvs) * (n + 1) // pages]
            header = self.etcd.header
            if n:
                header = Header(header.revision + n, header.cluster_id, 2, header.raft_term)
            self.send(messages.ListPage(number, ReadResult(header, part)))
        answers: dict[str, messages.Input] = {
            "ended": messages.ListEnded(number),
            "compacted": messages.ListCompacted(number),
            "failed": messages.ListFailed(number, Unavailable("gone")),
        }
        self.send(answers[end])

    @precondition(lambda self: self.reads)
    @rule(last=st.booleans())
    def answer_read(self, last: bool) -> None:
        request = self.reads.pop(-1 if last else 0)
        try:
            kvs = self.etcd.read(request.key, request.range_end, request.revision)
        except RevisionCompacted:
            self.send(messages.ReadCompacted(request.request_id))
        except FutureRevision:
            self.send(messages.ReadFutureRevision(request.request_id))
        else:
            self.send(messages.ReadAnswered(request.request_id, ReadResult(self.etcd.header, kvs)))

    @precondition(lambda self: self.reads)
    @rule()
    def fail_read(self) -> None:
        self.send(messages.ReadFailed(self.reads.pop(0).request_id, Unavailable("gone")))

    @precondition(lambda self: self.stream)
    @rule(revisions=st.integers(1, 4))
    def deliver(self, revisions: int) -> None:
        assert self.stream is not None
        self.deliver_next(self.stream, revisions)

    @precondition(lambda self: self.abandoned)
    @rule(revisions=st.integers(1, 4))
    def deliver_late(self, revisions: int) -> None:
        """Responses of an abandoned watch arrive."""
        self.deliver_next(self.abandoned[-1], revisions)

    @precondition(lambda self: self.stream and self.stream.created)
    @rule(back=st.integers(1, 4))
    def deliver_again(self, back: int) -> None:
        """Repeats revisions that this watch has delivered before."""
        stream = self.stream
        assert stream is not None
        events = tuple(self.etcd.events_between(max(2, stream.next - back), stream.next - 1))
        self.send(messages.WatchMessage(stream.id, WatchResponse(self.etcd.header, events)))

    @precondition(lambda self: self.stream)
    @rule()
    def disconnect(self) -> None:
        assert self.stream is not None
        number, self.stream = self.stream.id, None
        self.send(messages.WatchEnded(number, Unavailable("reset")))

    @rule(steps=st.integers(1, 8))
    def answer_normally(self, steps: int) -> None:
        """The next answers arrive complete and in time."""
        for _ in range(steps):
            self._answer_one()

    @rule(seconds=st.sampled_from([0.1, 1.0, 3.0, 5.0, 61.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.send(messages.Tick())

    def deliver_next(self, stream: Stream, revisions: int) -> None:
        header = self.etcd.header
        if not stream.created:
            stream.created = True
            self.send(messages.WatchMessage(stream.id, WatchResponse(header, created=True)))
        elif stream.next < self.etcd.compacted:
            response = WatchResponse(header, canceled=True, compact_revision=self.etcd.compacted)
            if stream is self.stream:
                self.stream = None
            self.send(messages.WatchMessage(stream.id, response))
        else:
            last = min(self.etcd.revision, stream.next + revisions - 1)
            events = tuple(self.etcd.events_between(stream.next, last))
            stream.next = max(stream.next, last + 1)
            self.send(messages.WatchMessage(stream.id, WatchResponse(header, events)))

    # --- checks

    def send(self, item: messages.Input) -> None:
        for action in self.follower.receive(item, self.now):
            match action:
                case messages.RequestList():
                    self.lists.append(action)
                case messages.RequestRead():
                    self.reads.append(action)
                case messages.OpenWatch():
                    assert self.stream is None, "there are two watches"
                    self.stream = Stream(action)
                case messages.CancelWatch():
                    assert self.stream is not None
                    assert self.stream.id == action.stream_id
                    self.abandoned.append(self.stream)
                    self.stream = None
                case messages.Publish():
                    self.check(action)

    def check(self, action: messages.Publish) -> None:
        old, new = self.published, action.snapshot
        self.restored = self.restored and not action.joined
        stored = self.etcd.records_at(new.revision)
        assert self.reliable(list_records(new)) == self.reliable(stored), "the snapshot is not a revision of etcd"
        if old is None:
            self.rows = {key: (value, mod, create) for key, value, mod, create in list_records(new)}
        elif old.position.epoch == new.position.epoch:
            least = old.revision if action.joined else old.revision + 1
            assert new.revision >= least, "the snapshot is older than the previous one"
        else:
            assert action.joined, "etcd was restored, but the records were not listed"
        for change in action.changes:
            before, after = change.rows
            key = relative_key(change.ref)
            assert self.rows.get(key) == (before and before[:3]), f"{change!r} does not continue the previous changes"
            if after is None:
                del self.rows[key]
            else:
                self.rows[key] = after[:3]
        assert [(k, *row) for k, row in sorted(self.rows.items())] == list_records(new), "changes were lost"
        self.published = new

    def reliable(self, rows: list[tuple[bytes, bytes, int, int]]) -> list[tuple[bytes, bytes, int, int]]:
        return [row for row in rows if not (self.restored and is_ephemeral(row[0]))]

    def teardown(self) -> None:
        """When all answers arrive normally, the follower catches up."""
        if self.follower.phase is Phase.NEW:
            return  # Hypothesis ended the run before the first step
        for _ in range(400):
            self._answer_one()
            if self._is_done():
                break
        assert self._is_done(), (self.follower.phase, self.follower.problem)

    def _is_done(self) -> bool:
        snapshot = self.follower.snapshot
        if self.follower.state is not FollowerState.LIVE or snapshot is None or self.reads:
            return False
        return list_records(snapshot) == self.etcd.records_at(self.etcd.revision)

    def _answer_one(self) -> None:
        if self.lists:
            self.answer_list(1, "ended")
        elif self.reads:
            self.answer_read(False)
        elif self.stream and (not self.stream.created or self.stream.next <= self.etcd.revision):
            self.deliver(100)
        else:
            self.wait(3.0)


def test_ephemeral_key_with_another_value_at_the_same_revision_after_a_restore() -> None:
    """Random sequences find this only once in thousands."""
    run = RandomDeliveries()
    run.begin(lines=1)
    run.write(word="live 1")
    run.answer_normally(steps=8)
    run.restore(back=1, ahead=0)
    run.write(word="live 1")
    run.teardown()


TestRandomDeliveries = RandomDeliveries.TestCase
TestRandomDeliveries.settings = settings(
    max_examples=examples(60),
    stateful_step_count=50,
    deadline=None,
    print_blob=True,
    report_multiple_bugs=False,
    suppress_health_check=[HealthCheck.too_slow],
)
