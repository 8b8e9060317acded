"""A client or an agent of the campaign: a process of its own, which logs what it calls and what it is told.

The campaign starts it with its settings as JSON, and sends instructions to its standard input: see `Client.obey`. The
process ends when that is closed. A newcomer opens its store only when it is told to, and ends after a few commands.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import sys
import threading
import time
import traceback
import zlib
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from etcdmeta import errors
from etcdmeta.agent.restores import report_restores
from etcdmeta.cache.diff import list_records
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.commands.node import AddNode, BeginNodeRemoval, FinishNodeRemoval
from etcdmeta.commands.user import CreateUser
from etcdmeta.store import MetaStore, new_operation_id
from etcdmeta.store.metastore import open_strategy
from etcdmeta.store.operations import Operation
from etcdmeta.testing.stores import serve_agent
from tests.campaign.commands import HASH, random_command
from tests.campaign.journal import Journal
from tests.campaign.root import PASSWORD, USER
from tests.store.worlds import DAY, QUICK, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from etcdmeta.commands.base import Command
    from etcdmeta.model.snapshot import Snapshot

TIMEOUT = 6.0
RECOVERY_TIMEOUT = 60.0
"""After the last fault, every store must commit a command within this time."""
UNCERTAIN = (errors.OutcomeUnknown, errors.WaitTimedOut)
"""With these errors a command may have been committed. With all others it certainly was not."""


class JobTimeout(Exception):
    """Raised by a signal handler in the middle of a command, as programs do that limit the time of a job."""


class Interrupts:
    """Interrupts commands of the main thread at random moments, each at most once."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._armed = False
        signal.signal(signal.SIGALRM, self._handle)

    def _handle(self, *_: object) -> None:
        if self._armed and self._rng.random() < 0.2:
            self._armed = False
            raise self._rng.choice([JobTimeout, KeyboardInterrupt])

    def run(self, work: Callable[[], Any]) -> Any:
        """Call a function. Only here can an interrupt happen."""
        try:
            self._armed = True
            return work()
        finally:
            self._armed = False


class Client:
    """The threads of one process, which share a store: writers, readers, and one that obeys the campaign."""

    def __init__(self, settings: dict[str, Any], store: MetaStore, journal: Journal) -> None:
        self._name, self._seed = settings["name"], settings["seed"]
        self._store = store
        self._journal = journal
        self._calls = itertools.count()
        self._ending = threading.Event()
        self._interrupting = False
        self._interrupts = Interrupts(random.Random(f"{self._seed} {self._name} interrupts"))

    def run(self, writers: int, readers: int) -> None:
        """Returns after the instruction ``end``."""
        threading.Thread(target=self.obey, daemon=True).start()
        threads = [threading.Thread(target=self._write, args=(n,)) for n in range(1, writers)]
        threads += [threading.Thread(target=self._read, args=(n,)) for n in range(readers)]
        for thread in threads:
            thread.start()
        self._write(0)  # Python calls signal handlers in the main thread
        for thread in threads:
            thread.join()

    def visit(self, expected: str) -> None:
        """What a newcomer does. Its commands need new ids."""
        for command in (CreateDatabase(name=self._name), CreateUser(name=self._name, password_hash=HASH)):
            self._submit(self._name, self._new_operations([command]), TIMEOUT, expected=expected)

    def obey(self) -> None:
        for line in sys.stdin:
            match line.split():
                case ["init"]:
                    self._store.init_cluster(timeout=RECOVERY_TIMEOUT)
                case ["interrupt", seconds]:
                    self._interrupting = True
                    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
                    self._ending.wait(float(seconds))
                    signal.setitimer(signal.ITIMER_REAL, 0)
                    self._interrupting = False
                case ["clock", seconds]:
                    set_clock(float(seconds))
                case ["await-announcement"]:
                    self._await_announcement()
                case ["accept"]:
                    self._accept_restore()
                case ["commit"]:
                    self._commit_something()
                case ["catch-up"]:
                    catch_up(self._store)
                case ["create-groups"]:
                    self._create_groups()
                case ["remove-nodes"]:
                    self._remove_nodes()
                case ["misuse"]:
                    self._misuse()
                case ["end"]:
                    self._ending.set()
            print("done", flush=True)
        os._exit(1)  # the campaign has ended without waiting for this process

    # --- Commands.

    def _write(self, number: int) -> None:
        who = f"{self._name}/writer-{number}"
        rng = random.Random(f"{self._seed} {who}")
        while not self._ending.wait(0.01 if self._interrupting and number == 0 else rng.uniform(0.1, 0.4)):
            commands = [random_command(rng, self._store.latest()) for _ in range(rng.choices([1, 3], [9, 1])[0])]
            operations = self._new_operations(commands, external=rng.random() < 0.3)
            is_certain = self._submit(who, operations, rng.choices([TIMEOUT, 0.05], [9, 1])[0])
            if len(operations) == 1 and (not is_certain or rng.random() < 0.05):
                if rng.random() < 0.5:
                    self._submit(who, self._new_operations(commands, external=True, ids=[operations[0].id]), TIMEOUT)
                else:
                    self._ask(who, operations[0].id)
        with contextlib.suppress(AssertionError):  # the last command then reports the problem to the checker
            wait_until(self._has_recovered, "the store follows etcd again", RECOVERY_TIMEOUT)
        last = CreateUser(name=f"end of {who}", password_hash=HASH)
        self._submit(who, self._new_operations([last]), RECOVERY_TIMEOUT, expected="done")

    def _has_recovered(self) -> bool:
        """After a restore, a store refuses commands until it has listed the records and seen the acceptance."""
        freshness = self._store.freshness()
        return freshness.state is FollowerState.LIVE and freshness.problem is None

    def _new_operations(
        self, commands: Sequence[Command], *, external: bool = False, ids: Sequence[str] | None = None
    ) -> list[Operation]:
        ids = ids or sorted(new_operation_id() for _ in commands)
        return [
            Operation(own_id, command, self._name, time.time_ns(), external)
            for own_id, command in zip(ids, commands, strict=True)
        ]

    def _submit(self, who: str, operations: Sequence[Operation], timeout: float, *, expected: str = "") -> bool:
        """Returns whether it is certain what became of the operations. ``expected``: "done" or "refused"."""
        return self._call(
            who,
            [operation.command.NAME for operation in operations],
            [operation.id for operation in operations],
            lambda: self._store.internal.submit(operations, timeout=timeout),
            expected=expected,
            timeout=timeout,
        )

    def _ask(self, who: str, operation_id: str) -> None:
        def ask() -> tuple[Any, ...]:
            outcome = self._store.outcome(operation_id, timeout=TIMEOUT)
            return () if outcome is None else (outcome,)

        self._call(who, "outcome", [operation_id], ask, timeout=TIMEOUT)

    def _call(self, who: str, what: Any, ids: Sequence[str], work: Callable[[], Sequence[Any]], **more: Any) -> bool:
        call = next(self._calls)
        self._journal.write("call", who=who, call=call, what=what, ids=ids, **more)
        is_main = threading.current_thread() is threading.main_thread()
        answer: dict[str, Any]
        try:
            try:
                outcomes = self._interrupts.run(work) if is_main else work()
                position = self._store.latest().position
                answer = {
                    "answer": "done" if outcomes else "refused",
                    "outcomes": [
                        (o.operation_id, o.revision, o.generation, o.changed, dict(o.result)) for o in outcomes
                    ],
                    "position": position,
                }
            except errors.Defect:
                raise
            except errors.EtcdMetaError as error:
                kind = "unknown" if isinstance(error, UNCERTAIN) else "refused"
                answer = {"answer": kind, "error": repr(error)}
        except BaseException as error:  # noqa: BLE001 - the checker reports it
            if is_main and isinstance(error, JobTimeout | KeyboardInterrupt):
                answer = {"answer": "unknown", "error": repr(error)}
            else:
                answer = {"answer": "crash", "error": traceback.format_exc()}
        self._journal.write("answer", who=who, call=call, **answer)
        return answer["answer"] in {"done", "refused"}

    # --- Instructions of the campaign.

    def _execute(self, *commands: Command) -> None:
        self._submit(f"{self._name}/operator", self._new_operations(commands), TIMEOUT)

    def _commit_something(self) -> None:
        name = new_operation_id()

        def create_user() -> bool:
            self._execute(CreateUser(name=name, password_hash=HASH))
            return self._store.latest().find_user(name) is not None

        with contextlib.suppress(AssertionError):  # the checker reports a store that cannot commit any more
            wait_until(create_user, "a command is committed", RECOVERY_TIMEOUT)

    def _create_groups(self) -> None:
        self._execute(CreateDatabase(name="race", replicas=3))
        for week in range(20):
            self._execute(CreateShardGroup(database="race", policy="", at=week * 7 * DAY))
        self._execute(DropDatabase(name="race"))

    def _remove_nodes(self) -> None:
        """Adds nodes and removes them at once: in one batch, which must not work, and then in two steps."""
        for _ in range(6):
            host = f"race-{new_operation_id()}:1"
            self._execute(AddNode(host=host, cluster_id=1, epoch=1))
            for node in self._store.latest().nodes():
                if node.host == host:
                    begin, finish = BeginNodeRemoval(node_id=node.id), FinishNodeRemoval(node_id=node.id)
                    self._execute(begin, finish)
                    self._execute(begin)
                    self._execute(finish)

    def _misuse(self) -> None:
        """Submits an operation id from the future, and a password that cannot be encoded."""
        who = f"{self._name}/operator"
        milliseconds = f"{(time.time_ns() + 90 * DAY) // 1_000_000:012x}"
        ahead = f"{milliseconds[:8]}-{milliseconds[8:]}{new_operation_id()[13:]}"
        operations = self._new_operations([CreateDatabase(name="ahead")], external=True, ids=[ahead])
        self._submit(who, operations, TIMEOUT, expected="refused")

        def verify() -> tuple[()]:
            assert not self._store.verify_password("u0", "\ud800")
            return ()

        self._call(who, ["verify password"], [], verify, expected="refused")

    def _await_announcement(self) -> None:
        try:
            self._store.wait_for(lambda snapshot: snapshot.cluster.announced_restore, RECOVERY_TIMEOUT)
        except errors.WaitTimedOut:
            self._journal.write("failed", problem="no agent has announced the restore")

    def _accept_restore(self) -> None:
        """Waits until the store has noticed that etcd was restored, and does what an operator would do."""
        who = f"{self._name}/operator"
        deadline = time.monotonic() + RECOVERY_TIMEOUT
        while not isinstance(self._store.freshness().problem, errors.ClusterRestored):
            if time.monotonic() > deadline:
                self._journal.write("not noticed", who=who, position=self._store.latest().position)
                return
            time.sleep(0.02)
        time.sleep(0.5)  # commands that are refused only now
        while isinstance(self._store.freshness().problem, errors.ClusterRestored) and time.monotonic() < deadline:
            with contextlib.suppress(errors.Unavailable, errors.WaitTimedOut, errors.ClusterRestored):  # not ready yet
                self._execute(self._store.internal.acceptance().command)
            time.sleep(0.1)

    # --- Reads.

    def _read(self, number: int) -> None:
        who = f"{self._name}/reader-{number}"
        rng = random.Random(f"{self._seed} {who}")
        rows: dict[str, list[int]] = {}
        last: Snapshot | None = None
        while not self._ending.wait(rng.uniform(0.2, 0.8)):
            started, consistent = time.monotonic(), rng.random() < 0.5
            try:
                snapshot = self._store.read_consistent(TIMEOUT) if consistent else self._store.snapshot()
            except errors.EtcdMetaError as error:
                self._journal.write("no read", who=who, error=repr(error), started=started, timeout=TIMEOUT)
                continue
            ended = time.monotonic()
            before, rows = rows, rows if snapshot is last else summarise(snapshot)
            last = snapshot
            self._journal.write(
                "read",
                who=who,
                started=started,
                ended=ended,
                timeout=TIMEOUT,
                consistent=consistent,
                position=snapshot.position,
                generation=snapshot.generation,
                put={key: row for key, row in rows.items() if before.get(key) != row},
                gone=[key for key in before if key not in rows],
            )


def catch_up(store: MetaStore) -> None:
    """Wait until the store has everything that was committed so far."""
    deadline = time.monotonic() + RECOVERY_TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(errors.EtcdMetaError):  # it has not recovered from the last fault yet
            store.read_consistent(TIMEOUT)
            return
        time.sleep(0.1)


def summarise(snapshot: Snapshot) -> dict[str, list[int]]:
    """For each key its mod revision, create revision and a checksum of its value."""
    return {
        key.decode("latin-1"): [mod, create, zlib.crc32(value)] for key, value, mod, create in list_records(snapshot)
    }


_real_time_ns = time.time_ns


def set_clock(seconds: float) -> None:
    """Make this process's clock wrong by some seconds."""
    time.time_ns = lambda: _real_time_ns() + int(seconds * 1e9)
    time.time = lambda: time.time_ns() / 1e9


def serve(store: MetaStore) -> None:
    """Run an agent until standard input is closed."""
    threading.Thread(target=asyncio.run, args=(report_restores(store),), daemon=True).start()
    with serve_agent(store) as agent:
        print(agent.address, flush=True)
        for line in sys.stdin:
            match line.split():
                case ["clock", seconds]:
                    set_clock(float(seconds))
                case ["catch-up"]:
                    catch_up(store)
                case ["end"]:
                    return
            print("done", flush=True)


def main() -> None:
    settings = json.loads(sys.argv[1])
    is_newcomer = settings["name"].startswith("newcomer")
    expected = input() if is_newcomer else ""
    login = {"user": USER, "password": PASSWORD} if settings["signs_in"] else {}
    strategy = open_strategy(settings["endpoints"], **login)  # It follows no member list, so it uses only the proxies.
    slow = replace(QUICK, max_switch_delay=8.0, backoff_base=8.0, reconnect_delay=8.0, backoff_max=8.0)
    follower = slow if settings["slow"] else QUICK
    with MetaStore(strategy, cluster=settings["cluster"], timeout=TIMEOUT, follower=follower) as store:
        with contextlib.suppress(errors.ClusterProblem):  # its commands must then be refused
            store.wait_live(RECOVERY_TIMEOUT)
        if is_newcomer:
            Client(settings, store, Journal(Path(settings["journal"]))).visit(expected)
        elif settings["writers"]:
            print("ready", flush=True)
            client = Client(settings, store, Journal(Path(settings["journal"])))
            client.run(settings["writers"], settings["readers"])
        else:
            serve(store)


if __name__ == "__main__":
    main()
